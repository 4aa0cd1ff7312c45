//! The log lines of failed handshakes.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::{Mutex, Once};
use std::time::{Duration, Instant};

use keycore_sync::lock;

use crate::support::{Client, Signing, TestProxy, config};

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct Log;

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&LOG).extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Captures the log of the whole process, since the workers are its threads.
fn capture_log() {
    static START: Once = Once::new();
    START.call_once(|| tracing_subscriber::fmt().with_ansi(false).with_writer(|| Log).init());
}

/// Returns the log line about the handshake of this client.
fn line_about(client: std::net::SocketAddr) -> String {
    let wanted = format!("client={client} ");
    let start = Instant::now();
    loop {
        let log = String::from_utf8(LOG.lock().unwrap().clone()).unwrap();
        if let Some(line) = log.lines().find(|line| line.contains(&wanted)) {
            return line.to_owned();
        }
        assert!(start.elapsed() < Duration::from_secs(20), "no {wanted} in\n{log}");
        std::thread::sleep(Duration::from_millis(5)); // poll the log
    }
}

#[test]
fn failed_handshakes_are_logged_with_client_sni_and_category() {
    capture_log();
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    let failing = |client: Client, name: &str| {
        let stream = TcpStream::connect(proxy.address()).unwrap();
        let from = stream.local_addr().unwrap();
        assert!(client.connect_over(stream, name).is_err(), "{name}");
        line_about(from)
    };
    let line = failing(Client::new(&proxy), "b.example");
    assert!(line.contains("INFO") && line.contains("handshake failed"), "{line}");
    assert!(
        line.contains("category=\"unknown-site\"") && line.contains("sni=\"b.example\""),
        "{line}"
    );
    let line = failing(Client::new(&proxy), "127.0.0.1");
    assert!(line.contains("category=\"no-sni\"") && line.contains("sni=\"-\""), "{line}");
    let line = failing(Client::new(&proxy).alpn(&["spdy/1"]), "a.example");
    assert!(line.contains("category=\"alpn\"") && line.contains("sni=\"a.example\""), "{line}");
    let line = failing(Client::new(&proxy).with_untrusted_roots(), "a.example");
    assert!(
        line.contains("category=\"client-refused\"") && line.contains("sni=\"a.example\""),
        "{line}"
    );
    let without_p256 = Client::new(&proxy)
        .versions(&[&rustls::version::TLS12])
        .groups(&[rustls::crypto::aws_lc_rs::kx_group::X25519]);
    let line = failing(without_p256.with_untrusted_roots(), "a.example");
    assert!(line.contains("nothing-in-common") && line.contains("offered secp256r1"), "{line}");

    let mut plain_http = TcpStream::connect(proxy.address()).unwrap();
    plain_http.write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n").unwrap();
    // The connection may be reset, because the client sent more than the proxy has read.
    let _ = plain_http.read_to_end(&mut Vec::new());
    let line = line_about(plain_http.local_addr().unwrap());
    assert!(line.contains("category=\"not-tls\""), "{line}");

    let silent = TcpStream::connect(proxy.address()).unwrap();
    let health_check = silent.local_addr().unwrap();
    drop(silent);
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"empty\"} 1\n");

    let mut gone = TcpStream::connect(proxy.address()).unwrap();
    let from = gone.local_addr().unwrap();
    gone.write_all(&[0x16]).unwrap();
    drop(gone);
    assert!(line_about(from).contains("category=\"client-gone\""));
    let log = String::from_utf8(LOG.lock().unwrap().clone()).unwrap();
    assert!(!log.contains(&format!("client={health_check} ")), "{log}");
}

#[test]
fn signing_failure_is_a_warning_and_a_silent_client_times_out() {
    capture_log();
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Never);
    let stream = TcpStream::connect(proxy.address()).unwrap();
    let from = stream.local_addr().unwrap();
    assert!(Client::new(&proxy).connect_over(stream, "a.example").is_err());
    let line = line_about(from);
    assert!(line.contains("WARN") && line.contains("category=\"no-signature\""), "{line}");
    proxy.set_handshake_timeout(Duration::from_millis(100));
    let silent = TcpStream::connect(proxy.address()).unwrap();
    assert!(line_about(silent.local_addr().unwrap()).contains("category=\"timed-out\""));
}

#[test]
fn a_port_in_the_server_name_is_reported_as_invalid_sni() {
    capture_log();
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    // rustls refuses to send such a name.
    let mut hello = Client::new(&proxy).hello_bytes("a.example-8443");
    let at = memchr::memmem::find(&hello, b"example-8443").unwrap();
    hello[at + "example".len()] = b':';
    let mut stream = TcpStream::connect(proxy.address()).unwrap();
    stream.write_all(&hello).unwrap();
    let mut alert = [0; 7];
    stream.read_exact(&mut alert).unwrap();
    assert_eq!(alert[6], 47, "illegal_parameter");
    let line = line_about(stream.local_addr().unwrap());
    assert!(line.contains("category=\"invalid-sni\"") && line.contains("without a port"), "{line}");
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"unknown-site\"} 1\n");
}
