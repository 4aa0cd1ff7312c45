//! The signing budget, during a flood of full handshakes at one site.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rustls::HandshakeKind;
use rustls::crypto::aws_lc_rs::kx_group::{SECP384R1, X25519};

use crate::support::{Client, Signing, TEST_TIMEOUT, TestProxy, config, get};

/// One worker, and a key that does not sign. Its site may have two signatures in progress and three
/// waiting handshakes; one signature is reserved for other sites.
fn proxy_with_stalled_key() -> TestProxy {
    let mut config = config(&[&["slow.example", "also-slow.example"], &["a.example"]]);
    config.proxy.workers = 1;
    config.limits.signatures = 3;
    config.limits.signatures_per_site = 2;
    config.limits.signature_queue = 3;
    config.timeouts.handshake = Duration::from_secs(60);
    TestProxy::start(config, Signing::WhenReleased { site: "slow.example" })
}

#[test]
fn flood_at_one_site_is_bounded_and_does_not_affect_others() {
    let proxy = proxy_with_stalled_key();
    let waiting: Vec<_> = (0..5).map(|_| proxy.connect_in_background("slow.example")).collect();
    proxy.wait_for_signatures(2);
    proxy.wait_for_metric("hsm_proxy_signing_queue 3\n");

    for _ in 0..20 {
        // After an alert, Chromium would not retry.
        let answer = Client::new(&proxy).hello_and_read("also-slow.example");
        assert_eq!(answer, b"");
        let mut connection = Client::new(&proxy).connect("a.example").unwrap();
        assert!(get(&mut connection, "a.example").starts_with("HTTP/1.1 200"));
    }
    let metrics = proxy.metrics();
    for line in [
        "hsm_proxy_refused_handshakes_total{site=\"slow.example\"} 20\n",
        "hsm_proxy_handshakes_total{result=\"signing-budget\"} 20\n",
        "hsm_proxy_signing_queue 3\n",
        "hsm_proxy_findings{kind=\"overload\"} 1\n",
    ] {
        assert!(metrics.contains(line), "{line}{metrics}");
    }
    assert_eq!(proxy.signatures(), 2 + 20, "refused clients cost no signature");

    proxy.release();
    for client in waiting {
        client.join().unwrap().unwrap();
    }
    proxy.wait_for_metric("hsm_proxy_signing_queue 0\n");
    Client::new(&proxy).connect("slow.example").unwrap();
}

#[test]
fn resumption_bypasses_the_queue() {
    let mut config = config(&[&["slow.example"], &["a.example"], &["b.example"]]);
    config.proxy.workers = 1;
    config.limits.signatures = 1;
    config.limits.signatures_per_site = 1;
    config.limits.signature_queue = 1;
    config.timeouts.handshake = Duration::from_secs(60);
    let proxy = TestProxy::start(config, Signing::WhenReleased { site: "slow.example" });
    let clients: Vec<_> = [&rustls::version::TLS13, &rustls::version::TLS12]
        .map(|version| {
            let client = Client::new(&proxy).versions(&[version]);
            let mut connection = client.connect("a.example").unwrap();
            get(&mut connection, "a.example"); // receives the ticket
            client
        })
        .into();
    // Occupy the only signing slot, and queue a handshake at each of two sites.
    let slow = proxy.connect_in_background("slow.example");
    proxy.wait_for_signatures(3);
    let waiting = ["slow.example", "a.example"].map(|name| proxy.connect_in_background(name));
    proxy.wait_for_metric("hsm_proxy_signing_queue 2\n");
    for client in clients {
        let connection = client.connect("a.example").unwrap();
        assert_eq!(connection.tls().handshake_kind(), Some(HandshakeKind::Resumed));
    }
    assert_eq!(proxy.signatures(), 3);
    proxy.release();
    slow.join().unwrap().unwrap();
    for client in waiting {
        client.join().unwrap().unwrap();
    }
}

#[test]
fn slot_is_released_during_a_hello_retry_request() {
    let mut config = config(&[&["a.example"]]);
    config.proxy.workers = 1;
    config.limits.signatures = 1;
    config.limits.signatures_per_site = 1;
    let proxy = TestProxy::start(config, Signing::Immediate);
    // The proxy requests another key share, and this client does not answer.
    let mut stuck = Client::new(&proxy).with_unsupported_key_share().hello("a.example");
    let mut record_type = [0; 1];
    stuck.read_exact(&mut record_type).unwrap();
    assert_eq!(record_type, [22], "a HelloRetryRequest");
    let mut connection = Client::new(&proxy).connect("a.example").unwrap();
    assert!(get(&mut connection, "a.example").starts_with("HTTP/1.1 200"));
    drop(stuck);
    let mut connection =
        Client::new(&proxy).with_unsupported_key_share().connect("a.example").unwrap();
    assert!(get(&mut connection, "a.example").starts_with("HTTP/1.1 200"));
}

/// One worker that allows one signature at once, and a key that does not sign.
fn with_one_slot(queue: usize) -> TestProxy {
    let mut config = config(&[&["slow.example"], &["a.example"], &["b.example"]]);
    config.proxy.workers = 1;
    config.limits.signatures = 1;
    config.limits.signatures_per_site = 1;
    config.limits.signature_queue = queue;
    config.timeouts.handshake = Duration::from_secs(60);
    TestProxy::start(config, Signing::WhenReleased { site: "slow.example" })
}

#[test]
fn clients_that_disconnect_while_queued_cost_no_signature() {
    let proxy = with_one_slot(5);
    let slow = proxy.connect_in_background("slow.example");
    proxy.wait_for_signatures(1);
    let impatient: Vec<_> = (0..3).map(|_| Client::new(&proxy).hello("a.example")).collect();
    proxy.wait_for_metric("hsm_proxy_signing_queue 3\n");
    // Unread data does not hide the close.
    (&impatient[0]).write_all(&[21, 3, 3, 0, 2, 1, 0]).unwrap();
    drop(impatient);
    proxy.wait_for_metric("hsm_proxy_signing_queue 0\n");
    let patient = proxy.connect_in_background("a.example");
    proxy.wait_for_metric("hsm_proxy_signing_queue 1\n");
    proxy.release();
    slow.join().unwrap().unwrap();
    patient.join().unwrap().unwrap();
    assert_eq!(proxy.signatures(), 2);
}

#[test]
fn a_client_with_a_retry_waits_once_and_only_until_it_leaves() {
    let proxy = with_one_slot(5);
    let slow = proxy.connect_in_background("slow.example");
    proxy.wait_for_signatures(1);
    // Like OpenSSL 3.0, it sends a share only for X25519.
    let client = Client::new(&proxy).groups(&[X25519, SECP384R1]);
    // The HelloRetryRequests arrive although no slot is free.
    let mut clients: Vec<_> = (0..3).map(|_| client.until_second_flight("a.example")).collect();
    let mut rests = Vec::new();
    for (tls, stream) in &mut clients {
        let mut flight = Vec::new();
        while tls.wants_write() {
            tls.write_tls(&mut flight).unwrap();
        }
        rests.push(flight.split_off(50));
        stream.write_all(&flight).unwrap();
    }
    for (count, ((_, stream), rest)) in clients.iter_mut().zip(rests).enumerate() {
        // Only a whole ClientHello joins the queue.
        proxy.wait_for_metric(&format!("hsm_proxy_signing_queue {count}\n"));
        stream.write_all(&rest).unwrap();
    }
    proxy.wait_for_metric("hsm_proxy_signing_queue 3\n");
    clients.truncate(1);
    proxy.wait_for_metric("hsm_proxy_signing_queue 1\n");
    proxy.release();
    slow.join().unwrap().unwrap();
    let (tls, stream) = &mut clients[0];
    while tls.is_handshaking() {
        tls.complete_io(stream).unwrap();
    }
    assert_eq!(tls.handshake_kind(), Some(HandshakeKind::FullWithHelloRetryRequest));
    assert_eq!(proxy.signatures(), 2);
}

#[test]
fn ticket_of_another_site_does_not_bypass_the_queue() {
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let proxy = with_one_slot(5);
        let client = Client::new(&proxy).versions(&[version]).sharing_tickets_between_names();
        get(&mut client.connect("a.example").unwrap(), "a.example"); // receives the ticket
        let slow = proxy.connect_in_background("slow.example");
        proxy.wait_for_signatures(2);
        let waiting = std::thread::spawn(move || client.connect("b.example").map(drop));
        proxy.wait_for_metric("hsm_proxy_signing_queue 1\n");
        proxy.release();
        slow.join().unwrap().unwrap();
        waiting.join().unwrap().unwrap();
    }
}

#[test]
fn refusal_after_a_hello_retry_request_sends_no_alert() {
    let proxy = with_one_slot(0);
    let (mut tls, mut stream) =
        Client::new(&proxy).with_unsupported_key_share().until_second_flight("a.example");
    let slow = proxy.connect_in_background("slow.example");
    proxy.wait_for_signatures(1);
    while tls.wants_write() {
        tls.write_tls(&mut stream).unwrap();
    }
    let mut answer = Vec::new();
    // The second hello is unread, so the connection may be reset.
    if let Err(error) = stream.read_to_end(&mut answer) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    assert_eq!(answer, b"");
    proxy.wait_for_metric("hsm_proxy_refused_handshakes_total{site=\"a.example\"} 1\n");
    proxy.release();
    slow.join().unwrap().unwrap();
}

#[test]
fn time_in_the_queue_does_not_count_toward_the_handshake_timeout() {
    let proxy = with_one_slot(5);
    let slow = proxy.connect_in_background("slow.example");
    proxy.wait_for_signatures(1);
    proxy.set_handshake_timeout(Duration::from_secs(3));
    let queued = proxy.connect_in_background("a.example");
    proxy.wait_for_metric("hsm_proxy_signing_queue 1\n");
    // A later client reaches the same timeout first.
    let mut silent = TcpStream::connect(proxy.address()).unwrap();
    silent.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    assert_eq!(silent.read(&mut [0]).unwrap(), 0);
    proxy.release();
    slow.join().unwrap().unwrap();
    queued.join().unwrap().unwrap();
}

#[test]
fn silent_sockets_at_the_connection_limit_make_room_for_a_client() {
    let mut config = config(&[&["a.example"]]);
    config.proxy.workers = 1;
    config.proxy.redirect_listen = vec!["127.0.0.1:0".parse().unwrap()];
    config.limits.connections = 20;
    config.timeouts.handshake = Duration::from_secs(3600);
    config.timeouts.header = Duration::from_secs(3600);
    let proxy = TestProxy::start(config, Signing::Immediate);
    let mut open = Client::new(&proxy).connect("a.example").unwrap();
    // An idle connection would be evicted.
    open.stream().write_all(b"GET / HTTP/1.1\r\n").unwrap();
    for address in [proxy.plain.unwrap(), proxy.address()] {
        let silent: Vec<_> = (0..24).map(|_| TcpStream::connect(address).unwrap()).collect();
        proxy.wait_for_metric("hsm_proxy_findings{kind=\"connection-limit\"} 1\n");
        Client::new(&proxy).connect("a.example").unwrap();
        drop(silent);
        proxy.wait_for_metric("hsm_proxy_connections 1\n");
    }
    open.stream().write_all(b"Host: a.example\r\n\r\n").unwrap();
    let mut status = [0; 12];
    open.stream().read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
}

#[test]
#[ignore = "slow"]
fn a_client_with_an_incomplete_request_makes_room_at_the_connection_limit() {
    let mut config = config(&[&["a.example"]]);
    config.limits.connections = 1;
    config.timeouts.header = Duration::from_secs(3600);
    let proxy = TestProxy::start(config, Signing::Immediate);
    let mut slow = Client::new(&proxy).connect("a.example").unwrap();
    slow.stream().write_all(b"GET / HTTP/1.1\r\n").unwrap();
    let mut next = Client::new(&proxy).hello("a.example");
    next.set_read_timeout(Some(3 * TEST_TIMEOUT)).unwrap();
    next.read_exact(&mut [0]).unwrap();
}

#[test]
fn a_wait_at_the_connection_limit_is_a_finding() {
    let mut config = config(&[&["a.example"]]);
    config.limits.connections = 1;
    let proxy = TestProxy::start(config, Signing::Immediate);
    let mut open = Client::new(&proxy).connect("a.example").unwrap();
    // An idle connection would be evicted.
    open.stream().write_all(b"GET / HTTP/1.1\r\n").unwrap();
    proxy.wait_for_metric("hsm_proxy_findings{kind=\"connection-limit\"} 0\n");
    let waiting = proxy.connect_in_background("a.example");
    proxy.wait_for_metric("hsm_proxy_findings{kind=\"connection-limit\"} 1\n");
    proxy.wait_for_metric("hsm_proxy_connections_limited_total 1\n");
    drop(open);
    waiting.join().unwrap().unwrap();
}
