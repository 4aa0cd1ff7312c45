//! Clients that begin or end a connection in unusual ways.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;

use hsm_proxy::LogSettings;

use super::access_log::lines;
use super::support::http::block_on;
use super::support::{
    Client, ScriptedUpstream, Signing, TEST_TIMEOUT, TestProxy, config, get, request,
};

const A: &str = "a.example";

/// A server that reads a request's head, and hands the connection to the test.
struct Server {
    address: SocketAddr,
    connections: mpsc::Receiver<TcpStream>,
}

impl Server {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, connections) = mpsc::channel();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
                let head = BufReader::new(&stream).lines().map_while(Result::ok);
                if head.take_while(|line| !line.is_empty()).count() == 0
                    || sender.send(stream).is_err()
                {
                    return;
                }
            }
        });
        Self { address, connections }
    }

    fn proxy(&self) -> TestProxy {
        let mut config = config(&[&[A]]);
        config.sites[0].to = format!("http://{}", self.address).parse().unwrap();
        TestProxy::start(config, Signing::Immediate)
    }
}

#[test]
fn half_close_gets_a_response_and_disconnect_aborts_the_request() {
    let server = Server::start();
    let proxy = server.proxy();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let client = Client::new(&proxy).versions(&[version]);
        let send = || {
            let mut connection = client.connect(A).unwrap();
            connection.stream().write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n").unwrap();
            connection.stream().conn.send_close_notify();
            connection.stream().flush().unwrap();
            (connection, server.connections.recv_timeout(TEST_TIMEOUT).unwrap())
        };
        let (mut connection, mut upstream) = send();
        // If the proxy aborted the request, it would close this connection now.
        upstream.set_read_timeout(Some(std::time::Duration::from_millis(200))).unwrap();
        assert!(upstream.read(&mut [0]).is_err(), "the request continues");
        upstream
            .write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nhi")
            .unwrap();
        let mut answer = String::new();
        connection.stream().read_to_string(&mut answer).unwrap();
        assert!(answer.ends_with("\r\n\r\nhi"), "{answer}");

        let (connection, mut upstream) = send();
        drop(connection);
        assert_eq!(upstream.read(&mut [0]).unwrap_or(0), 0, "the request ends");
    }
}

#[test]
fn http_1_0_can_be_negotiated_by_alpn() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    let mut connection = Client::new(&proxy).alpn(&["http/1.0"]).connect(A).unwrap();
    assert_eq!(connection.tls().alpn_protocol(), Some(&b"http/1.0"[..]));
    let answer = request(&mut connection, "GET / HTTP/1.0\r\nHost: a.example\r\n\r\n");
    assert!(answer.starts_with("HTTP/1.0 200 OK"), "{answer}");
    let connection = Client::new(&proxy).alpn(&["http/1.0", "http/1.1", "h2"]).connect(A).unwrap();
    assert_eq!(
        connection.tls().alpn_protocol(),
        Some(&b"h2"[..]),
        "the best common protocol is chosen"
    );
}

/// HAProxy's default health check.
#[test]
fn http_1_0_without_host_goes_to_the_site_of_the_sni_name_or_the_default_site() {
    const CHECK: &str = "OPTIONS / HTTP/1.0\r\n\r\n";
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let mut config = config(&[&[A], &["*.b.example", "b.example"], &["*.c.example"]]);
        config.sites.iter_mut().for_each(|site| site.to = upstream.to.clone());
        config.proxy.redirect_listen = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
        let proxy = TestProxy::start(config, Signing::Immediate);
        // A client sends no SNI for an IP address.
        for (default, sni, host) in [
            (None, A, A),
            (None, "x.b.example", "x.b.example"),
            (Some("b.example"), A, A),
            (Some("b.example"), "127.0.0.1", "b.example"),
            (Some("b.example"), "unknown.example", "b.example"),
            (Some("*.c.example"), "127.0.0.1", "127.0.0.1"),
        ] {
            let mut config = proxy.config();
            config.tls.default_site = default.map(|host| host.parse().unwrap());
            proxy.reload(&config).unwrap();
            let mut connection = Client::new(&proxy).without_verification().connect(sni).unwrap();
            let response = tokio::task::spawn_blocking(move || request(&mut connection, CHECK));
            let head = upstream.answer("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await;
            assert!(head.contains(&format!("\r\nhost: {host}\r\n")), "{sni}: {head}");
            assert!(response.await.unwrap().starts_with("HTTP/1.0 200 "));
        }
        let mut connection = Client::new(&proxy).connect(A).unwrap();
        let response = request(&mut connection, "OPTIONS / HTTP/1.1\r\n\r\n");
        assert!(response.starts_with("HTTP/1.1 400 "), "{response}");

        for (default, expected) in [(Some(A), "location: https://a.example/\r\n"), (None, " 400 ")]
        {
            let mut config = proxy.config();
            config.tls.default_site = default.map(|host| host.parse().unwrap());
            proxy.reload(&config).unwrap();
            let mut plain = TcpStream::connect(proxy.plain.unwrap()).unwrap();
            plain.write_all(CHECK.as_bytes()).unwrap();
            let mut response = String::new();
            plain.read_to_string(&mut response).unwrap();
            assert!(response.contains(expected), "{response}");
        }
    });
}

#[test]
fn plain_http_gets_a_hint_to_use_https() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    for (request, hint) in [
        (
            "GET /page?q HTTP/1.1\r\nHost: a.example:8443\r\n\r\n".to_owned(),
            "Try https://a.example:8443/page\n",
        ),
        (
            format!("POST / HTTP/1.0\r\nContent-Length: 20000\r\n\r\n{}", "x".repeat(20_000)),
            "in plain HTTP.\n",
        ),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_owned(), "in plain HTTP.\n"),
    ] {
        let mut client = TcpStream::connect(proxy.address()).unwrap();
        client.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).unwrap();
        assert!(
            answer.starts_with("HTTP/1.1 400 Bad Request\r\n") && answer.ends_with(hint),
            "{answer}"
        );
    }
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"tls-error\"} 3\n");
}

#[test]
fn old_tls_version_gets_a_protocol_version_alert() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    // A ClientHello of TLS 1.0 with one cipher suite and no extension.
    let hello = [&[1, 0, 0, 41, 3, 1][..], &[7; 32], &[0, 0, 2, 0, 47, 1, 0]].concat();
    let mut client = TcpStream::connect(proxy.address()).unwrap();
    client.write_all(&[&[22, 3, 1, 0, 45][..], &hello].concat()).unwrap();
    let mut alert = Vec::new();
    client.read_to_end(&mut alert).unwrap();
    assert_eq!(alert, [21, 3, 3, 0, 2, 2, 70], "protocol_version");
}

#[test]
fn malformed_requests_are_counted_and_logged() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("access.log");
    let mut config = config(&[&[A]]);
    config.log = LogSettings { access: Some(log.clone()), ..LogSettings::default() };
    let proxy = TestProxy::start(config, Signing::Immediate);
    let send = |text: &str| request(&mut Client::new(&proxy).connect(A).unwrap(), text);
    let answer = send("GET /page HTTP/1.1\r\nHost : a.example\r\n\r\n");
    assert!(
        answer.starts_with("HTTP/1.1 400 Bad Request") && answer.contains("header name"),
        "{answer}"
    );
    let long = format!(
        "GET /long HTTP/1.1\r\nHost: a.example\r\nAuthorization: Negotiate {}\r\n\r\n",
        "0".repeat(70_000)
    );
    let answer = send(&long);
    assert!(
        answer.starts_with("HTTP/1.1 431 ") && answer.contains("limits.header-bytes"),
        "{answer}"
    );
    get(&mut Client::new(&proxy).connect(A).unwrap(), "b.example");
    let lines = lines(&log, 3).concat();
    for part in [
        "\"method\":\"GET\",\"target\":\"/page\",\"protocol\":\"HTTP/1.1\",\"status\":400",
        "\"target\":\"/long\",\"protocol\":\"HTTP/1.1\",\"status\":431",
        "\"status\":421",
    ] {
        assert!(lines.contains(part), "{part}: {lines}");
    }
    for metric in [
        "hsm_proxy_requests_total{site=\"\",status=\"4xx\"} 3\n",
        "hsm_proxy_refused_requests_total{status=\"400\"} 1\n",
        "hsm_proxy_refused_requests_total{status=\"421\"} 1\n",
        "hsm_proxy_refused_requests_total{status=\"431\"} 1\n",
    ] {
        proxy.wait_for_metric(metric);
    }
}
