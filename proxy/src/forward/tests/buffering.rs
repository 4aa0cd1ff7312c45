//! Buffering of requests and responses.

use std::convert::Infallible;

use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use tempfile::TempDir;
use tokio::sync::mpsc;

use super::*;
use crate::forward::buffering::{request, response};
use crate::spool::Spool;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n";

/// Returns a proxy that buffers in both directions, and the directory of its files.
fn buffering_proxy(upstream: SocketAddr, keys: &str, limits: &str) -> (Proxy, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let proxy = Proxy::from_config(&format!(
        "to = 'http://{upstream}'\nbuffer-requests = true\nbuffer-responses = true\n{keys}
        [limits]\nbuffer-dir = {:?}\n{limits}",
        directory.path()
    ));
    (proxy, directory)
}

fn content(length: usize) -> Bytes {
    let period: Vec<u8> = (0..251).collect();
    Bytes::from(period.repeat(length / 251 + 1)).slice(..length)
}

/// An upstream that responds with the request's body.
async fn echo_upstream() -> SocketAddr {
    upstream_with(|stream| async move {
        let echo = service_fn(|request: Request<Incoming>| async {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            Ok::<_, Infallible>(Response::new(Full::new(body)))
        });
        let builder = hyper::server::conn::http1::Builder::new();
        let _ = builder.serve_connection(TokioIo::new(stream), echo).await;
    })
    .await
}

async fn post(proxy: &Proxy, body: &Bytes) -> Response<Incoming> {
    let request = Request::post("https://example.org/").body(Full::new(body.clone())).unwrap();
    proxy.http2().await.send_request(request).await.unwrap()
}

/// Starts an upload of `length` bytes, and returns the start of the proxy's first response.
async fn start_upload(proxy: &Proxy, length: usize) -> (DuplexStream, String) {
    let (mut client, _) = proxy.connect(Protocol::Http1);
    let head = format!("{POST}Expect: 100-continue\r\nContent-Length: {length}\r\n\r\n");
    client.write_all(head.as_bytes()).await.unwrap();
    let mut line = [0; "HTTP/1.1 100 Continue\r\n\r\n".len()];
    client.read_exact(&mut line).await.unwrap();
    (client, String::from_utf8_lossy(&line[9..12]).into_owned())
}

#[test]
fn a_chunked_request_gets_a_length() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let (proxy, _directory) = buffering_proxy(upstream, "", "");
        for (chunks, body) in [("2\r\nhe\r\n3\r\nllo\r\n0\r\nX-A: 1\r\n", "hello"), ("0\r\n", "")] {
            let headers = "Transfer-Encoding: chunked\r\nTrailer: X-A";
            proxy.raw(format!("{POST}{headers}\r\n\r\n{chunks}\r\n")).await;
            let request = seen.last();
            assert!(request.contains(&format!("content-length: {}\r\n", body.len())), "{request}");
            assert!(request.ends_with(&format!("\r\n\r\n{body}")), "{request}");
            assert!(!request.contains("chunked") && !request.contains("trailer"), "{request}");
        }
    });
}

#[test]
fn a_slow_upload_does_not_occupy_an_upstream_with_one_worker() {
    on_worker(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy, _directory) = buffering_proxy(listener.local_addr().unwrap(), "", "");
        let (mut slow, status) = start_upload(&proxy, 4).await;
        assert_eq!(status, "100");
        slow.write_all(b"sl").await.unwrap();
        let (mut fast, _) = start_upload(&proxy, 4).await;
        for (client, rest, body) in [(&mut fast, "fast", "fast"), (&mut slow, "ow", "slow")] {
            client.write_all(rest.as_bytes()).await.unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            let request = read_request(&mut stream).await.unwrap();
            assert!(request.ends_with(body) && !request.contains("expect"), "{request}");
        }
    });
}

#[test]
fn large_bodies_are_unchanged_whatever_the_limits() {
    on_worker(async {
        let upstream = echo_upstream().await;
        let body = content(6_000_000);
        for limits in ["", "buffer-memory = '0B'", "buffer-body-bytes = '300KiB'"] {
            let (proxy, _directory) = buffering_proxy(upstream, "body-bytes = '6MiB'", limits);
            let echoed = post(&proxy, &body).await.into_body().collect().await.unwrap();
            assert!(echoed.to_bytes() == body, "{limits}");
        }
    });
}

#[test]
fn requests_beyond_a_limit_are_refused() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        for (keys, limits) in [
            ("body-bytes = '4B'", ""),
            ("", "buffer-body-bytes = '4B'"),
            ("", "buffer-memory = '0B'\nbuffer-disk = '4B'"),
        ] {
            let (proxy, _directory) = buffering_proxy(upstream, keys, limits);
            assert_eq!(start_upload(&proxy, 4).await.1, "100");
            assert_eq!(start_upload(&proxy, 5).await.1, "413");
            let chunked =
                format!("{POST}Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n");
            assert!(proxy.raw(chunked).await.starts_with("HTTP/1.1 413 "), "{keys}{limits}");
        }
        let (proxy, _directory) = buffering_proxy(upstream, "stall = '1ms'", "");
        let stalled = proxy.raw(format!("{POST}Content-Length: 2\r\n\r\na")).await;
        assert!(stalled.starts_with("HTTP/1.1 408 "), "{stalled}");

        let (proxy, _directory) = buffering_proxy(upstream, "", "buffer-disk = '2MiB'");
        let mut other_body = Spool::new(&proxy.forwarder.request_spools, u64::MAX);
        other_body.push(&content(1_000_000)).unwrap();
        assert_eq!(post(&proxy, &content(1_500_000)).await.status(), 503);

        let (proxy, directory) = buffering_proxy(upstream, "", "");
        drop(directory);
        assert_eq!(post(&proxy, &content(1_000_000)).await.status(), 503);
        assert_eq!(seen.count(), 0);
    });
}

#[test]
fn a_response_starts_at_once_and_frees_the_upstream_before_it_is_read() {
    on_worker(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy, _directory) = buffering_proxy(listener.local_addr().unwrap(), "", "");
        let mut client = proxy.http1().await;
        let response = spawn_local(client.send_request(get("/")));
        let (mut stream, _) = listener.accept().await.unwrap();
        read_request(&mut stream).await.unwrap();
        let rest = content(20_000_000);
        let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 20000001\r\n\r\na";
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut body = response.await.unwrap().unwrap().into_body();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "a");
        stream.write_all(&rest).await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0, "the proxy closes the connection");
        assert!(body.collect().await.unwrap().to_bytes() == rest);
    });
}

#[test]
fn responses_leave_disk_space_to_requests() {
    on_worker(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let limits = "buffer-disk = '4MiB'";
        let (proxy, _directory) = buffering_proxy(listener.local_addr().unwrap(), "", limits);
        let Forwarder { request_spools, response_spools, .. } = &*proxy.forwarder;
        let fits = |storage, length| Spool::new(storage, u64::MAX).push(&content(length)).is_ok();
        assert!(fits(response_spools, 2 << 20) && !fits(response_spools, 3 << 20));

        let mut client = proxy.http1().await;
        let response = spawn_local(client.send_request(get("/")));
        let (mut stream, _) = listener.accept().await.unwrap();
        read_request(&mut stream).await.unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9000000\r\n\r\n").await.unwrap();
        stream.write_all(&content(1_500_000)).await.unwrap();
        let mut body = response.await.unwrap().unwrap().into_body();
        let mut read = async |mut length: usize| {
            while length > 0 {
                length -= body.frame().await.unwrap().unwrap().into_data().unwrap().len();
            }
        };
        read(1_500_000).await;
        stream.write_all(b"a").await.unwrap();
        read(1).await;
        assert!(fits(request_spools, 4 << 20), "a client that has caught up needs no file");
    });
}

#[test]
fn a_response_is_streamed_if_its_file_cannot_be_written() {
    on_worker(async {
        let body = "0123456789".repeat(300_000);
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 3000000\r\n\r\n";
        let (upstream, _) = mock_upstream(format!("{head}{body}")).await;
        let (proxy, directory) = buffering_proxy(upstream, "", "buffer-memory = '0B'");
        drop(directory);
        assert!(text(proxy.http1().await.send_request(get("/")).await.unwrap()).await == body);
    });
}

#[test]
fn the_end_of_a_buffered_response_is_passed_on_in_both_directions() {
    on_worker(async {
        let (sender, mut streams) = mpsc::unbounded_channel();
        let upstream = upstream_with(move |mut stream| {
            let sender = sender.clone();
            async move {
                read_request(&mut stream).await.unwrap();
                let start = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n";
                stream.write_all(start.as_bytes()).await.unwrap();
                sender.send(stream).unwrap();
            }
        });
        let (proxy, _directory) = buffering_proxy(upstream.await, "", "");
        let mut client = proxy.http2().await;
        let mut start = async || {
            let response = client.send_request(get("https://example.org/")).await.unwrap();
            (response.into_body(), streams.recv().await.unwrap())
        };
        let (body, stream) = start().await;
        drop(stream);
        assert!(body.collect().await.is_err(), "a truncated response must not look complete");

        let (body, mut stream) = start().await;
        drop(body);
        assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0, "the upstream is released");

        let (body, mut stream) = start().await;
        stream.write_all(b"0\r\nX-Sum: 1\r\n\r\n").await.unwrap();
        assert_eq!(body.collect().await.unwrap().trailers().unwrap()["x-sum"], "1");
    });
}

#[test]
fn an_upgrade_is_forwarded_before_its_body() {
    on_worker(async {
        let upstream = upstream_with(|mut stream| async move {
            stream.read_u8().await.unwrap();
            stream.write_all(OK.as_bytes()).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
        let (proxy, _directory) = buffering_proxy(upstream.await, "upgrades = ['tcp']", "");
        let (mut client, _) = proxy.connect(Protocol::Http1);
        let request = "POST / HTTP/1.1\r\nHost: example.org\r\nConnection: upgrade\r\n\
                       Upgrade: tcp\r\nContent-Length: 2\r\n\r\na";
        client.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        client.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    });
}

#[test]
fn streams_are_not_buffered() {
    let headers = |name: &'static str, value: &str| {
        HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())])
    };
    let grpc = headers("content-type", "application/grpc+proto");
    assert!(!response::is_allowed(&grpc));
    assert!(!response::is_allowed(&headers("content-type", "Text/Event-Stream; charset=utf-8")));
    assert!(!response::is_allowed(&headers("x-accel-buffering", "no")));
    assert!(response::is_allowed(&headers("x-accel-buffering", "yes")));
    for (url, expected) in [("h2c://127.0.0.1:1", false), ("http://127.0.0.1:1", true)] {
        let upstream = ServerGroup::to(url.parse().unwrap()).unwrap();
        assert_eq!(request::is_allowed(&grpc, &upstream), expected, "{url}");
    }
}

#[test]
fn a_body_that_is_not_forwarded_is_still_checked() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let config = format!("to = 'http://{upstream}'\nforward-body = false\nbody-bytes = '4B'");
        let proxy = Proxy::from_config(&config);
        for (chunk, status) in [("4\r\nbody", 200), ("5\r\nbody!", 413), ("zz\r\nbody", 400)] {
            let head = format!("{POST}Transfer-Encoding: chunked\r\n\r\n");
            let answer = proxy.raw(format!("{head}{chunk}\r\n0\r\n\r\n")).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
            assert!(seen.last().ends_with("\r\n\r\n") && !seen.last().contains("chunked"));
        }
    });
}
