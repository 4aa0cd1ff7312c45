//! Tests of the proxy with in-process keys, whose signing the test controls: sites, versions,
//! limits, failures and draining.

#![allow(clippy::unwrap_used, reason = "a test")]

mod abandoned_uploads;
mod access_control;
mod access_log;
mod addresses;
mod budget;
mod certificate_compression;
mod certificate_directory;
mod certificate_health;
mod certificates;
mod client_certificates;
mod client_limits;
mod early_hints;
mod failures;
mod fingerprint;
mod flow_control;
mod http2;
mod http2_attacks;
mod http3;
mod idle_connections;
mod metrics;
mod model;
mod no_content;
mod odd_clients;
mod otlp;
mod passthrough;
mod plain;
mod policies;
mod priorities;
mod proxy_protocol;
mod reloads;
mod routing;
mod slow_peers;
mod status;
mod streams;
mod support;
mod tickets;
mod traces;
mod upstream;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use hsm_proxy::Config;
use rustls::{HandshakeKind, ProtocolVersion};
use support::{Client, Signing, TestProxy, config, get};

#[test]
fn each_name_gets_its_own_certificate() {
    let proxy = TestProxy::start(
        config(&[&["a.example", "b.example"], &["*.b.example"], &["x.b.example"]]),
        Signing::Immediate,
    );
    for (name, certificate) in [
        ("a.example", "a.example"),
        ("A.EXAMPLE", "a.example"),
        ("b.example", "a.example"),
        ("y.b.example", "*.b.example"),
        ("x.b.example", "x.b.example"),
    ] {
        let connection = Client::new(&proxy).connect(name).unwrap();
        assert_eq!(connection.certificate(), proxy.certificate(certificate), "{name}");
    }
}

#[test]
fn unknown_names_are_refused_with_the_right_alert() {
    let proxy = TestProxy::start(config(&[&["a.example", "*.b.example"]]), Signing::Immediate);
    for name in ["c.example", "x.y.b.example", "example"] {
        let error = Client::new(&proxy).connect(name).err().unwrap().to_string();
        assert!(error.contains("UnrecognisedName"), "{name}: {error}");
    }
    // For an IP address, the client sends no SNI.
    let error = Client::new(&proxy).connect("127.0.0.1").err().unwrap().to_string();
    assert!(error.contains("MissingExtension"), "{error}");
    assert_eq!(proxy.signatures(), 0);
}

#[test]
fn both_tls_versions_and_alpn_protocols_are_supported() {
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    for (version, expected, name) in [
        (&rustls::version::TLS13, ProtocolVersion::TLSv1_3, "TLSv1.3"),
        (&rustls::version::TLS12, ProtocolVersion::TLSv1_2, "TLSv1.2"),
    ] {
        for alpn in ["h2", "http/1.1"] {
            let client = Client::new(&proxy).versions(&[version]).alpn(&[alpn]);
            let connection = client.connect("a.example").unwrap();
            assert_eq!(connection.tls().protocol_version(), Some(expected));
            assert_eq!(connection.tls().alpn_protocol(), Some(alpn.as_bytes()));
        }
        let mut connection = Client::new(&proxy).versions(&[version]).connect("a.example").unwrap();
        assert_eq!(connection.tls().alpn_protocol(), None);
        let response = get(&mut connection, "a.example");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.ends_with(&format!("full {name}")), "{response}");
    }
    let error =
        Client::new(&proxy).alpn(&["spdy/1"]).connect("a.example").err().unwrap().to_string();
    assert!(error.contains("NoApplicationProtocol"), "{error}");
}

#[test]
fn aes_128_is_chosen_unless_the_client_prefers_chacha20() {
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        for (preference, expected) in
            [("AES_256", "AES_128_GCM"), ("AES_128", "AES_128_GCM"), ("CHACHA20", "CHACHA20")]
        {
            let client = Client::new(&proxy).versions(&[version]).preferring(preference);
            let connection = client.connect("a.example").unwrap();
            let suite =
                format!("{:?}", connection.tls().negotiated_cipher_suite().unwrap().suite());
            assert!(suite.contains(expected), "{preference} before others: {suite}");
        }
    }
}

#[test]
fn a_second_connection_resumes_on_any_worker_without_a_signature() {
    let mut config = config(&[&["a.example"]]);
    config.proxy.workers = 4;
    let proxy = TestProxy::start(config, Signing::Immediate);
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let client = Client::new(&proxy).versions(&[version]);
        let before = proxy.signatures();
        for attempt in 0..8 {
            let mut connection = client.connect("a.example").unwrap();
            let response = get(&mut connection, "a.example"); // receives the ticket
            assert_eq!(
                connection.tls().handshake_kind() == Some(HandshakeKind::Resumed),
                attempt > 0,
                "{response}"
            );
        }
        assert_eq!(proxy.signatures() - before, 1);
    }
}

#[test]
fn no_early_data_is_offered() {
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    let client = Client::new(&proxy).versions(&[&rustls::version::TLS13]).with_early_data();
    for resumed in [false, true] {
        let mut connection = client.connect("a.example").unwrap();
        get(&mut connection, "a.example"); // receives the ticket
        assert_eq!(connection.tls().handshake_kind() == Some(HandshakeKind::Resumed), resumed);
    }
    assert!(!client.may_send_early_data("a.example"));
}

#[test]
fn worker_keeps_serving_while_signatures_are_pending() {
    let mut config = config(&[&["slow.example"], &["a.example"]]);
    config.proxy.workers = 1;
    let proxy = TestProxy::start(config, Signing::WhenReleased { site: "slow.example" });
    let slow: Vec<_> = (0..20).map(|_| proxy.connect_in_background("slow.example")).collect();
    proxy.wait_for_signatures(8);
    // Eight handshakes wait inside `sign`. Meanwhile another site's handshakes succeed on the same
    // thread.
    let mut connection = Client::new(&proxy).connect("a.example").unwrap();
    assert!(get(&mut connection, "a.example").starts_with("HTTP/1.1 200"));
    proxy.release();
    for client in slow {
        client.join().unwrap().unwrap();
    }
}

#[test]
fn a_handshake_without_a_signature_times_out_and_leaves_nothing_behind() {
    let mut config = config(&[&["slow.example"], &["a.example"]]);
    config.proxy.workers = 1;
    config.limits.handshakes = 8;
    config.timeouts.handshake = Duration::from_millis(200);
    let proxy = TestProxy::start(config, Signing::WhenReleased { site: "slow.example" });
    for round in 1..=3 {
        let clients: Vec<_> = (0..8).map(|_| proxy.connect_in_background("slow.example")).collect();
        for client in clients {
            assert!(client.join().unwrap().is_err(), "round {round}: the handshake must time out");
        }
    }
    proxy.set_handshake_timeout(Duration::from_secs(20));
    // All permits of `limits.handshakes` are free again.
    Client::new(&proxy).connect("a.example").unwrap();
    assert!(
        proxy.metrics().contains("hsm_proxy_handshakes_total{result=\"timed-out\"} 24\n"),
        "{}",
        proxy.metrics()
    );
}

#[test]
fn unfinished_handshakes_do_not_block_other_clients() {
    let mut config = config(&[&["a.example"]]);
    config.limits.handshakes = 2;
    let proxy = TestProxy::start(config, Signing::Immediate);
    let silent: Vec<_> = (0..20).map(|_| Client::new(&proxy).hello("a.example")).collect();
    let start = Instant::now();
    Client::new(&proxy).connect("a.example").unwrap();
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    drop(silent);
}

#[test]
fn disconnects_during_signing_do_not_affect_other_clients() {
    let mut config = config(&[&["slow.example"], &["a.example"]]);
    config.proxy.workers = 1;
    let proxy = TestProxy::start(config, Signing::WhenReleased { site: "slow.example" });
    let clients: Vec<_> = (0..20).map(|_| Client::new(&proxy).hello("slow.example")).collect();
    proxy.wait_for_signatures(8);
    drop(clients);
    proxy.release();
    Client::new(&proxy).connect("a.example").unwrap();
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"client-gone\"} 20\n");
}

#[test]
fn a_key_that_fails_ends_the_handshake_with_internal_error() {
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Never);
    let start = Instant::now();
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let error = Client::new(&proxy)
            .versions(&[version])
            .connect("a.example")
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("InternalError"), "{error}");
    }
    assert!(start.elapsed() < Duration::from_secs(5), "it fails fast");
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"no-signature\"} 2\n");
}

#[test]
fn signing_failure_sends_only_an_alert() {
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Never);
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let answer = Client::new(&proxy).versions(&[version]).hello_and_read("a.example");
        // After a ServerHello, OpenSSL accepts no unencrypted alert.
        assert_eq!(answer, [21, 3, 3, 0, 2, 2, 80], "a fatal internal_error and nothing else");
    }
}

#[test]
fn silent_and_non_tls_clients_are_disconnected() {
    let mut config = config(&[&["a.example"]]);
    config.timeouts.handshake = Duration::from_millis(100);
    let proxy = TestProxy::start(config, Signing::Immediate);
    let mut silent = TcpStream::connect(proxy.address()).unwrap();
    silent.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    assert_eq!(silent.read(&mut [0; 16]).unwrap(), 0, "the proxy closes the connection");
    proxy.set_handshake_timeout(Duration::from_secs(20));
    let mut non_tls = TcpStream::connect(proxy.address()).unwrap();
    non_tls.write_all(b"EHLO a.example\r\n").unwrap();
    let mut answer = Vec::new();
    // The connection may be reset, because the client sent more than the proxy has read.
    let _ = non_tls.read_to_end(&mut answer);
    assert_eq!(answer.first().copied().unwrap_or(21), 21, "an alert, or nothing");
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"timed-out\"} 1\n");
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"tls-error\"} 1\n");
}

#[test]
fn the_limit_of_connections_makes_others_wait() {
    let mut config = config(&[&["a.example"]]);
    config.limits.connections = 2;
    config.proxy.workers = 1;
    let proxy = TestProxy::start(config, Signing::Immediate);
    let [first, _second] = [(); 2].map(|()| {
        let mut connection = Client::new(&proxy).connect("a.example").unwrap();
        // An idle connection would be evicted.
        connection.stream().write_all(b"GET / HTTP/1.1\r\n").unwrap();
        connection
    });
    let third = proxy.connect_in_background("a.example");
    proxy.wait_for_metric("hsm_proxy_connections 2\n");
    assert!(!third.is_finished());
    drop(first);
    third.join().unwrap().unwrap();
}

#[test]
fn drain_respects_its_timeout() {
    let mut config = config(&[&["slow.example"], &["a.example"]]);
    config.timeouts.drain = Some(Duration::from_millis(300));
    let mut proxy = TestProxy::start(config, Signing::WhenReleased { site: "slow.example" });
    let stuck = proxy.connect_in_background("slow.example");
    proxy.wait_for_signatures(1);
    let start = Instant::now();
    proxy.stop();
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    assert!(stuck.join().unwrap().is_err());
    assert!(TcpStream::connect(proxy.address()).is_err(), "the listener is closed");
}

#[test]
fn clients_that_the_kernel_has_accepted_are_served_before_the_drain_ends() {
    let mut config = config(&[&["slow.example"], &["a.example"]]);
    config.proxy.workers = 1;
    let mut proxy = TestProxy::start(config, Signing::Blocking { site: "slow.example" });
    let slow = proxy.connect_in_background("slow.example");
    proxy.wait_for_signatures(1);
    // No worker accepts these connections now.
    let queued: Vec<_> = (0..8).map(|_| TcpStream::connect(proxy.address()).unwrap()).collect();
    proxy.request_stop();
    proxy.release();
    slow.join().unwrap().unwrap();
    for stream in queued {
        let mut connection = Client::new(&proxy).connect_over(stream, "a.example").unwrap();
        assert!(get(&mut connection, "a.example").starts_with("HTTP/1.1 200"));
    }
    proxy.stop();
}

#[test]
fn an_idle_proxy_stops_at_once() {
    let mut proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    let start = Instant::now();
    proxy.stop();
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
}

#[test]
fn readiness_and_health_are_reported() {
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    assert!(proxy.admin("/healthz").starts_with("HTTP/1.1 200"));
    let ready = proxy.admin("/readyz");
    assert!(ready.starts_with("HTTP/1.1 200") && ready.contains("\"ready\":true"), "{ready}");
    assert!(proxy.admin("/nothing").starts_with("HTTP/1.1 404"));
}

#[test]
fn errors_name_the_port_in_use_and_the_missing_certificate() {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut conflicting = config(&[&["a.example"]]);
    conflicting.proxy.listen = vec![occupied.local_addr().unwrap()];
    let error = TestProxy::try_start(conflicting, Signing::Immediate).err().unwrap();
    assert!(error.to_string().contains(&occupied.local_addr().unwrap().to_string()), "{error}");
    assert!(!error.is_configuration());

    let text =
        "[[site]]\nhost = \"a.example\"\ncert = \"/nonexistent.pem\"\nto = \"http://127.0.0.1:1\"";
    let error = TestProxy::bind_only(Config::parse(text).unwrap()).err().unwrap();
    assert!(error.to_string().contains("/nonexistent.pem"), "{error}");
    assert!(error.is_configuration());
}
