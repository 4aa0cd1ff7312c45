//! When the proxy sends TLS 1.3 session tickets.

use std::io::{Read, Write};

use rustls::version::{TLS12, TLS13};

use crate::support::{Client, Signing, TestProxy, config, get};

/// If the ticket came later, a client that uses Nagle's algorithm would delay its request until its
/// Finished message is acknowledged.
#[test]
fn idle_client_gets_its_ticket_immediately() {
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    let mut connection = Client::new(&proxy).versions(&[&TLS13]).connect("a.example").unwrap();
    let stream = connection.stream();
    while stream.conn.tls13_tickets_received() == 0 {
        assert_ne!(
            stream.conn.read_tls(&mut stream.sock).unwrap(),
            0,
            "closed before there was a ticket"
        );
        stream.conn.process_new_packets().unwrap();
    }
}

#[test]
fn ticket_accompanies_the_response_to_a_request_sent_with_finished() {
    let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
    let client = Client::new(&proxy).versions(&[&TLS13]);
    let (mut connection, mut socket) = client.until_second_flight("a.example");
    assert!(!connection.is_handshaking(), "the server's flight has arrived");
    connection.writer().write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n").unwrap();
    let mut finished_and_request = Vec::new();
    while connection.wants_write() {
        connection.write_tls(&mut finished_and_request).unwrap();
    }
    socket.write_all(&finished_and_request).unwrap();
    let mut response = [0; 15];
    rustls::Stream::new(&mut connection, &mut socket).read_exact(&mut response).unwrap();
    assert_eq!(&response, b"HTTP/1.1 200 OK");
    assert_eq!(connection.tls13_tickets_received(), 1);
}

#[test]
fn tickets_can_be_turned_off_by_a_reload() {
    for version in [&TLS13, &TLS12] {
        let proxy = TestProxy::start(config(&[&["a.example"]]), Signing::Immediate);
        let client = Client::new(&proxy).versions(&[version]);
        get(&mut client.connect("a.example").unwrap(), "a.example");
        let mut config = proxy.config();
        config.tls = toml::from_str("ticket-keys = 'off'").unwrap();
        proxy.reload(&config).unwrap();
        // The first of these still offers a ticket.
        for _ in 0..2 {
            let mut connection = client.connect("a.example").unwrap();
            assert!(get(&mut connection, "a.example").contains("full TLS"), "{version:?}");
            assert_eq!(connection.tls().tls13_tickets_received(), 0);
        }
    }
}
