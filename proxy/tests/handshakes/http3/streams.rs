//! Flow control, stream limits and timers of HTTP/3, with well-behaved clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use hsm_bench_clients::http3::raw::{DATA, GET, POST, frame_header, head};
use hsm_proxy::Config;
use tokio::time::sleep;

use super::bad_clients::contains_bytes;
use super::{A, config, with_clients};
use crate::support::{Client, Signing, TestProxy};
use crate::upstream::{Behavior, Upstream};

fn start(behavior: Behavior, change: impl FnOnce(&mut Config)) -> (Upstream, TestProxy) {
    let upstream = Upstream::start(behavior);
    let mut config = config(&[&[A]]);
    config.sites[0].to = upstream.url().parse().unwrap();
    change(&mut config);
    (upstream, TestProxy::start(config, Signing::Immediate))
}

/// Sends a request, and returns the frames of its response.
async fn request(connection: &quinn::Connection, bytes: &[u8]) -> Vec<u8> {
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(bytes).await.unwrap();
    send.finish().unwrap();
    recv.read_to_end(1 << 20).await.unwrap()
}

/// Starts a POST whose body is one frame of `length` bytes.
async fn post(
    connection: &quinn::Connection,
    length: u64,
) -> (quinn::SendStream, quinn::RecvStream) {
    let (mut send, recv) = connection.open_bi().await.unwrap();
    let head = head(POST, A, &[("content-length", &length.to_string())]);
    send.write_all(&[head, frame_header(DATA, length)].concat()).await.unwrap();
    (send, recv)
}

#[test]
fn stalled_uploads_block_no_other_request() {
    let (upstream, proxy) = start(Behavior::Unread(""), |_| {});
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        let written = Arc::new(AtomicU64::new(0));
        for _ in 0..3 {
            let (mut send, recv) = post(&connection, 1 << 30).await;
            let written = Arc::clone(&written);
            tokio::spawn(async move {
                let _recv = recv;
                while send.write_all(&[0; 16 * 1024]).await.is_ok() {
                    written.fetch_add(1, Relaxed);
                }
            });
        }
        upstream.wait_for(|counts| counts.started == 3);
        // Until all buffers are full.
        while written.swap(0, Relaxed) > 0 {
            sleep(Duration::from_millis(500)).await;
        }
        assert!(request(&connection, &head(GET, A, &[])).await.ends_with(b"ok"));
    });
}

#[test]
fn a_connection_is_not_idle_while_a_refused_upload_continues() {
    let (_upstream, proxy) = start(Behavior::Silent, |config| {
        config.limits.body_bytes = Some(1);
        config.timeouts.idle = Duration::from_millis(200);
    });
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        let (mut send, mut recv) = post(&connection, 15).await;
        assert!(contains_bytes(&recv.read_to_end(1 << 20).await.unwrap(), b"413"));
        for _ in 0..15 {
            sleep(Duration::from_millis(100)).await;
            send.write_all(b"x").await.unwrap();
        }
    });
}

#[test]
fn a_drain_closes_an_idle_connection_after_a_large_response() {
    let body = "x".repeat(300_000);
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n{body}");
    // Both are longer than the test's own timeout.
    let (_upstream, proxy) = start(Behavior::Unread(response.leak()), |config| {
        config.timeouts.drain = Some(Duration::from_secs(90));
        config.timeouts.idle = Duration::from_secs(90);
    });
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        assert!(request(&connection, &head(POST, A, &[])).await.len() > body.len());
        proxy.request_stop();
        let reason = connection.closed().await;
        assert!(matches!(reason, quinn::ConnectionError::ApplicationClosed(_)), "{reason}");
    });
}

#[test]
fn the_last_free_stream_can_be_used_repeatedly() {
    let (upstream, proxy) = start(Behavior::Unread(""), |config| config.limits.http2_streams = 32);
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        let mut open = Vec::new();
        for _ in 0..31 {
            open.push(post(&connection, 1).await);
        }
        upstream.wait_for(|counts| counts.started > 0);
        for _ in 0..10 {
            assert!(request(&connection, &head(GET, A, &[])).await.ends_with(b"ok"));
        }
    });
}

#[test]
fn pings_keep_a_client_with_a_short_idle_timeout_waiting() {
    let (_upstream, proxy) = start(Behavior::Delayed(Duration::from_secs(7)), |_| {});
    with_clients(async {
        let mut transport = quinn::TransportConfig::default();
        transport.max_idle_timeout(Duration::from_secs(6).try_into().ok());
        let connection = Client::new(&proxy).quic_handshake(A, transport).await;
        assert!(request(&connection, &head(GET, A, &[])).await.ends_with(b"ok"));
    });
}

#[test]
fn the_number_of_headers_is_limited_and_cookies_count_as_one() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().connect(A).await.unwrap();
        for (name, count, status) in [("x-a", 100, 200), ("x-a", 101, 431), ("cookie", 150, 200)] {
            let get =
                (0..count).fold(connection.request("GET", "/"), |get, _| get.header(name, "b"));
            assert_eq!(connection.fetch(get).await.unwrap().status(), status, "{count} of {name}");
        }
    });
}

#[test]
fn response_trailers_lose_what_is_malformed_in_http3() {
    let response = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\
                    Connection: close\r\nContent-Length: 7\r\nX-Sum: 1\r\n\r\n";
    let (_upstream, proxy) = start(Behavior::Unread(response), |_| {});
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        let response = request(&connection, &head(POST, A, &[])).await;
        assert!(response.ends_with(b"\x01\x0a\0\0\x25x-sum\x011"), "{}", response.escape_ascii());
    });
}
