//! A connection on which a protocol upgrade was declined is closed like any other.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use hsm_bench_clients::http3::tls_config_with_ca;
use hsm_e2e::Stack;
use rustls::{ClientConnection, StreamOwned};

#[test]
fn the_connection_ends_with_close_notify() {
    let stack = Stack::start();
    let socket = TcpStream::connect(stack.address()).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let config = Arc::new(tls_config_with_ca(&stack.ca()).unwrap());
    let tls = ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(tls, socket);
    let requests = ["Connection: upgrade\r\nUpgrade: websocket", "Connection: close"]
        .map(|headers| format!("GET / HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n"));
    stream.write_all(requests.concat().as_bytes()).unwrap();
    let mut responses = String::new();
    stream.read_to_string(&mut responses).expect("close_notify");
    assert_eq!(responses.matches("HTTP/1.1 200 OK\r\n").count(), 2, "{responses}");
}
