//! Connections that are passed on without TLS termination.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use hsm_proxy::{Config, LogSettings, PassthroughSettings, ProxyProtocol};

use crate::access_log::lines;
use crate::http2::{END_HEADERS, END_STREAM, HEADERS, RawClient, frame, head};
use crate::support::{Client, Signing, TestProxy, config, get};

const LEGACY: &str = "legacy.example";

fn passthrough_config(to: SocketAddr, proxy_protocol: Option<ProxyProtocol>) -> Config {
    let host = [LEGACY, "*.db.example"].map(|host| host.parse().unwrap()).to_vec();
    let mut config = config(&[&["a.example"], &["own.db.example"]]);
    config.proxy.workers = 1;
    config.passthroughs = vec![PassthroughSettings {
        host,
        to: format!("tcp://{to}").parse().unwrap(),
        proxy_protocol,
    }];
    config
}

fn bind_listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

#[test]
fn upstream_terminates_tls_and_receives_the_client_address() {
    let directory = tempfile::tempdir().unwrap();
    let [front_log, backend_log] = ["front", "backend"].map(|name| directory.path().join(name));
    let logging = |to: &std::path::Path| LogSettings {
        access: Some(to.to_owned()),
        ..LogSettings::default()
    };
    let trusted = vec!["127.0.0.0/8".parse().unwrap()];

    let mut backend = config(&[&[LEGACY], &["x.db.example"]]);
    backend.proxy.accept_proxy_protocol_from.clone_from(&trusted);
    backend.log = logging(&backend_log);
    let backend = TestProxy::start(backend, Signing::Immediate);
    let mut front = passthrough_config(backend.address(), Some(ProxyProtocol::V2));
    front.proxy.accept_proxy_protocol_from = trusted;
    front.log = logging(&front_log);
    let front = TestProxy::start(front, Signing::Immediate);

    let stream = || {
        let mut stream = TcpStream::connect(front.address()).unwrap();
        stream.write_all(b"PROXY TCP4 192.0.2.9 198.51.100.1 4711 443\r\n").unwrap();
        stream
    };
    for name in [LEGACY, "x.db.example"] {
        // The ClientHello is in one record, or in many.
        for client in [Client::new(&backend), Client::new(&backend).in_small_records()] {
            let mut connection = client.connect_over(stream(), name).unwrap();
            assert_eq!(connection.certificate(), backend.certificate(name));
            assert!(get(&mut connection, name).starts_with("HTTP/1.1 200"));
        }
    }
    let own = Client::new(&front).connect_over(stream(), "own.db.example").unwrap();
    assert_eq!(
        own.certificate(),
        front.certificate("own.db.example"),
        "an exact name takes precedence over a wildcard"
    );
    assert_eq!((front.signatures(), backend.signatures()), (1, 4));
    front.wait_for_metric("hsm_proxy_passthrough_connections_total{result=\"ok\"} 4\n");
    assert!(lines(&backend_log, 4).iter().all(|line| line.contains("\"client\":\"192.0.2.9\"")));
    let line = lines(&front_log, 4).remove(0);
    for part in
        ["\"client\":\"192.0.2.9\"", "\"passthrough\":\"legacy.example\"", "\"result\":\"ok\""]
    {
        assert!(line.contains(part), "{line}");
    }
}

#[test]
fn half_close_keeps_the_other_direction_open() {
    let (listener, address) = bind_listener();
    let proxy = TestProxy::start(passthrough_config(address, None), Signing::Immediate);
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut first = [0; 1];
        stream.read_exact(&mut first).unwrap();
        assert_eq!(first, [22], "the ClientHello, from its first byte");
        stream.write_all(b"bye").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).unwrap();
        rest
    });
    let mut client = Client::new(&proxy).hello(LEGACY);
    let mut answer = Vec::new();
    client.read_to_end(&mut answer).unwrap();
    assert_eq!(answer, b"bye");
    client.write_all(b"and more").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert!(server.join().unwrap().ends_with(b"and more"));
    proxy.wait_for_metric("hsm_proxy_passthrough_bytes_total{direction=\"sent\"} 3\n");
}

#[test]
fn unreachable_or_silent_upstream_closes_the_connection() {
    let (listener, address) = bind_listener();
    let mut config = passthrough_config(address, None);
    config.timeouts.idle = Duration::from_millis(200);
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("access.log");
    config.log.access = Some(log.clone());
    let proxy = TestProxy::start(config, Signing::Immediate);
    assert!(Client::new(&proxy).hello_and_read(LEGACY).is_empty(), "silent");
    proxy.wait_for_metric("hsm_proxy_passthrough_connections_total{result=\"broken\"} 1\n");
    drop(listener);
    assert!(Client::new(&proxy).connect(LEGACY).is_err(), "the upstream is down");
    proxy.wait_for_metric("hsm_proxy_passthrough_connections_total{result=\"unreachable\"} 1\n");
    let logged = lines(&log, 2).concat();
    assert!(logged.contains(r#""ended-by":"server","reason":"#), "{logged}");
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
}

/// Browsers reuse a connection for all names that its certificate covers (connection coalescing).
#[test]
fn requests_for_a_passthrough_name_get_421() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("access.log");
    let (_listener, address) = bind_listener();
    let mut config = passthrough_config(address, None);
    config.sites =
        crate::support::config(&[&["a.example", "*.sites.example"], &["default.other"]]).sites;
    config.passthroughs[0].host.push("b.sites.example".parse().unwrap());
    config.tls.default_site = Some("default.other".parse().unwrap());
    config.log = LogSettings { access: Some(log.clone()), ..LogSettings::default() };
    let proxy = TestProxy::start(config, Signing::Immediate);
    for (sni, host, status) in [
        ("c.sites.example", "c.sites.example", "200"),
        ("c.sites.example", "b.sites.example", "421"),
        ("nobodys.other", "nobodys.other", "200"),
        ("nobodys.other", LEGACY, "421"),
        ("nobodys.other", "x.db.example", "421"),
    ] {
        let mut connection = Client::new(&proxy).without_verification().connect(sni).unwrap();
        let response = get(&mut connection, host);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{sni} {host}: {response}");
    }
    let mut client = RawClient::connect(&proxy, &[]);
    for (stream, host) in [(1, "a.example"), (3, "b.sites.example"), (5, "c.sites.example")] {
        client.send(&frame(HEADERS, END_STREAM | END_HEADERS, stream, &head("GET", host))).unwrap();
        assert!(client.wait_for_frame(HEADERS));
    }
    let lines = lines(&log, 8);
    for (line, status) in lines[5..].iter().zip(["200", "421", "200"]) {
        assert!(line.contains(&format!("\"status\":{status},")), "{line}");
    }
}

#[test]
fn passthrough_connection_is_closed_after_the_drain() {
    let (listener, address) = bind_listener();
    let mut config = passthrough_config(address, None);
    config.timeouts.drain = Some(Duration::from_millis(100));
    let proxy = TestProxy::start(config, Signing::Immediate);
    let mut client = Client::new(&proxy).hello(LEGACY);
    let (mut server, _) = listener.accept().unwrap();
    assert_ne!(server.read(&mut [0; 4096]).unwrap(), 0);
    proxy.request_stop();
    assert_eq!(client.read(&mut [0]).unwrap_or(0), 0, "the connection is closed");
}
