//! Web servers that are old, slow or slightly non-conforming.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::HeaderMap;
use hyper::body::Frame;
use hyper::server::conn::http2 as server;
use hyper::service::service_fn;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::config::Config;
use crate::http::body::RequestBody;
use crate::upstream::Executor;
use crate::upstream::Outgoing;

fn group(server: &str, config_lines: &str) -> Arc<ServerGroup> {
    let text = format!("[[upstream]]\nname = \"a\"\nservers = [{server:?}]\n{config_lines}");
    let settings = Config::parse(&text).unwrap().upstreams.remove(0);
    ServerGroup::from_settings(&settings, None).unwrap()
}

fn request_with_close(method: &str) -> String {
    format!("{method} / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n\r\n")
}

/// A server that answers the first request of each connection with these bytes, and then closes the
/// connection.
async fn one_shot_upstream(answer: &'static [u8]) -> SocketAddr {
    upstream_with(move |mut stream| async move {
        read_request(&mut stream).await;
        let _ = stream.write_all(answer).await;
    })
    .await
}

#[test]
fn a_malformed_response_head_is_refused_with_the_reason() {
    on_worker(async {
        let many: &'static str =
            format!("HTTP/1.1 200 OK\r\n{}\r\n", "a: b\r\n".repeat(257)).leak();
        let long: &'static str =
            format!("HTTP/1.1 200 OK\r\na: {}\r\n\r\n", "b".repeat(512 * 1024)).leak();
        for (answer, reason) in [
            (&b"HTTP/1.1 200 OK\r\na: b\r\n c\r\n\r\n"[..], "folded"),
            (b"HTTP/1.1 200 OK\r\na: b\x01\r\n\r\n", "control byte"),
            (b"HTTP/1.1 200 OK\r\na\r\n\r\n", "without a colon"),
            (b"SSH-2.0-OpenSSH\r\n", "does not begin with HTTP/1"),
            (many.as_bytes(), "256 headers or 128 KiB"),
            (long.as_bytes(), "256 headers or 128 KiB"),
        ] {
            let server = one_shot_upstream(answer).await;
            let proxy = Proxy::to(server);
            let client = Rc::new(connection_from("192.0.2.7:4711", Protocol::Http1));
            let group = group(&format!("http://{server}"), "");
            let request =
                http::Request::get("/").header("host", "example.org").body(RequestBody::empty());
            let outgoing = Outgoing {
                request: Box::new(request.unwrap()),
                forwarded: None,
                progress: None,
                continue_gate: None,
                timeout: None,
            };
            let sent =
                proxy.forwarder.upstreams.send(&group, &client, outgoing, None, &|_, _| {}).await;
            let failure = sent
                .err()
                .unwrap_or_else(|| panic!("{reason}: the response was accepted"))
                .to_string();
            assert!(failure.contains(reason), "{reason}: {failure}");
            assert!(proxy.raw(request_with_close("GET")).await.starts_with("HTTP/1.1 502 "));
        }
    });
}

#[test]
fn the_identity_transfer_coding_is_accepted() {
    on_worker(async {
        // The server keeps its connections open, so only the length delimits the body.
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\nContent-Length: 2\r\n\r\n";
        let (upstream, _) = mock_upstream(format!("{head}hi")).await;
        let proxy = Proxy::to(upstream);
        assert!(proxy.raw(request_with_close("GET")).await.ends_with("\r\n\r\nhi"));
        assert_eq!(
            text(proxy.http2().await.send_request(get("https://example.org/")).await.unwrap())
                .await,
            "hi"
        );
        let (upstream, _) = mock_upstream(head).await;
        assert!(
            Proxy::to(upstream).raw(request_with_close("HEAD")).await.starts_with("HTTP/1.1 200 ")
        );
    });
}

#[test]
fn an_http10_response_may_end_without_close_notify() {
    on_worker(async {
        for (version, is_complete) in [("1.0", true), ("1.1", false)] {
            let generated =
                rcgen::generate_simple_self_signed(["upstream.test".to_owned()]).unwrap();
            let directory = tempfile::tempdir().unwrap();
            let ca = directory.path().join("ca.pem");
            std::fs::write(&ca, generated.cert.pem()).unwrap();
            let key = generated.signing_key.serialize_der().try_into().unwrap();
            let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let config = rustls::ServerConfig::builder_with_provider(provider);
            let config =
                config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
            let config = config.with_single_cert(vec![generated.cert.der().clone()], key).unwrap();
            let acceptor = TlsAcceptor::from(Arc::new(config));
            let server = upstream_with(move |stream| {
                let acceptor = acceptor.clone();
                async move {
                    let mut tls = acceptor.accept(stream).await.unwrap();
                    let mut head = Vec::new();
                    while !head.ends_with(b"\r\n\r\n") {
                        let Ok(byte) = tls.read_u8().await else { return };
                        head.push(byte);
                    }
                    let answer = format!(
                        "HTTP/{version} 200 OK\r\nContent-Type: text/plain\r\n\r\nall of it"
                    );
                    tls.write_all(answer.as_bytes()).await.unwrap();
                    tls.flush().await.unwrap();
                }
            })
            .await;
            let config_lines = format!("tls-ca = {ca:?}\ntls-name = \"upstream.test\"\n");
            let group = group(&format!("https://{server}"), &config_lines);
            let proxy = Proxy::to_group(group, &Timeouts::default(), &Limits::default());
            let answer =
                proxy.http2().await.send_request(get("https://example.org/")).await.unwrap();
            let body = answer.into_body().collect().await;
            assert_eq!(body.is_ok(), is_complete, "HTTP/{version}");
            assert!(!is_complete || body.unwrap().to_bytes() == "all of it");
        }
    });
}

#[test]
fn header_case_is_preserved_if_configured() {
    on_worker(async {
        let (server, seen) =
            mock_upstream("HTTP/1.1 200 OK\r\nX-ASPNet-VERSION: 1\r\nContent-Length: 2\r\n\r\nhi")
                .await;
        let request =
            "GET / HTTP/1.1\r\nHost: example.org\r\nSOAPAction: x\r\nConnection: close\r\n\r\n";
        for (config_lines, sent, answered) in [
            ("", ["\r\nsoapaction: x", "\r\nx-forwarded-for: "], "x-aspnet-version: 1"),
            (
                "keep-header-case = true",
                ["\r\nSOAPAction: x", "\r\nX-Forwarded-For: "],
                "X-ASPNet-VERSION: 1",
            ),
        ] {
            let group = group(&format!("http://{server}"), config_lines);
            let mut proxy = Proxy::to_group(group, &Timeouts::default(), &Limits::default());
            let forwarder =
                Forwarder::new(&Limits::default(), &Timeouts::default(), &Arc::default());
            // A worker does the same if any upstream needs it.
            proxy.forwarder = Rc::new(forwarder.with_header_case(true));
            let answer = proxy.raw(request).await;
            assert!(answer.contains(answered), "{answer}");
            assert!(sent.iter().all(|field| seen.last().contains(field)), "{}", seen.last());
        }
    });
}

#[test]
fn a_connection_that_its_server_is_about_to_close_is_not_used() {
    on_worker(async {
        for (keep_alive, expected) in
            [("", 1), ("Keep-Alive: timeout=60\r\n", 1), ("Keep-Alive: timeout=0\r\n", 3)]
        {
            let connections = Rc::new(Cell::new(0));
            let counted = Rc::clone(&connections);
            let server = upstream_with(move |mut stream| {
                counted.set(counted.get() + 1);
                async move {
                    while read_request(&mut stream).await.is_some() {
                        let answer =
                            format!("HTTP/1.1 200 OK\r\n{keep_alive}Content-Length: 2\r\n\r\nhi");
                        stream.write_all(answer.as_bytes()).await.unwrap();
                    }
                }
            })
            .await;
            let proxy = Proxy::to(server);
            for _ in 0..3 {
                assert!(proxy.raw(request_with_close("GET")).await.ends_with("hi"));
            }
            assert_eq!(connections.get(), expected, "{keep_alive}");
        }
    });
}

/// A single gRPC message. Nothing follows, not even the end of the stream.
struct StalledBody(Option<Bytes>);

impl hyper::body::Body for StalledBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.take().map_or(Poll::Pending, |message| Poll::Ready(Some(Ok(Frame::data(message)))))
    }
}

/// A gRPC server that responds with a [`StalledBody`].
async fn silent_grpc() -> String {
    let address = upstream_with(|stream| async move {
        let service = service_fn(|request: http::Request<hyper::body::Incoming>| async {
            spawn_local(request.into_body().collect());
            let body = StalledBody(Some(Bytes::from_static(b"\0\0\0\0\x01x")));
            http::Response::builder().header("content-type", "application/grpc+proto").body(body)
        });
        let _ =
            server::Builder::new(Executor).serve_connection(TokioIo::new(stream), service).await;
    })
    .await;
    format!("h2c://{address}")
}

#[test]
fn a_stalled_grpc_call_ends_with_a_retryable_status() {
    on_worker(async {
        let timeouts = Timeouts { stall: Duration::from_millis(50), ..Timeouts::default() };
        let server = silent_grpc().await;
        let call = || {
            let request = http::Request::post("https://example.org/a.A/B")
                .header("content-type", "application/grpc");
            request.header("te", "trailers").body(Full::<Bytes>::default()).unwrap()
        };
        let proxy = Proxy::to_group(group(&server, ""), &timeouts, &Limits::default());
        let answer = proxy.http2().await.send_request(call()).await.unwrap();
        let body = answer.into_body().collect().await.unwrap();
        let status =
            |trailers: Option<&HeaderMap>| trailers.map(|trailers| trailers["grpc-status"].clone());
        assert_eq!(status(body.trailers()), Some("14".parse().unwrap()), "UNAVAILABLE");
        assert_eq!(body.to_bytes().len(), 6, "the message before the stall is delivered");

        // A site that allows more time.
        let with_long_stall = |site: &mut Site| site.http.stall = Some(Duration::from_secs(3600));
        let proxy =
            Proxy::build(group(&server, ""), &timeouts, &Limits::default(), with_long_stall);
        let answer = proxy.http2().await.send_request(call()).await.unwrap();
        let mut body = answer.into_body();
        assert!(body.frame().await.unwrap().unwrap().is_data());
        let more = tokio::time::timeout(Duration::from_millis(500), body.frame()).await;
        assert!(more.is_err(), "the site's stall timeout overrides the default: {more:?}");
    });
}

#[test]
fn a_grpc_call_over_body_bytes_ends_with_resource_exhausted() {
    on_worker(async {
        let keys = format!("to = '{}'\nbody-bytes = '4B'", silent_grpc().await);
        let proxy = Proxy::from_config(&keys);
        let call = |kind| http::Request::post("https://example.org/").header("content-type", kind);
        for (kind, status, grpc_status) in
            [("application/grpc", 200, Some("8")), ("text/plain", 413, None)]
        {
            let request = call(kind).body(Full::<Bytes>::from("12345")).unwrap();
            let answer = proxy.http2().await.send_request(request).await.unwrap();
            let found = answer.headers().get("grpc-status").map(|it| it.to_str().unwrap());
            assert_eq!((answer.status().as_u16(), found), (status, grpc_status));
            assert_eq!(text(answer).await.is_empty(), status == 200);
        }

        // The response has begun when the limit is reached.
        let (client, _) = proxy.connect(Protocol::Http2);
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        spawn_local(connection);
        let request = call("application/grpc").body(()).unwrap();
        let (answer, mut upload) = sender.send_request(request, false).unwrap();
        let mut body = answer.await.unwrap().into_body();
        upload.send_data("12345".into(), false).unwrap();
        while body.data().await.transpose().unwrap().is_some() {}
        assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "8");
    });
}
