//! Request bodies: limits for their length, and waiting for them.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::{Body, Frame};
use tokio::io::BufReader;
use tokio::sync::watch;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";

/// A body without a known length.
struct ChunkedBody(VecDeque<Bytes>);

impl Body for ChunkedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
    }
}

/// A proxy whose site accepts bodies of at most ten bytes.
fn size_limited_proxy(upstream: SocketAddr) -> Proxy {
    Proxy::with_site(upstream, |site| site.body_bytes = 10)
}

fn post(fields: &str) -> String {
    format!("POST / HTTP/1.1\r\nHost: example.org\r\n{fields}\r\n")
}

#[test]
fn an_oversized_content_length_is_refused_before_the_body() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let proxy = size_limited_proxy(upstream);
        for fields in ["Content-Length: 11\r\n", "Content-Length: 11\r\nExpect: 100-continue\r\n"] {
            let answer = proxy.raw(post(fields)).await;
            assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
            assert!(answer.contains("connection: close\r\n"), "{answer}");
        }
        assert_eq!(seen.count(), 0);

        let fits = post("Content-Length: 10\r\nConnection: close\r\n") + "0123456789";
        let answer = proxy.raw(fits).await;
        assert!(
            answer.starts_with("HTTP/1.1 200 ") && seen.last().ends_with("\r\n\r\n0123456789"),
            "{answer}"
        );
    });
}

#[test]
fn a_client_that_waits_for_100_continue_gets_it_only_if_its_body_fits() {
    on_worker(async {
        let (upstream, _) = mock_upstream(OK).await;
        let proxy = size_limited_proxy(upstream);
        for (length, first) in [(10, "HTTP/1.1 100 "), (11, "HTTP/1.1 413 ")] {
            let (mut client, _) = proxy.connect(Protocol::Http1);
            let head = post(&format!("Content-Length: {length}\r\nExpect: 100-continue\r\n"));
            client.write_all(head.as_bytes()).await.unwrap();
            let mut answer = [0; 13];
            client.read_exact(&mut answer).await.unwrap();
            assert_eq!(std::str::from_utf8(&answer).unwrap(), first);
        }
    });
}

#[test]
fn a_chunked_body_is_counted_as_it_passes() {
    on_worker(async {
        let broken = Rc::new(std::cell::Cell::new(false));
        let recorded = Rc::clone(&broken);
        let upstream = upstream_with(move |mut stream| {
            let recorded = Rc::clone(&recorded);
            async move {
                match read_request(&mut stream).await {
                    Some(_) => stream.write_all(OK.as_bytes()).await.unwrap(),
                    None => recorded.set(true),
                }
            }
        })
        .await;
        let proxy = size_limited_proxy(upstream);
        let chunked = post("Transfer-Encoding: chunked\r\nConnection: close\r\n");
        let answer = proxy.raw(format!("{chunked}5\r\n01234\r\n5\r\n56789\r\n0\r\n\r\n")).await;
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
        // The client would continue to send. The response does not wait for the end of the body.
        let answer = proxy.raw(format!("{chunked}5\r\n01234\r\n6\r\n567890\r\n")).await;
        assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
        while !broken.get() {
            tokio::task::yield_now().await;
        }
    });
}

#[test]
fn http2_bodies_are_limited_with_and_without_content_length() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let proxy = size_limited_proxy(upstream);
        for (body, status) in [("0123456789", 200), ("0123456789a", 413)] {
            let mut client = proxy.http2().await;
            let sized = http::Request::post("https://example.org/")
                .body(Full::<Bytes>::from(body))
                .unwrap();
            assert_eq!(client.send_request(sized).await.unwrap().status(), status);

            let mut client = proxy.http2().await;
            let pieces =
                ChunkedBody(body.as_bytes().chunks(3).map(Bytes::copy_from_slice).collect());
            let without_length = http::Request::post("https://example.org/").body(pieces).unwrap();
            assert_eq!(client.send_request(without_length).await.unwrap().status(), status);
        }
        assert!(seen.all().iter().all(|request| !request.contains("0123456789a")));
    });
}

thread_local! {
    static ACKNOWLEDGEMENTS: watch::Sender<usize> = watch::Sender::new(0);
}

impl crate::peers::transport::Transport for BufReader<DuplexStream> {
    fn tcp(&self) -> Option<&TcpStream> {
        None
    }
}

impl ClientStream for BufReader<DuplexStream> {
    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    fn acknowledge(&mut self) {
        ACKNOWLEDGEMENTS.with(|count| count.send_modify(|count| *count += 1));
    }
}

#[test]
fn a_head_is_acknowledged_at_once_if_its_body_is_missing() {
    on_worker(async {
        let (upstream, _) = mock_upstream(OK).await;
        let proxy = Proxy::to(upstream);
        let (mut client, server) = tokio::io::duplex(PIPE_CAPACITY);
        let connection = connection_from("192.0.2.7:4711", Protocol::Http1);
        proxy.serve(BufReader::new(server), Role::Forward, connection);
        let mut count = ACKNOWLEDGEMENTS.with(watch::Sender::subscribe);
        let head = "POST / HTTP/1.1\r\nHost: example.org\r\nContent-Length: 1\r\n\r\n";
        for round in 1..=2 {
            client.write_all(head.as_bytes()).await.unwrap();
            count.wait_for(|&count| count == round).await.unwrap();
            for rest in ["a".to_owned(), format!("{head}a")] {
                client.write_all(rest.as_bytes()).await.unwrap();
                let mut response = Vec::new();
                while !response.ends_with(b"\r\n\r\nhi") {
                    response.push(client.read_u8().await.unwrap());
                }
            }
            assert_eq!(*count.borrow(), round, "a complete request needs no acknowledgement");
        }
    });
}
