//! Tests of HTTP/1 hibernation.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use hyper::Response;
use hyper::body::Body;
use hyper::service::service_fn;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::super::activity::InFlight;
use super::super::metered::Inspection;
use super::super::recorder::Recorder;
use super::super::response_body::Source;
use super::super::tests::connection_from;
use super::inspect::Inspector;
use super::*;
use crate::next_poll::next_poll;
use crate::peers::connection::Protocol;

const GET: &str = "GET / HTTP/1.1\r\nHost: example.org\r\n\r\n";

/// A connection over a pipe of `pipe` bytes, whose requests are answered with "hi" after a moment,
/// and its client.
fn connection(
    builder: &Builder,
    pipe: usize,
) -> (
    Http1<'_, impl HttpService<Incoming, ResBody = ResponseBody, Error = Infallible> + Unpin>,
    DuplexStream,
) {
    let (client, server) = tokio::io::duplex(pipe);
    let activity = Arc::new(Activity::new());
    let service = service_fn({
        let activity = Arc::clone(&activity);
        let recorder = Recorder::default();
        let connection = Rc::new(connection_from("192.0.2.7:4711", Protocol::Http1));
        let held = Rc::new(RefCell::new(Vec::new()));
        move |request: http::Request<Incoming>| {
            let (head, incoming) = request.into_parts();
            let in_flight = InFlight::begin(&activity, !incoming.is_end_stream());
            let record = recorder.begin(&connection, &head);
            let body = ResponseBody::new(
                Source::local("hi".into()),
                Duration::from_secs(60),
                in_flight,
                record,
            );
            if head.headers.contains_key("x-hold") {
                held.borrow_mut().push(incoming);
            }
            async {
                // An upstream needs some time, too. Meanwhile hyper checks whether the client is
                // still connected.
                next_poll().await;
                Ok(Response::new(body))
            }
        }
    });
    let io = Metered::new(
        Box::new(server),
        Arc::clone(&activity),
        Inspection::Http1(Inspector::new(8192)),
    );
    (Http1::new(builder, io, service, &activity), client)
}

/// Polls up to three times, because a response is not ready at the first poll.
async fn poll<F: Future + Unpin>(connection: &mut F) -> Poll<F::Output> {
    for _ in 0..3 {
        let polled = poll_fn(|cx| Poll::Ready(Pin::new(&mut *connection).poll(cx))).await;
        if polled.is_ready() {
            return polled;
        }
    }
    Poll::Pending
}

fn is_hibernating<S: HttpService<Incoming>>(connection: &Http1<'_, S>) -> bool {
    !connection.closing && matches!(connection.state, State::Hibernating(..))
}

fn keeps_buffer<S: HttpService<Incoming>>(connection: &Http1<'_, S>) -> bool {
    matches!(&connection.state, State::Hibernating(io, _) if io.keeps_buffer())
}

async fn answer(client: &mut DuplexStream) -> String {
    let mut answer = vec![0; 4096];
    let count = client.read(&mut answer).await.unwrap();
    String::from_utf8(answer[..count].to_vec()).unwrap()
}

#[tokio::test]
async fn hibernates_between_requests_and_resumes() {
    let builder = Builder::new();
    let (mut http, mut client) = connection(&builder, 8192);
    assert!(poll(&mut http).await.is_pending());
    assert!(is_hibernating(&http), "there was no request yet");
    for blank in ["", "", "\r\n"] {
        client.write_all(blank.as_bytes()).await.unwrap();
        client.write_all(GET.as_bytes()).await.unwrap();
        assert!(poll(&mut http).await.is_pending());
        assert!(answer(&mut client).await.ends_with("\r\n\r\nhi"));
        assert!(!is_hibernating(&http));
        Pin::new(&mut http).hibernate();
        assert!(is_hibernating(&http) && !keeps_buffer(&http));
        assert!(poll(&mut http).await.is_pending());
    }
    drop(client);
    assert!(matches!(poll(&mut http).await, Poll::Ready(Ok(()))));
}

#[tokio::test]
async fn does_not_hibernate_during_a_request() {
    let builder = Builder::new();
    for (received, missing) in [
        ("", "GET / HTTP/1.1\r\nHost: example.org\r\n\r\n"),
        (GET, ""),
        ("G", "ET / HTTP/1.1\r\nHost: example.org\r\n\r\n"),
        ("GET / HTTP/1.1\r\nHost: example.org\r\n\r", "\n"),
    ] {
        let (mut http, mut client) = connection(&builder, 8192);
        client.write_all(format!("{GET}{received}").as_bytes()).await.unwrap();
        assert!(poll(&mut http).await.is_pending());
        let first = answer(&mut client).await;
        Pin::new(&mut http).hibernate();
        assert_eq!(is_hibernating(&http), received.is_empty() || received == GET, "{received:?}");
        client.write_all(missing.as_bytes()).await.unwrap();
        assert!(poll(&mut http).await.is_pending());
        let all = if missing.is_empty() { first } else { first + &answer(&mut client).await };
        assert_eq!(all.matches("HTTP/1.1 200 OK").count(), 2, "{all}");
    }
}

/// An upstream may respond before it has read the body.
#[tokio::test]
async fn an_unread_body_is_not_parsed_as_a_request() {
    let builder = Builder::new();
    let (mut http, mut client) = connection(&builder, 8192);
    // The body has two chunks, of which hyper reads only the first.
    let request = format!(
        "POST / HTTP/1.1\r\nHost: example.org\r\nX-Hold: 1\r\nTransfer-Encoding: chunked\r\n\r\n\
         1\r\nx\r\n{:x}\r\n{GET}\r\n0\r\n\r\n",
        GET.len()
    );
    client.write_all(request.as_bytes()).await.unwrap();
    assert!(poll(&mut http).await.is_pending());
    assert!(answer(&mut client).await.ends_with("\r\n\r\nhi"));
    Pin::new(&mut http).hibernate();
    let _ = poll(&mut http).await;
    drop(http);
    assert_eq!(answer(&mut client).await, "", "there was one request");
}

#[tokio::test]
async fn does_not_hibernate_before_the_response_is_flushed() {
    let builder = Builder::new();
    let (mut http, mut client) = connection(&builder, 40);
    client.write_all(GET.as_bytes()).await.unwrap();
    let mut received = String::new();
    for _ in 0..20 {
        assert!(poll(&mut http).await.is_pending());
        Pin::new(&mut http).hibernate();
        if is_hibernating(&http) {
            break;
        }
        received += &answer(&mut client).await;
    }
    assert!(is_hibernating(&http));
    received += &answer(&mut client).await;
    assert!(received.ends_with("\r\n\r\nhi"), "{received}");
}

#[tokio::test]
async fn a_closing_connection_does_not_hibernate() {
    let builder = Builder::new();
    let half = "POST / HTTP/1.1\r\nHost: example.org\r\nContent-Length: 9\r\n\r\nhalf";
    let refused = "GET / HTTP/1.1\nHost: example.org\r\n\r\n";
    for request in [half, refused] {
        let (mut http, mut client) = connection(&builder, 8192);
        client.write_all(request.as_bytes()).await.unwrap();
        let _ = poll(&mut http).await;
        Pin::new(&mut http).hibernate();
        assert!(!is_hibernating(&http), "{request}");
    }
    let (mut http, mut client) = connection(&builder, 8192);
    client.write_all(GET.as_bytes()).await.unwrap();
    assert!(poll(&mut http).await.is_pending());
    Pin::new(&mut http).close();
    Pin::new(&mut http).hibernate();
    assert!(matches!(poll(&mut http).await, Poll::Ready(Ok(()))));

    let (mut http, client) = connection(&builder, 8192);
    assert!(poll(&mut http).await.is_pending());
    Pin::new(&mut http).close();
    assert!(
        matches!(poll(&mut http).await, Poll::Ready(Ok(()))),
        "a hibernating connection closes too"
    );
    drop(client);
}
