//! The proxy behind a load balancer that sends PROXY headers.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use hsm_proxy::{Config, LogSettings};

use crate::access_log::lines;
use crate::support::{Client, Signing, TestProxy, config, get};

const A: &str = "a.example";

/// A header of version 2 without an address, as for a health check.
const LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

fn behind_a_load_balancer() -> Config {
    let mut config = config(&[&[A]]);
    config.proxy.accept_proxy_protocol_from = vec!["127.0.0.0/8".parse().unwrap()];
    config
}

fn v1_header(client: &str) -> Vec<u8> {
    format!("PROXY TCP4 {client} 198.51.100.1 4711 443\r\n").into_bytes()
}

/// Opens a connection that begins with these bytes.
fn connect_with_prefix(to: SocketAddr, first: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream.write_all(first).unwrap();
    stream
}

fn is_closed(mut stream: TcpStream) -> bool {
    match stream.read(&mut [0; 1]) {
        Ok(count) => count == 0,
        Err(error) => error.kind() == io::ErrorKind::ConnectionReset,
    }
}

#[test]
fn client_address_comes_from_the_header() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("access.log");
    let mut config = behind_a_load_balancer();
    config.limits.connections_per_ip = 1;
    config.log = LogSettings { access: Some(log.clone()), ..LogSettings::default() };
    let proxy = TestProxy::start(config, Signing::Immediate);
    let client = Client::new(&proxy);
    let connect =
        |header: &[u8]| client.connect_over(connect_with_prefix(proxy.address(), header), A);
    let mut first = connect(&v1_header("192.0.2.1")).unwrap();
    assert!(
        is_closed(connect_with_prefix(proxy.address(), &v1_header("192.0.2.1"))),
        "this client already has a connection"
    );
    let _second = connect(&v1_header("192.0.2.2")).unwrap();
    let _the_load_balancer = connect(LOCAL).unwrap();
    assert!(
        is_closed(connect_with_prefix(proxy.address(), b"PROXY UNKNOWN\r\n")),
        "the same address"
    );
    proxy.wait_for_metric("hsm_proxy_refused_connections_total{reason=\"connections-per-ip\"} 2\n");
    assert!(get(&mut first, A).starts_with("HTTP/1.1 200"));
    let lines = lines(&log, 1);
    assert!(lines[0].contains("\"192.0.2.1\""), "{lines:?}");
}

#[test]
fn a_connection_without_a_header_is_closed() {
    let mut config = behind_a_load_balancer();
    config.proxy.redirect_listen = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
    let mut proxy = TestProxy::start(config, Signing::Immediate);
    let plain = proxy.plain.unwrap();
    assert!(Client::new(&proxy).connect(A).is_err(), "TLS without a PROXY header");
    assert!(is_closed(connect_with_prefix(plain, b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n")));
    assert!(is_closed(connect_with_prefix(proxy.address(), b"PROXY TCP4 nobody nowhere 1 2\r\n")));
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"proxy-header\"} 3\n");
    proxy.set_handshake_timeout(Duration::from_millis(100));
    assert!(
        is_closed(connect_with_prefix(proxy.address(), b"PROXY TCP4 192.")),
        "an incomplete header"
    );
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"timed-out\"} 1\n");
    proxy.set_handshake_timeout(Duration::from_secs(20));

    let request = [
        &v1_header("192.0.2.1")[..],
        b"GET / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n",
    ];
    let mut response = String::new();
    connect_with_prefix(plain, &request.concat()).read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 301"), "{response}");

    let mut config = proxy.config();
    config.proxy.accept_proxy_protocol_from = vec!["192.0.2.0/24".parse().unwrap()];
    proxy.reload(&config).unwrap();
    Client::new(&proxy).connect(A).unwrap();
    assert!(
        Client::new(&proxy)
            .connect_over(connect_with_prefix(proxy.address(), &v1_header("192.0.2.1")), A)
            .is_err()
    );
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"tls-error\"} 1\n");
    proxy.stop();
}

#[test]
fn connections_that_wait_for_headers_are_bounded() {
    const MAX_PENDING: usize = 1024;
    keycore_files::raise_open_files(u64::MAX);
    let mut config = behind_a_load_balancer();
    config.proxy.workers = 1;
    let proxy = TestProxy::start(config, Signing::Immediate);
    let waiting: Vec<_> =
        (0..MAX_PENDING).map(|_| TcpStream::connect(proxy.address()).unwrap()).collect();
    assert!(is_closed(connect_with_prefix(proxy.address(), b"")));
    proxy.wait_for_metric("hsm_proxy_refused_connections_total{reason=\"proxy-headers\"} 1\n");
    drop(waiting);
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
    let stream = connect_with_prefix(proxy.address(), &v1_header("192.0.2.1"));
    Client::new(&proxy).connect_over(stream, A).unwrap();
}

#[test]
fn a_load_balancer_that_has_terminated_tls_satisfies_a_routes_redirect() {
    let text = format!(
        "[proxy]\nlisten = ['127.0.0.1:0']\nplain-listen = ['127.0.0.1:0']\n\
         admin-listen = '127.0.0.1:0'\naccept-proxy-protocol-from = ['127.0.0.1']\n\
         [[site]]\nhost = '{A}'\ncert = 'p256'\nplain = 'serve'\nto = 'respond:200'\n\
         [[route]]\nsite = '{A}'\npath = '/admin'\nplain = 'redirect'\n"
    );
    let proxy = TestProxy::start(Config::parse(&text).unwrap(), Signing::Immediate);
    for (flags, status) in [(0, "301"), (1, "200")] {
        let request = [
            &b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x14\xc0\0\x02\x01\xc0\0\x02\x02\0\x01\0\x02"[..],
            &[0x20, 0, 5, flags, 0, 0, 0, 0],
            b"GET /admin HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n",
        ];
        let client = connect_with_prefix(proxy.plain.unwrap(), &request.concat());
        let response = io::read_to_string(client).unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    }
}

#[test]
fn a_health_check_is_no_failed_handshake() {
    let proxy = TestProxy::start(behind_a_load_balancer(), Signing::Immediate);
    for sent in [&[], LOCAL, &v1_header("192.0.2.1")] {
        drop(connect_with_prefix(proxy.address(), sent));
    }
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"empty\"} 3\n");
}
