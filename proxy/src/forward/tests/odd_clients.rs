//! Clients that are old or slightly non-conforming. The proxy accepts what other servers accept,
//! and explains its rejections.

use super::*;
use crate::config::UpgradeProtocol;
use crate::forward::http2::hpack;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";

impl Proxy {
    fn has_counted(&self, line: &str) -> bool {
        self.recorder
            .rendered_metrics()
            .lines()
            .any(|counted| counted == format!("hsm_proxy_{line}"))
    }
}

/// How long a test waits to be sure that something does not happen.
const QUIET_PERIOD: Duration = Duration::from_millis(200);

#[test]
fn raw_characters_in_a_target_arrive_in_their_encoded_form() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let proxy = Proxy::to(upstream);
        for (target, expected) in [
            (&b"/db/_view?key=\"abc\""[..], "/db/_view?key=%22abc%22"),
            (b"/<a>`b`?<c>`d`", "/%3Ca%3E%60b%60?%3Cc%3E`d`"),
            (b"/{a}|^\\[\"b\"]?{\"a\":[1|2^3]}", "/{a}|^\\[\"b\"]?{%22a%22:[1|2^3]}"),
            ("/grüße?q=ä".as_bytes(), "/grüße?q=ä"),
            (b"/caf\xe9?q=\xe4", "/caf%E9?q=%E4"),
        ] {
            let request =
                [b"GET ", target, b" HTTP/1.1\r\nHost: example.org\r\nX: \"<>\"\r\n\r\n"].concat();
            let request = [
                &request[..],
                &request,
                b"GET / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n\r\n",
            ]
            .concat();
            let before = seen.count();
            let answers = proxy.raw(request).await;
            assert_eq!(answers.matches("HTTP/1.1 200 OK").count(), 3, "{answers}");
            for request in &seen.all()[before..before + 2] {
                assert!(
                    request.starts_with(&format!("GET {expected} HTTP/1.1\r\n")),
                    "{expected}: {request}"
                );
                assert!(request.contains("x: \"<>\"\r\n"), "{request}");
            }
        }
    });
}

#[test]
fn a_raw_target_may_come_in_pieces() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let request = "GET /a?\"b\"=<c> HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n\r\n";
        for cut in 1..22 {
            let proxy = Proxy::to(upstream);
            let (mut client, _) = proxy.connect(Protocol::Http1);
            let (first, second) = request.split_at(cut);
            client.write_all(first.as_bytes()).await.unwrap();
            for _ in 0..5 {
                tokio::task::yield_now().await;
            }
            client.write_all(second.as_bytes()).await.unwrap();
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with("HTTP/1.1 200 OK"), "{cut}: {answer}");
            assert!(
                seen.last().starts_with("GET /a?%22b%22=%3Cc%3E HTTP/1.1\r\n"),
                "{cut}: {}",
                seen.last()
            );
        }
    });
}

#[test]
fn a_refused_head_is_answered_with_the_reason() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let proxy = Proxy::to(upstream);
        let many = "X: y\r\n".repeat(Limits::default().headers);
        let long = "x".repeat(70_000);
        let good = "GET / HTTP/1.1\r\nHost: example.org\r\n";
        for (request, status, reason) in [
            ("GET /a b HTTP/1.1\r\nHost: example.org\r\n\r\n".to_owned(), "400 Bad Request", "%20"),
            (format!("{good}X : y\r\n\r\n"), "400 Bad Request", "a header name"),
            (format!("{good}X: y\n\r\n"), "400 Bad Request", "a line ends without CR"),
            (
                format!("{good}Content-Length: 1\r\nContent-Length: 1\r\n\r\nx"),
                "400 Bad Request",
                "more than one Content-Length",
            ),
            (
                "GET x HTTP/1.1\r\nHost: example.org\r\n\r\n".to_owned(),
                "400 Bad Request",
                "not a path",
            ),
            (
                "GET /#x HTTP/1.1\r\nHost: example.org\r\n\r\n".to_owned(),
                "400 Bad Request",
                "fragment",
            ),
            (format!("{good}{many}\r\n"), "431 Request Header Fields Too Large", "limits.headers"),
            (
                format!("{good}X: {long}\r\n\r\n"),
                "431 Request Header Fields Too Large",
                "limits.header-bytes",
            ),
            (
                format!("GET /{long} HTTP/1.1\r\nHost: example.org\r\n\r\n"),
                "4",
                "limits.header-bytes",
            ),
        ] {
            for before in ["", "GET /before HTTP/1.1\r\nHost: example.org\r\n\r\n"] {
                seen.0.borrow_mut().clear();
                let answer = proxy.raw(format!("{before}{request}")).await;
                let answer = if before.is_empty() {
                    answer
                } else {
                    assert_eq!(seen.count(), 1);
                    let (first, last) = answer.split_once("hi").unwrap();
                    assert!(first.starts_with("HTTP/1.1 200 OK"), "{answer}");
                    last.to_owned()
                };
                assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
                let (head, body) = answer.split_once("\r\n\r\n").unwrap();
                assert!(body.contains(reason) && body.ends_with('\n'), "{answer}");
                assert!(head.contains(&format!("content-length: {}", body.len())), "{answer}");
                assert!(head.contains("connection: close"), "{answer}");
            }
        }
    });
}

/// With the default `limits.header-bytes`, such a head is too long before its target is.
#[test]
fn a_target_that_is_too_long_for_hyper_is_answered_with_the_reason() {
    on_worker(async {
        let (upstream, _) = mock_upstream(OK).await;
        let limits = Limits { header_bytes: 128 * 1024, ..Limits::default() };
        let proxy = Proxy::limited(upstream, &Timeouts::default(), &limits);
        let path = "x".repeat(65_534);
        let answer = proxy.raw(format!("GET /{path} HTTP/1.1\r\nHost: example.org\r\n\r\n")).await;
        assert!(answer.starts_with("HTTP/1.1 414 "), "{answer}");
        assert!(answer.ends_with("longer than 65,534 bytes\n"), "{answer}");
    });
}

#[test]
fn a_broken_chunk_is_answered_with_the_reason() {
    on_worker(async {
        let (upstream, _) = mock_upstream(OK).await;
        let request = "POST / HTTP/1.1\r\nHost: example.org\r\nTransfer-Encoding: chunked\r\n\r\n\
                       0x5\r\nhello\r\n0\r\n\r\n";
        let proxy = Proxy::to(upstream);
        let answer = proxy.raw(request).await;
        assert!(
            answer.ends_with("400 Bad Request: a chunk's size is not hexadecimal digits\n"),
            "{answer}"
        );
        assert!(proxy.has_counted("refused_requests_total{status=\"400\"} 1"));
    });
}

#[test]
fn an_empty_upstream_error_is_forwarded_unchanged() {
    on_worker(async {
        let (upstream, _) =
            mock_upstream("HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await;
        let proxy = Proxy::to(upstream);
        let request = "GET / HTTP/1.1\r\nHost: example.org\r\n";
        let answers = proxy.raw(format!("{request}\r\n{request}Connection: close\r\n\r\n")).await;
        assert_eq!(answers.matches("HTTP/1.1 400 Bad Request\r\n").count(), 2, "{answers}");
        assert!(answers.ends_with("\r\n\r\n"), "{answers}");
    });
}

#[test]
fn options_requests_honour_max_forwards() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let proxy = Proxy::to(upstream);
        let send_options = async |max_forwards: &str| {
            let head = "OPTIONS / HTTP/1.1\r\nHost: example.org\r\nConnection: close";
            proxy.raw(format!("{head}\r\nMax-Forwards: {max_forwards}\r\n\r\n")).await
        };
        assert!(send_options("2").await.starts_with("HTTP/1.1 200 "));
        assert!(seen.last().contains("max-forwards: 1\r\n"), "{}", seen.last());
        let answer = send_options("0").await;
        assert!(
            answer.starts_with("HTTP/1.1 204 ") && answer.contains("allow: GET, HEAD, "),
            "{answer}"
        );
        assert_eq!(seen.count(), 1);
        assert!(send_options("many").await.starts_with("HTTP/1.1 200 "));
        assert!(seen.last().contains("max-forwards: many\r\n"), "{}", seen.last());
    });
}

/// A request like that of `docker exec`.
const EXEC: &str = "POST /exec/7/start HTTP/1.1\r\nHost: example.org\r\nConnection: Upgrade\r\n\
                    Upgrade: tcp\r\n\
                    Content-Type: application/json\r\nContent-Length: 15\r\n\r\n{\"Detach\":true}";

#[test]
fn a_listed_upgrade_may_have_a_body() {
    on_worker(async {
        let seen = Seen::default();
        let recorded = seen.clone();
        let upstream = upstream_with(move |mut stream| {
            let recorded = recorded.clone();
            async move {
                let request = read_request(&mut stream).await.unwrap();
                recorded.0.borrow_mut().push(request);
                let answer = "HTTP/1.1 101 UPGRADED\r\nContent-Type: \
                              application/vnd.docker.raw-stream\r\n\
                              Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
                stream.write_all(answer.as_bytes()).await.unwrap();
                let (mut read, mut write) = stream.split();
                let _ = tokio::io::copy(&mut read, &mut write).await;
            }
        })
        .await;
        let protocol: UpgradeProtocol = "TCP".parse().unwrap();
        let proxy = Proxy::with_site(upstream, |site| site.http.upgrades = vec![protocol]);
        let (mut client, task) = proxy.connect(Protocol::Http1);
        client.write_all(EXEC.as_bytes()).await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(client.read_u8().await.unwrap());
        }
        let head = String::from_utf8(head).unwrap();
        assert!(head.starts_with("HTTP/1.1 101 ") && head.contains("upgrade: tcp\r\n"), "{head}");
        assert!(head.contains("content-type: application/vnd.docker.raw-stream\r\n"), "{head}");
        client.write_all(b"ls\n").await.unwrap();
        let mut echoed = [0; 3];
        client.read_exact(&mut echoed).await.unwrap();
        assert_eq!(&echoed, b"ls\n");
        client.shutdown().await.unwrap();
        task.await.unwrap();
        let request = seen.last();
        assert!(
            request.contains("upgrade: tcp\r\n") && request.contains("connection: upgrade\r\n"),
            "{request}"
        );
        assert!(request.ends_with("{\"Detach\":true}"), "{request}");
    });
}

#[test]
fn an_unlisted_upgrade_with_a_body_is_refused() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let protocol: UpgradeProtocol = "SPDY/3.1".parse().unwrap();
        let answer =
            Proxy::with_site(upstream, |site| site.http.upgrades = vec![protocol]).raw(EXEC).await;
        assert!(answer.ends_with("400 Bad Request: an upgrade with a body\n"), "{answer}");
        assert_eq!(seen.count(), 0);
    });
}

/// An HTTP/2 client that writes its frames itself.
struct RawH2Client(DuplexStream);

/// Frame types and flags.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

impl RawH2Client {
    async fn connect(proxy: &Proxy) -> Self {
        let (mut client, _) = proxy.connect(Protocol::Http2);
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        let mut frames = Self(client);
        frames.send(SETTINGS, 0, 0, &[]).await;
        frames
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u8, payload: &[u8]) {
        let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
        let frame = [&[0][..], &length, &[kind, flags, 0, 0, 0, stream], payload].concat();
        self.0.write_all(&frame).await.unwrap();
    }

    /// Returns the type, flags and payload of the stream's next frame.
    async fn next(&mut self) -> (u8, u8, Vec<u8>) {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).await.unwrap();
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut payload = vec![0; length as usize];
            self.0.read_exact(&mut payload).await.unwrap();
            if head[5..] != [0; 4] {
                return (head[3], head[4], payload);
            }
        }
    }
}

/// The headers of a request. `method` is an index of the static table. With `is_indexed`, the
/// client adds the path to its dynamic table.
fn header_block(method: u8, path: &[u8], is_indexed: bool) -> Vec<u8> {
    let mut header_block = vec![0x80 | method, 0x87, if is_indexed { 0x44 } else { 0x04 }];
    hpack::write_string(path, &mut header_block);
    header_block.extend(b"\x01\x0bexample.org");
    header_block
}

const GET: u8 = 2;
const POST: u8 = 3;

#[test]
fn raw_http2_paths_work_as_literals_and_from_the_dynamic_table() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let mut client = RawH2Client::connect(&Proxy::to(upstream)).await;
        let path = b"/db/_view?key=\"abc\"";
        // The client adds the path of the second request to its dynamic table, and the third
        // request refers to it.
        let by_index = [&[0x82, 0x87, 0x80 | 62][..], b"\x01\x0bexample.org"].concat();
        for (stream, header_block) in
            [(1, header_block(GET, path, false)), (3, header_block(GET, path, true)), (5, by_index)]
        {
            client.send(HEADERS, END_HEADERS | END_STREAM, stream, &header_block).await;
            let (kind, _, answer) = client.next().await;
            assert_eq!((kind, answer[0]), (HEADERS, 0x88), "200 on {stream}");
            assert_eq!(client.next().await, (DATA, END_STREAM, b"hi".to_vec()));
            let request = seen.last();
            assert!(request.starts_with("GET /db/_view?key=%22abc%22 HTTP/1.1\r\n"), "{request}");
        }
    });
}

#[test]
fn a_client_that_expects_100_gets_it_over_http2() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let mut client = RawH2Client::connect(&Proxy::to(upstream)).await;
        let mut head = header_block(POST, b"/", false);
        head.extend(b"\x0f\x14\x0c100-continue");
        client.send(HEADERS, END_HEADERS, 1, &head).await;
        // `:status: 100`, compressed.
        assert_eq!(client.next().await, (HEADERS, END_HEADERS, b"\x48\x82\x08\x01".to_vec()));
        client.send(DATA, END_STREAM, 1, b"hello").await;
        let (kind, _, answer) = client.next().await;
        assert_eq!((kind, answer[0]), (HEADERS, 0x88));
        assert!(seen.last().contains("hello"), "{}", seen.last());
    });
}

#[test]
fn an_early_answer_over_http2_is_not_followed_by_a_reset_at_once() {
    on_worker(async {
        // This server responds after the request's head, and closes.
        let upstream = upstream_with(|mut stream| async move {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let answer =
                "HTTP/1.1 413 Content Too Large\r\nConnection: close\r\nContent-Length: 1\r\n\r\nx";
            stream.write_all(answer.as_bytes()).await.unwrap();
        })
        .await;
        let refused_by_upstream = Proxy::to(upstream);
        let refused_by_proxy = Proxy::with_site(upstream, |site| site.body_bytes = 3);
        for (proxy, length) in
            [(refused_by_upstream, None), (refused_by_proxy, Some(b"\x0f\x0d\x019"))]
        {
            let mut client = RawH2Client::connect(&proxy).await;
            let mut head = header_block(POST, b"/", false);
            head.extend(length.into_iter().flatten());
            client.send(HEADERS, END_HEADERS, 1, &head).await;
            client.send(DATA, 0, 1, b"hello").await;
            while client.next().await.1 & END_STREAM == 0 {}
            assert!(
                tokio::time::timeout(QUIET_PERIOD, client.next()).await.is_err(),
                "the stream was reset too early"
            );
            // The rest of the body is accepted, too.
            client.send(DATA, 0, 1, b"more").await;
            tokio::time::pause();
            let (kind, _, reason) = client.next().await;
            tokio::time::resume();
            assert_eq!(
                (kind, reason),
                (RST_STREAM, vec![0; 4]),
                "the stream is finally reset with NO_ERROR"
            );
        }
    });
}

#[test]
fn a_client_that_stops_sending_gets_the_whole_error_response() {
    on_worker(async {
        let upstream = upstream_with(|mut stream| async move {
            stream.read_exact(&mut [0; 16]).await.unwrap();
            stream.write_all(b"HTTP/1.1 413 Too Large\r\nContent-Length: 4\r\n\r\n").await.unwrap();
            // If the head came alone, the client would have time to read it.
            tokio::time::sleep(Duration::from_millis(10)).await;
            stream.write_all(b"much").await.unwrap();
        })
        .await;
        let mut client = RawH2Client::connect(&Proxy::to(upstream)).await;
        let mut head = header_block(POST, b"/", false);
        head.extend(b"\x0f\x0d\x019");
        client.send(HEADERS, END_HEADERS, 1, &head).await;
        client.send(DATA, 0, 1, b"hello").await;
        assert_eq!(client.next().await.0, HEADERS);
        // curl also does this, although it has announced a longer body.
        client.send(DATA, END_STREAM, 1, b"").await;
        assert_eq!(client.next().await, (DATA, END_STREAM, b"much".to_vec()));
    });
}

#[test]
fn an_error_response_truncated_before_its_body_does_not_look_complete() {
    on_worker(async {
        let upstream = upstream_with(|mut stream| async move {
            stream.read_exact(&mut [0; 16]).await.unwrap();
            stream
                .write_all(b"HTTP/1.1 413 Too Large\r\nTransfer-Encoding: chunked\r\n\r\n")
                .await
                .unwrap();
            stream.shutdown().await.unwrap();
        })
        .await;
        let mut client = RawH2Client::connect(&Proxy::to(upstream)).await;
        client.send(HEADERS, END_HEADERS, 1, &header_block(POST, b"/", false)).await;
        client.send(DATA, 0, 1, b"hello").await;
        // The reset may arrive before the head was sent.
        loop {
            match client.next().await {
                (RST_STREAM, ..) => break,
                (kind, flags, _) => assert_eq!((kind, flags & END_STREAM), (HEADERS, 0)),
            }
        }
    });
}

#[test]
fn requests_rejected_by_h2_are_counted() {
    on_worker(async {
        let (upstream, _) = mock_upstream(OK).await;
        let proxy = Proxy::to(upstream);
        let mut client = RawH2Client::connect(&proxy).await;
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, &header_block(GET, b"/a b", false)).await;
        assert_eq!(client.next().await.0, RST_STREAM);
        assert!(proxy.has_counted("refused_requests_total{status=\"reset\"} 1"));
        assert!(proxy.has_counted("requests_total{site=\"\",status=\"4xx\"} 1"));
        // More headers than are allowed, each of them short.
        let many = [header_block(GET, b"/", false), b"\x00\x01x\x01y".repeat(3000)].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM, 3, &many).await;
        assert_eq!(client.next().await.0, HEADERS, "431");
        assert!(proxy.has_counted("refused_requests_total{status=\"431\"} 1"));
        assert!(proxy.has_counted("requests_total{site=\"\",status=\"4xx\"} 2"));
        // A single header that exceeds the limit for all headers.
        let mut long = [header_block(GET, b"/", false), b"\x00\x01x".to_vec()].concat();
        hpack::write_string(&[b'y'; 70_000], &mut long);
        let (first, rest) = long.split_at(16_384);
        client.send(HEADERS, END_STREAM, 5, first).await;
        let mut pieces = rest.chunks(16_384).peekable();
        while let Some(piece) = pieces.next() {
            let flags = if pieces.peek().is_none() { END_HEADERS } else { 0 };
            client.send(CONTINUATION, flags, 5, piece).await;
        }
        assert_eq!(client.next().await.0, HEADERS, "431");
        assert!(proxy.has_counted("refused_requests_total{status=\"431\"} 2"));
    });
}
