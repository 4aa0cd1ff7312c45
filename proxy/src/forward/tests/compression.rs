//! Compressed responses, decoded by the same crates that encoded them.

use std::io::Read;

use super::*;
use crate::config::Coding;
use crate::http::compression::Compression;

fn enable_compression(site: &mut Site) {
    site.http.compression =
        Compression { codings: vec![Coding::Brotli, Coding::Gzip, Coding::Zstd], min_size: 10 };
}

fn decoded(coding: &str, bytes: &[u8]) -> String {
    let mut text = String::new();
    match coding {
        "gzip" => flate2::read::MultiGzDecoder::new(bytes).read_to_string(&mut text).unwrap(),
        "zstd" => {
            let mut decoder = zstd::stream::read::Decoder::new(bytes).unwrap();
            // RFC 9659 allows clients 8 MiB. The proxy needs only this much.
            decoder.window_log_max(17).unwrap();
            decoder.read_to_string(&mut text).unwrap()
        }
        _ => brotli::Decompressor::new(bytes, 4096).read_to_string(&mut text).unwrap(),
    };
    text
}

fn request_accepting(coding: &str) -> http::Request<Full<Bytes>> {
    let request = http::Request::get("https://example.org/").header("host", "example.org");
    request.header("accept-encoding", coding).body(Full::default()).unwrap()
}

#[test]
fn every_coding_round_trips_over_http1_and_http2() {
    on_worker(async {
        let text: String = (0..20_000).map(|number| format!("line {number}\n")).collect();
        let response = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nETag: \"x\"\r\nContent-Length: {}\r\n\
             \r\n{text}",
            text.len()
        );
        let (upstream, _) = mock_upstream(response).await;
        let proxy = Proxy::with_site(upstream, enable_compression);
        let mut http1 = proxy.http1().await;
        let mut http2 = proxy.http2::<Full<Bytes>>().await;
        for coding in ["gzip", "br", "zstd"] {
            for version in 1..=2 {
                let answer = match version {
                    1 => http1.send_request(request_accepting(coding)).await.unwrap(),
                    _ => http2.send_request(request_accepting(coding)).await.unwrap(),
                };
                assert_eq!(answer.headers()["content-encoding"], coding);
                assert_eq!(answer.headers()["etag"], "W/\"x;z\"");
                assert_eq!(answer.headers()["vary"], "accept-encoding");
                assert!(!answer.headers().contains_key("content-length"));
                let bytes = answer.into_body().collect().await.unwrap().to_bytes();
                assert!(bytes.len() < text.len() / 3, "{coding}: {}", bytes.len());
                assert!(decoded(coding, &bytes) == text, "{coding} over HTTP/{version}");
            }
        }
        let answer = http1.send_request(request_accepting("identity")).await.unwrap();
        assert_eq!(answer.headers()["content-length"], text.len().to_string());
        assert_eq!(answer.into_body().collect().await.unwrap().to_bytes().len(), text.len());
    });
}

#[test]
fn events_are_flushed_immediately_and_trailers_follow() {
    on_worker(async {
        let (go, mut wait) = tokio::sync::mpsc::channel::<()>(1);
        let (ready, finished) = tokio::sync::oneshot::channel();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = listener.local_addr().unwrap();
        spawn_local(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            read_request(&mut stream).await.unwrap();
            let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\
                        Transfer-Encoding: chunked\r\n\
                        Trailer: x-sum\r\n\r\n8\r\ndata: 1\n\r\n";
            stream.write_all(head.as_bytes()).await.unwrap();
            wait.recv().await.unwrap();
            stream.write_all(b"8\r\ndata: 2\n\r\n0\r\nX-Sum: 9\r\n\r\n").await.unwrap();
            let _ = ready.send(());
        });
        let mut client =
            Proxy::with_site(upstream, enable_compression).http2::<Full<Bytes>>().await;
        let mut body = client.send_request(request_accepting("gzip")).await.unwrap().into_body();
        let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
        let mut text = [0; 8];
        flate2::read::GzDecoder::new(&first[..]).read_exact(&mut text).unwrap();
        assert_eq!(&text, b"data: 1\n", "the event arrives while the upstream is idle");

        go.send(()).await.unwrap();
        finished.await.unwrap();
        let rest = body.collect().await.unwrap();
        assert_eq!(rest.trailers().unwrap()["x-sum"], "9");
        let whole = [&first[..], &rest.to_bytes()[..]].concat();
        assert_eq!(decoded("gzip", &whole), "data: 1\ndata: 2\n");
    });
}

#[test]
fn a_truncated_compressed_response_does_not_look_complete() {
    on_worker(async {
        let upstream = upstream_with(|mut stream| async move {
            read_request(&mut stream).await.unwrap();
            let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 1000\r\n\r\n\
                        only this";
            stream.write_all(head.as_bytes()).await.unwrap();
        })
        .await;
        let mut client = Proxy::with_site(upstream, enable_compression).http1().await;
        let answer = client.send_request(request_accepting("gzip")).await.unwrap();
        assert_eq!(answer.headers()["content-encoding"], "gzip");
        assert!(answer.into_body().collect().await.is_err());
    });
}

#[test]
fn head_gets_compression_headers_and_uncompressed_responses_keep_their_length() {
    on_worker(async {
        let (upstream, _) = mock_upstream(
            "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 500\r\n\r\n",
        )
        .await;
        let mut client = Proxy::with_site(upstream, enable_compression).http1().await;
        let mut request = request_accepting("br");
        *request.method_mut() = http::Method::HEAD;
        let answer = client.send_request(request).await.unwrap();
        assert_eq!(answer.headers()["content-encoding"], "br");
        assert!(!answer.headers().contains_key("content-length"));

        let (upstream, _) = mock_upstream(
            "HTTP/1.1 200 OK\r\nContent-Type: image/png\r\nContent-Length: 20\r\n\r\n\
             01234567890123456789",
        )
        .await;
        let mut client = Proxy::with_site(upstream, enable_compression).http1().await;
        let answer = client.send_request(request_accepting("gzip")).await.unwrap();
        assert_eq!(answer.headers()["content-length"], "20");
        assert!(
            !answer.headers().contains_key("content-encoding")
                && !answer.headers().contains_key("vary")
        );
    });
}

#[test]
fn responses_that_wait_for_a_slow_client_do_not_end_compression() {
    on_worker(async {
        let text: String = (0..9000).map(|number| format!("{}\n", number * number)).collect();
        let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length";
        let (upstream, _) = mock_upstream(format!("{head}: {}\r\n\r\n{text}", text.len())).await;
        let proxy = Proxy::with_site(upstream, |site| {
            site.http.compression = Compression { codings: vec![Coding::Zstd], min_size: 10 };
        });
        let (mut sender, connection) = http2::Builder::new(Executor)
            .initial_stream_window_size(1)
            .handshake(TokioIo::new(proxy.connect(Protocol::Http2).0))
            .await
            .unwrap();
        spawn_local(connection);
        let mut unread = Vec::new();
        for _ in 0..62 {
            let response = sender.send_request(request_accepting("zstd")).await.unwrap();
            assert_eq!(response.headers()["content-encoding"], "zstd");
            unread.push(response);
        }
    });
}
