//! Clients that are slow on purpose. Each of them holds a connection only until its timeout, and
//! needs little memory.

use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use crate::http2::{RawClient, get};
use crate::support::{Client, Connection, Signing, TestProxy, config};
use crate::upstream::{Behavior, Upstream};

/// The time limit for each test.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// More than the capacity of all buffers on the way: those of the upstream's and the client's
/// sockets, and of the proxy.
const MAX_BUFFERED: u64 = 32 << 20;

fn start(upstream: &Upstream, change: impl FnOnce(&mut hsm_proxy::Timeouts)) -> TestProxy {
    let mut config = config(&[&["a.example"]]);
    config.sites[0].to = upstream.url().parse().unwrap();
    change(&mut config.timeouts);
    TestProxy::start(config, Signing::Immediate)
}

fn connect(proxy: &TestProxy) -> Connection {
    Client::new(proxy).connect("a.example").unwrap()
}

/// Sends a byte now and then until the proxy gives up. Returns the proxy's response.
fn trickle(connection: &mut Connection, prefix: &str, byte: &[u8]) -> String {
    let started = Instant::now();
    connection.stream().sock.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    connection.stream().write_all(prefix.as_bytes()).unwrap();
    let mut answer = Vec::new();
    let mut buffer = [0; 1024];
    while started.elapsed() < TEST_TIMEOUT {
        match connection.stream().read(&mut buffer) {
            Ok(0) => return String::from_utf8(answer).unwrap(),
            Ok(count) => answer.extend(&buffer[..count]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                if connection.stream().write_all(byte).is_err() {
                    return String::from_utf8(answer).unwrap();
                }
            }
            Err(_) => return String::from_utf8(answer).unwrap(),
        }
    }
    panic!("the proxy never closed the connection");
}

#[test]
fn slow_request_head_times_out() {
    let upstream = Upstream::start(Behavior::Silent);
    let proxy = start(&upstream, |timeouts| timeouts.header = Duration::from_millis(300));
    let started = Instant::now();
    let answer = trickle(&mut connect(&proxy), "GET / HTTP/1.1\r\nHost: a.example\r\nX: ", b"x");
    assert_eq!(answer, "");
    assert!(started.elapsed() >= Duration::from_millis(300));
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
    assert_eq!(upstream.connections(), 0);
}

#[test]
fn a_body_that_stops_is_answered_with_408() {
    let upstream = Upstream::start(Behavior::Silent);
    let proxy = start(&upstream, |timeouts| timeouts.stall = Duration::from_millis(300));
    let mut connection = connect(&proxy);
    let request = "POST / HTTP/1.1\r\nHost: a.example\r\nContent-Length: 10\r\n\r\nhalf";
    let answer = crate::support::request(&mut connection, request);
    assert!(answer.starts_with("HTTP/1.1 408 "), "{answer}");
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
}

#[test]
fn silent_upstream_causes_504() {
    let upstream = Upstream::start(Behavior::Silent);
    let proxy =
        start(&upstream, |timeouts| timeouts.upstream_response = Duration::from_millis(300));
    let request = "GET / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n";
    let answer = crate::support::request(&mut connect(&proxy), request);
    assert!(answer.starts_with("HTTP/1.1 504 "), "{answer}");
}

/// Sets short timeouts. The connection itself times out five seconds after these.
fn short_timeouts(timeouts: &mut hsm_proxy::Timeouts) {
    timeouts.stall = Duration::from_millis(300);
    timeouts.upstream_response = Duration::from_millis(300);
}

#[test]
fn client_that_never_reads_is_closed_with_bounded_buffering() {
    let upstream = Upstream::start(Behavior::Endless);
    let proxy = start(&upstream, short_timeouts);
    let mut connection = connect(&proxy);
    connection.stream().write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n").unwrap();
    proxy.wait_for_metric("hsm_proxy_requests_total{site=\"a.example\",status=\"2xx\"} 1\n");
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
    assert!(upstream.sent() < MAX_BUFFERED, "{} bytes", upstream.sent());
}

#[test]
fn http2_client_that_never_reads_is_closed_with_bounded_buffering() {
    let upstream = Upstream::start(Behavior::Endless);
    // Either its streams are ended because they stall, or the connection, because the proxy's PING
    // gets no response within half of `idle`.
    let proxy = start(&upstream, |timeouts| {
        short_timeouts(timeouts);
        timeouts.idle = Duration::from_secs(1);
    });
    // The client announces the largest flow control windows for the connection and for each stream.
    let mut client = RawClient::connect(&proxy, &[0, 4, 0x7f, 0xff, 0xff, 0xff]);
    let window =
        crate::http2::frame(crate::http2::WINDOW_UPDATE, 0, 0, &0x7fff_0000_u32.to_be_bytes());
    client.send(&window).unwrap();
    client.send(&(0..100).flat_map(|n| get(2 * n + 1)).collect::<Vec<_>>()).unwrap();
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
    assert!(upstream.connections() > 0, "its requests were under way");
    assert!(upstream.sent() < 100 * MAX_BUFFERED / 4, "{} bytes", upstream.sent());
}
