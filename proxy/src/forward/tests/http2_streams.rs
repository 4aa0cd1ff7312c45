//! Rules for the headers, trailers and uploads of HTTP/2 streams.

use std::convert::Infallible;
use std::future::{pending, poll_fn};

use h2::client::SendRequest;
use http::{HeaderMap, Request, Response};
use hyper::service::service_fn;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

async fn connect(proxy: &Proxy) -> SendRequest<Bytes> {
    let (sender, connection) =
        h2::client::handshake(proxy.connect(Protocol::Http2).0).await.unwrap();
    spawn_local(connection);
    sender.ready().await.unwrap()
}

fn post() -> http::request::Builder {
    Request::post("https://example.org/")
}

async fn send(proxy: &Proxy, request: http::request::Builder) -> Response<h2::RecvStream> {
    let (response, _) = connect(proxy).await.send_request(request.body(()).unwrap(), true).unwrap();
    response.await.unwrap()
}

fn many_headers(count: usize) -> HeaderMap {
    (0..count).map(|index| (format!("x-{index}").parse().unwrap(), index.into())).collect()
}

#[test]
fn the_number_of_headers_is_limited_and_cookies_count_as_one() {
    on_worker(async {
        let proxy = Proxy::to(mock_upstream(OK).await.0);
        for (count, cookies, status) in [(100, 0, 200), (101, 0, 431), (99, 50, 200), (100, 2, 431)]
        {
            let mut request = post();
            request.headers_mut().unwrap().extend(many_headers(count));
            let request = (0..cookies).fold(request, |request, _| request.header("cookie", "a=b"));
            assert_eq!(send(&proxy, request).await.status(), status, "{count} and {cookies}");
        }
    });
}

#[test]
fn the_number_of_trailers_is_limited() {
    on_worker(async {
        let proxy = Proxy::to(mock_upstream(OK).await.0);
        for (count, status) in [(100, 200), (101, 400)] {
            let request = post().header("content-length", 2).body(()).unwrap();
            let (response, mut body) = connect(&proxy).await.send_request(request, false).unwrap();
            body.send_data("ab".into(), false).unwrap();
            body.send_trailers(many_headers(count)).unwrap();
            assert_eq!(response.await.unwrap().status(), status);
        }
    });
}

#[test]
fn header_values_are_trimmed() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        send(&Proxy::to(upstream), post().header("x-a", " b c\t")).await;
        assert!(seen.last().contains("\r\nx-a: b c\r\n"), "{}", seen.last());
    });
}

#[test]
fn responses_lose_what_is_malformed_in_http2() {
    on_worker(async {
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\
                       Connection: close\r\nContent-Length: 7\r\nX-Sum: 1\r\n\r\n";
        let proxy = Proxy::to(mock_upstream(chunked).await.0);
        let trailers = send(&proxy, post()).await.body_mut().trailers().await.unwrap().unwrap();
        assert_eq!(trailers.keys().collect::<Vec<_>>(), ["x-sum"]);

        let no_content = "HTTP/1.1 204 No Content\r\nContent-Length: 7\r\n\r\n";
        let response = send(&Proxy::to(mock_upstream(no_content).await.0), post()).await;
        assert_eq!(response.status(), 204);
        assert!(!response.headers().contains_key("content-length"));
    });
}

#[test]
fn a_body_is_not_complete_before_its_stream_ends() {
    on_worker(async {
        for (rest, requests) in [("", 1), ("c", 0)] {
            let (upstream, seen) = mock_upstream(OK).await;
            let proxy = Proxy::to(upstream);
            let request = post().header("content-length", 2).body(()).unwrap();
            let (mut response, mut body) =
                connect(&proxy).await.send_request(request, false).unwrap();
            body.send_data("ab".into(), false).unwrap();
            assert!(tokio::time::timeout(Duration::from_millis(200), &mut response).await.is_err());
            body.send_data(rest.into(), true).unwrap();
            assert_eq!(response.await.is_ok(), rest.is_empty());
            assert_eq!(seen.count(), requests);
        }
    });
}

/// More than the kernel buffers for an upstream that doesn't read.
const UPLOAD_LEN: usize = 16 << 20;

/// Like a browser, sends a whole body before it reads the response. Returns the status.
async fn upload(proxy: &Proxy) -> u16 {
    let request = post().header("content-length", UPLOAD_LEN).body(()).unwrap();
    let (response, mut body) = connect(proxy).await.send_request(request, false).unwrap();
    let mut remaining = UPLOAD_LEN;
    while remaining > 0 {
        body.reserve_capacity(remaining);
        let length = poll_fn(|cx| body.poll_capacity(cx)).await.unwrap().unwrap().min(remaining);
        remaining -= length;
        body.send_data(vec![0; length].into(), remaining == 0).unwrap();
    }
    response.await.unwrap().status().as_u16()
}

async fn respond_after_head(stream: &mut TcpStream, response: &str) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    stream.write_all(response.as_bytes()).await.unwrap();
}

#[test]
fn an_upload_is_released_if_the_upstream_responds_and_stops_reading() {
    for (response, status) in [
        ("HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 1\r\n\r\nx", 413),
        ("HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n", 401),
        ("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", 200),
    ] {
        on_worker(async {
            let upstream = upstream_with(move |mut stream| async move {
                respond_after_head(&mut stream, response).await;
                pending::<()>().await;
            });
            assert_eq!(upload(&Proxy::to(upstream.await)).await, status);
        });
    }
}

#[test]
fn an_upload_is_released_if_an_http2_upstream_responds_and_stops_reading() {
    on_worker(async {
        let upstream = upstream_with(|stream| async {
            let service = service_fn(|request| async {
                spawn_local(async move {
                    let _unread = request;
                    pending::<()>().await;
                });
                let response = Response::builder().status(413).body(Full::<Bytes>::default());
                Ok::<_, Infallible>(response.unwrap())
            });
            let server = hyper::server::conn::http2::Builder::new(Executor);
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
        });
        let group = ServerGroup::to(format!("h2c://{}", upstream.await).parse().unwrap()).unwrap();
        let proxy = Proxy::to_group(group, &Timeouts::default(), &Limits::default());
        assert_eq!(upload(&proxy).await, 413);
    });
}

#[test]
fn an_upload_continues_after_an_early_success() {
    on_worker(async {
        let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
        let upstream = upstream_with(move |mut stream| {
            let sender = sender.clone();
            async move {
                respond_after_head(&mut stream, OK).await;
                let mut body = stream.take(UPLOAD_LEN as u64);
                sender.send(tokio::io::copy(&mut body, &mut tokio::io::sink()).await).unwrap();
            }
        });
        let proxy = Proxy::to(upstream.await);
        assert_eq!(upload(&proxy).await, 200);
        assert_eq!(received.recv().await.unwrap().unwrap(), UPLOAD_LEN as u64);
    });
}

#[test]
fn a_client_may_pause_a_download_for_the_stall_timeout_of_its_site() {
    const LEN: usize = 1 << 20;
    let test = async {
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {LEN}\r\n\r\n");
        let (upstream, _) = mock_upstream(response + &"x".repeat(LEN)).await;
        let stall = Some(Duration::from_secs(600));
        let proxy = Proxy::with_site(upstream, |site| site.http.stall = stall);
        let mut body = send(&proxy, post()).await.into_body();
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(500)).await;
        tokio::time::resume();
        let mut received = 0;
        while let Some(data) = body.data().await {
            let length = data.unwrap().len();
            body.flow_control().release_capacity(length).unwrap();
            received += length;
        }
        assert_eq!(received, LEN);
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    LocalSet::new().block_on(&runtime.enable_all().build().unwrap(), test);
}
