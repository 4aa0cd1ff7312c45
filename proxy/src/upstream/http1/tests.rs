//! Compares direct exchanges with those of hyper's client, and tests switching between the two.

mod uploads;

use std::time::Duration;

use http::{HeaderMap, Version};
use http_body_util::BodyExt;
use hyper::ext::ReasonPhrase;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::sleep;

use super::*;
use crate::upstream::{BUFFER_SIZE, MAX_HEADERS};

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Runs a test with a paused clock, so that a sleep ends when all other tasks are waiting.
fn run<T>(test: impl Future<Output = T>) -> T {
    let _other_request = WAITING.with(Rc::clone);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    LocalSet::new().block_on(&runtime.enable_all().start_paused(true).build().unwrap(), test)
}

/// Like [`run`], on a worker whose batch is full.
fn run_unbatched<T>(test: impl Future<Output = T>) -> T {
    let _waiting: [_; MAX_BATCH] = std::array::from_fn(|_| BATCH.with(Rc::clone));
    run(test)
}

async fn settle() {
    for _ in 0..2 {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Returns a connection and the server's end of it. With `uses_hyper`, no exchange is direct.
fn connect(uses_hyper: bool) -> (Http1, UnixStream) {
    let (client, server) = UnixStream::pair().unwrap();
    let mut builder = Builder::new();
    builder.max_headers(MAX_HEADERS).max_buf_size(BUFFER_SIZE);
    let (connection, task) = Http1::new(Stream::Unix(client), Rc::new(builder), uses_hyper);
    spawn_local(task);
    (connection, server)
}

fn request(method: &str, target: &str) -> Box<Request<RequestBody>> {
    let request = Request::builder().method(method).uri(target).header("host", "example.org");
    Box::new(request.header("a", "1").header("a", "").body(RequestBody::empty()).unwrap())
}

/// Reads a request head, and answers it with `response` in pieces of this length.
fn serve(mut server: UnixStream, response: Vec<u8>, piece: usize) -> JoinHandle<Served> {
    spawn_local(async move {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(server.read_u8().await.unwrap());
        }
        for piece in response.chunks(piece) {
            // The client closes the connection after an error.
            let _ = server.write_all(piece).await;
            settle().await;
        }
        (String::from_utf8(head).unwrap(), server)
    })
}

/// The request head, and the server's end of the connection.
type Served = (String, UnixStream);

/// The observable result of an exchange.
#[derive(Debug, PartialEq, Default)]
struct Outcome {
    request: String,
    head: Option<(StatusCode, Version, HeaderMap)>,
    reason: Option<ReasonPhrase>,
    length: Option<u64>,
    /// The data and the trailers. `None` if the body failed.
    body: Option<(Vec<u8>, Option<HeaderMap>)>,
    is_reusable: bool,
}

async fn outcome(
    uses_hyper: bool,
    method: &str,
    target: &str,
    bytes: &[u8],
    piece: usize,
) -> Outcome {
    let (mut connection, server) = connect(uses_hyper);
    let server = serve(server, bytes.to_vec(), piece);
    let request = request(method, target);
    let client = spawn_local(async move {
        let mut outcome = Outcome::default();
        if let Ok(response) = connection.send(request, None, &drop).await {
            let (mut head, body) = response.into_parts();
            outcome.length = hyper::body::Body::size_hint(&body).exact();
            outcome.reason = head.extensions.remove();
            // Only hyper keeps a redundant `Connection: keep-alive`.
            let has_redundant = uses_hyper && head.version == Version::HTTP_11;
            let headers =
                head.headers.iter().filter(|(_, value)| !has_redundant || *value != "keep-alive");
            let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
            outcome.head = Some((head.status, head.version, headers));
            outcome.body = body.collect().await.ok().map(|body| {
                let trailers = body.trailers().cloned();
                (body.to_bytes().into(), trailers)
            });
        }
        (outcome, connection)
    });
    let (request, server) = server.await.unwrap();
    settle().await;
    // An incomplete response ends when the server closes.
    let _open = client.is_finished().then_some(server);
    let (outcome, connection) = client.await.unwrap();
    let is_reusable = outcome.body.is_some() && connection.is_ready() && !connection.is_closed();
    Outcome { request, is_reusable, ..outcome }
}

fn responses() -> impl Strategy<Value = Vec<u8>> {
    let interim = select(&["", "", "", "HTTP/1.1 103 Early\r\nLink: a\r\n\r\n", "\r\n"][..]);
    let status = prop_oneof![
        6 => Just("HTTP/1.1 200 OK"),
        3 => select(&[
            "HTTP/1.0 200 OK", "HTTP/1.1 204 No Content", "HTTP/1.1 304 Same", "HTTP/1.1 404",
            "HTTP/1.1 999 \u{e9}", "HTTP/1.1 099 Low", "HTTP/1.1 101 Switching", "HTTP/2 200",
            "SSH",
        ][..]),
    ];
    let header = select(
        &[
            "Transfer-Encoding: chunked",
            "Transfer-Encoding: chunked",
            "Content-Length: 5",
            "Content-Length: 5",
            "Content-Length: 0",
            "Content-Length: 5, 5",
            "Content-Length: 5,6",
            "Content-Length: +5",
            "Content-Length:",
            "Content-Length: 99999999999999999999",
            "Transfer-Encoding: gzip, Chunked",
            "Transfer-Encoding: chunked, gzip",
            "Transfer-Encoding: identity",
            "Connection: close",
            "Connection: keep-alive",
            "Connection: a, Keep-Alive",
            "Server: a",
            "server: b",
            "Pragma: a",
            "Set-Cookie: a",
            "set-cookie:  b ",
            "X: \u{e9}",
            "X : a",
            " folded",
        ][..],
    );
    let chunk = prop_oneof![
        6 => select(&[
            "5\r\nhello\r\n", "00000000000000000000A\r\n0123456789\r\n", "1 ;a=b\r\nx\r\n",
            "2\t\r\n\r\n\r\n",
        ][..]),
        1 => select(&[
            "1\nx\r\n", "1\r\nx\n", "1\r\nxy\r\n", "\r\n", "+1\r\nx\r\n", "0x1\r\nx\r\n",
            "1 1\r\nx\r\n", "1;a\nb\r\nx\r\n", "1;a\rb\r\nx\r\n", "10000000000000001\r\nx\r\n",
        ][..]),
    ];
    let end = select(
        &[
            "0\r\n\r\n",
            "0\r\n\r\n",
            "0;a\r\nA: b\r\nC: d\r\n\r\n",
            "0\r\nA\r\n\r\n",
            "0\r\n",
            "0\r\n\n",
            "0\r\n\r\nextra",
            "",
        ][..],
    );
    let chunked =
        (prop::collection::vec(chunk, 0..3), end).prop_map(|(chunks, end)| chunks.concat() + end);
    let plain = select(&["", "hell", "hello", "hello", "hello!"][..]).prop_map(String::from);
    let headers = prop::collection::vec(header, 0..3);
    let line_end = prop_oneof![5 => Just("\r\n"), 1 => Just("\n")];
    (interim, status, headers, line_end, prop_oneof![chunked, plain]).prop_map(
        |(interim, status, headers, line_end, body)| {
            let head = [&[status], &headers[..], &["", ""]].concat().join(line_end);
            format!("{interim}{head}{body}").into_bytes()
        },
    )
}

#[test]
fn direct_exchanges_agree_with_hyper() {
    let config = Config { cases: 1500, failure_persistence: None, ..Config::default() };
    let methods = select(&["GET", "GET", "DELETE", "HEAD"][..]);
    let targets = select(&["/", "/a%20b?c=d", "/?", "*"][..]);
    let cases = (methods, targets, responses(), select(&[1, 7, 1000, 1000][..]));
    let reused = std::cell::Cell::new(0);
    let compare = |(method, target, response, piece): (&str, &str, Vec<u8>, usize)| {
        let [direct, hyper] = [false, true]
            .map(|uses_hyper| run(outcome(uses_hyper, method, target, &response, piece)));
        reused.update(|count| count + usize::from(direct.is_reusable));
        prop_assert_eq!(&direct, &run_unbatched(outcome(false, method, target, &response, piece)));
        prop_assert_eq!(direct, hyper, "{:?}", String::from_utf8_lossy(&response));
        Ok(())
    };
    TestRunner::new(config).run(&cases, compare).unwrap();
    assert!(reused.get() > 50, "too few responses are valid: {reused:?}");
}

#[test]
fn trailers_with_a_bare_line_feed_are_refused() {
    let response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\na: b\nc: d\r\n\r\n";
    for uses_hyper in [false, true] {
        assert_eq!(run(outcome(uses_hyper, "GET", "/", response, 1000)).body, None);
    }
}

#[test]
fn oversized_metadata_is_refused() {
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    let fill = |length| "a".repeat(length);
    let headers = |count| format!("HTTP/1.1 204 OK\r\n{}\r\n", "a: b\r\n".repeat(count));
    for (response, is_valid) in [
        (headers(MAX_HEADERS), true),
        ("HTTP/1.1 102 Wait\r\n\r\n".repeat(1000) + &headers(0), true),
        ("HTTP/1.1 102 Wait\r\n\r\n".repeat(1001) + &headers(0), false),
        (headers(MAX_HEADERS + 1), false),
        (format!("HTTP/1.1 204 OK\r\na: {}\r\n\r\n", fill(BUFFER_SIZE - 100)), true),
        (format!("HTTP/1.1 204 OK\r\na: {}\r\n\r\n", fill(BUFFER_SIZE)), false),
        (format!("{chunked}0;{}\r\n\r\n", fill(16_000)), true),
        (format!("{chunked}0;{}\r\n\r\n", fill(17_000)), false),
        (format!("{chunked}0\r\na: {}\r\n\r\n", fill(16_000)), true),
        (format!("{chunked}0\r\na: {}\r\n\r\n", fill(17_000)), false),
    ] {
        let outcome = run(outcome(false, "GET", "/", response.as_bytes(), 5000));
        assert_eq!(outcome.body.is_some(), is_valid, "{}", response.len());
    }
}

#[test]
fn a_connection_switches_between_hyper_and_direct_exchanges() {
    run(async {
        let (mut connection, mut server) = connect(false);
        for uses_hyper in [false, true, true, false, false, true, false] {
            connection.keeps_header_case = uses_hyper;
            let served = serve(server, OK.to_vec(), 1000);
            let body =
                connection.send(request("GET", "/"), None, &drop).await.ok().unwrap().into_body();
            assert_eq!(body.headers_share_buffer(), uses_hyper);
            assert_eq!(body.collect().await.unwrap().to_bytes(), "ok");
            server = served.await.unwrap().1;
            assert!(connection.is_ready());
        }
    });
}

#[test]
fn an_unread_last_response_does_not_reset_the_connection() {
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_all(OK).await.unwrap();
        let (mut connection, task) =
            Http1::new(Stream::Tcp(client), Rc::new(Builder::new()), false);
        spawn_local(task);
        let mut request = request("GET", "/");
        request.headers_mut().insert("connection", "close".try_into().unwrap());
        drop(connection.send(request, None, &drop).await.ok().unwrap());
        drop(connection);
        server.read_to_end(&mut Vec::new()).await.unwrap();
    });
}

#[test]
fn a_post_is_not_written_after_a_close_that_the_runtime_has_not_seen() {
    for uses_hyper in [false, true] {
        run(async {
            let (mut connection, server) = connect(uses_hyper);
            let served = serve(server, OK.to_vec(), 1000);
            connection
                .send(request("GET", "/"), None, &drop)
                .await
                .ok()
                .unwrap()
                .collect()
                .await
                .unwrap();
            let server = served.await.unwrap().1;
            // Unlike a close, this lets the write succeed, as over TCP.
            socket2::SockRef::from(&server).shutdown(std::net::Shutdown::Write).unwrap();
            assert!(
                connection
                    .send(request("POST", "/"), None, &drop)
                    .await
                    .err()
                    .unwrap()
                    .unsent
                    .is_some()
            );
        });
    }
}

#[test]
fn unrequested_bytes_close_an_idle_connection() {
    run(async {
        let (mut connection, server) = connect(false);
        let served = serve(server, OK.to_vec(), 1000);
        connection
            .send(request("GET", "/"), None, &drop)
            .await
            .ok()
            .unwrap()
            .collect()
            .await
            .unwrap();
        let mut server = served.await.unwrap().1;
        server.write_all(OK).await.unwrap();
        assert_eq!(server.read(&mut [0]).await.unwrap_or(0), 0, "the proxy closes");
        assert!(connection.is_closed());
        assert!(
            connection
                .send(request("POST", "/"), None, &drop)
                .await
                .err()
                .unwrap()
                .unsent
                .is_some()
        );
    });
}

/// A worker that saw only some of its I/O events would take these bytes for responses.
#[test]
fn unrequested_bytes_answer_no_request_of_a_burst() {
    keycore_files::raise_open_files(u64::MAX);
    LocalSet::new().block_on(&crate::runtime::new("test").unwrap(), async {
        let mut idle = Vec::new();
        for _ in 0..1500 {
            let (mut connection, server) = connect(false);
            let served = serve(server, OK.to_vec(), 1000);
            connection
                .send(request("GET", "/"), None, &drop)
                .await
                .ok()
                .unwrap()
                .collect()
                .await
                .unwrap();
            idle.push((connection, served.await.unwrap().1));
        }
        for (_, server) in &idle {
            server.try_write(OK).unwrap();
        }
        tokio::task::yield_now().await;
        for (connection, _) in idle.iter_mut().rev() {
            assert!(
                connection
                    .send(request("GET", "/"), None, &drop)
                    .await
                    .err()
                    .unwrap()
                    .unsent
                    .is_some()
            );
        }
    });
}
