//! An HTTP/2 connection to an upstream. It uses h2 directly, because hyper hides flow control.

use std::future::poll_fn;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::Reason;
use h2::client::{Builder, SendRequest};
use http::header::{CONTENT_LENGTH, TE};
use http::{HeaderMap, Request, Response};
use hyper::body::Body;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::body::UpstreamBody;
use super::frames::{Observed, Peer};
use super::no_response::NoResponse;
use super::stream::{ExchangeTracker, Resettable, Stream};
use super::{BUFFER_SIZE, interim, sharing};
use crate::boxed::spawn_local;
use crate::http::body::RequestBody;
use crate::http::http2::{BodyWriter, DATA_FRAME_BUDGET, KeepAlive, Receiver};
use crate::http::upstream_error::UpstreamError;
use crate::http::{early_hints, headers};
use crate::peers::transport::Transport;

/// The maximum size of the headers in an HTTP/2 response, in bytes.
const MAX_HEADER_BYTES: u32 = 256 * 1024;

/// The bounds of the response bytes that an upstream may send before the client has consumed them.
const MIN_STREAM_WINDOW: u32 = 512 * 1024;
const MAX_STREAM_WINDOW: u32 = 4 << 20;

/// The window for each millisecond of the round trip. h2 returns credit late, so this is enough for
/// about 200 Mbit/s.
const WINDOW_PER_MILLISECOND: u128 = 40 * 1024;

/// The connections of a worker that may exceed [`MIN_STREAM_WINDOW`]. Clients that don't read fill
/// their windows, and make the proxy open further connections.
const MAX_LARGE_WINDOWS: usize = 2;

thread_local! {
    static LARGE_WINDOWS: Arc<Semaphore> = Arc::new(Semaphore::new(MAX_LARGE_WINDOWS));
}

/// The ping interval of an HTTP/2 connection with active requests. gRPC servers close connections
/// that are pinged more than once in five minutes (`too_many_pings`). TCP keepalive detects a dead
/// host sooner.
const PING_INTERVAL: Duration = Duration::from_secs(5 * 60 + 10);

/// How long the response to a ping may take.
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// The handle for sending requests. The connection closes after its last handle and stream.
#[derive(Clone)]
pub(super) struct Http2Sender {
    sender: SendRequest<Bytes>,
    receiver: Receiver,
    /// Each request holds a clone of the inner `Rc` until it is sent and answered.
    requests: Rc<Requests>,
}

#[derive(Default)]
struct Requests(Rc<()>);

impl Http2Sender {
    /// Returns the handle, and the future that must run in a task until the connection is closed.
    pub(super) async fn handshake(
        stream: Stream,
        peer: Rc<Peer>,
    ) -> Result<(Self, impl Future<Output = Result<(), h2::Error>>), h2::Error> {
        let state = stream.tcp().and_then(|it| tcp_send_queue::send_state(it.as_raw_fd()).ok());
        let (stream_window, permit) = stream_window(state.map_or(Duration::ZERO, |it| it.rtt));
        // Stalled streams can't use this up, so they don't hold up the others.
        let connection_window = (sharing::MAX_STREAMS + 1) * stream_window;
        let receiver = Receiver::new(stream_window);
        let tracker = ExchangeTracker::default();
        let stream = Resettable::new(stream, tracker.clone());
        let (sender, mut connection) = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(sharing::MAX_STREAMS as usize)
            .initial_window_size(stream_window)
            .initial_connection_window_size(connection_window)
            .data_frame_budget(DATA_FRAME_BUDGET)
            .max_send_buffer_size(BUFFER_SIZE)
            .max_header_list_size(MAX_HEADER_BYTES)
            .handshake(Observed::new(stream, Rc::clone(&peer), receiver.clone()))
            .await?;
        let requests = Rc::<Requests>::default();
        let handle = Self { sender, receiver: receiver.clone(), requests: Rc::clone(&requests) };
        let mut keep_alive =
            connection.ping_pong().map(|pings| KeepAlive::new(pings, PING_INTERVAL, PING_TIMEOUT));
        let task = poll_fn(move |cx| {
            let _held_until_closed = &permit;
            let is_idle = || Rc::strong_count(&requests.0) == 1 && !receiver.has_bodies();
            // A ping would wait behind the data that the server is receiving.
            let is_receiving = || {
                let sample = tracker.send_queue().sample();
                sample.progress.is_some() && !sample.is_empty
            };
            if let Some(keep_alive) = &mut keep_alive
                && keep_alive
                    .poll_dead(cx, || peer.take_activity() || is_idle() || is_receiving())
                    .is_ready()
            {
                return Poll::Ready(Ok(()));
            }
            if Pin::new(&mut connection).poll(cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            ready!(receiver.poll_join());
            // Yield, so that new responses register their bodies.
            cx.waker().wake_by_ref();
            Poll::Pending
        });
        Ok((handle, task))
    }

    /// Sends a request. If the response arrives first, the upload continues in a task.
    pub(super) async fn send(
        &mut self,
        request: Box<Request<RequestBody>>,
        on_hint: &dyn Fn(HeaderMap),
    ) -> Result<Response<UpstreamBody>, NoResponse> {
        // A handle would keep its last stream alive if that had to wait.
        let mut sender = match self.sender.clone().ready().await {
            Ok(sender) => sender,
            Err(error) => return Err(NoResponse::unsent(error.into(), request)),
        };
        let (mut head, body) = request.into_parts();
        let te = head.headers.remove(TE).filter(|value| value == "trailers");
        headers::remove_connection_headers(&mut head.headers);
        head.headers.extend(te.map(|value| (TE, value)));
        if let Some(length @ 1..) = body.size_hint().exact() {
            head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        let is_empty = body.is_end_stream();
        let sent = sender.send_request(Request::from_parts(head, ()), is_empty);
        drop(sender);
        let (mut response, stream) = sent.map_err(UpstreamError::from)?;
        let writer = (!is_empty).then(|| BodyWriter::with_joined_chunks(body, stream));
        let mut upload = Upload { writer, _request: Rc::clone(&self.requests.0) };
        let mut interim_count = 0;
        let response = poll_fn(|cx| {
            let _ = Pin::new(&mut upload).poll(cx);
            while let Poll::Ready(Some(Ok(head))) = response.poll_informational(cx) {
                interim_count += 1;
                interim::check_count(interim_count)?;
                if let Some(hint) = early_hints::select(head.status(), head.headers()) {
                    on_hint(hint);
                }
            }
            Pin::new(&mut response).poll(cx).map_err(UpstreamError::from)
        });
        let (head, data) = response.await?.into_parts();
        if upload.writer.is_some() {
            spawn_local(upload);
        }
        let body = self.receiver.body(data, &head.headers);
        Ok(Response::from_parts(head, UpstreamBody::Http2(body)))
    }
}

/// Sends a request's body. A failure resets the stream, so the response reports it.
struct Upload {
    writer: Option<BodyWriter<RequestBody>>,
    _request: Rc<()>,
}

impl Future for Upload {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> Poll<()> {
        self.writer.take_if(|writer| writer.poll(cx, |_| {}).is_ready());
        let Some(writer) = &mut self.writer else { return Poll::Ready(()) };
        if writer.is_blocked() {
            writer.body_mut().pause();
        }
        Poll::Pending
    }
}

impl Drop for Upload {
    /// Discards the unsent data, which would otherwise wait for a window.
    fn drop(&mut self) {
        if let Some(writer) = &mut self.writer {
            writer.reset(Reason::CANCEL);
        }
    }
}

/// Returns the window of a connection's streams. It never changes, because Tomcat and others
/// mishandle that.
fn stream_window(round_trip: Duration) -> (u32, Option<OwnedSemaphorePermit>) {
    let window =
        (round_trip.as_millis() * WINDOW_PER_MILLISECOND).min(MAX_STREAM_WINDOW.into()) as u32;
    if window > MIN_STREAM_WINDOW
        && let Ok(permit) = LARGE_WINDOWS.with(Arc::clone).try_acquire_owned()
    {
        return (window, Some(permit));
    }
    (MIN_STREAM_WINDOW, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_connections_to_distant_upstreams_get_a_larger_window() {
        for _ in 0..2 {
            let windows = [0, 10, 80, 5000, 80].map(|it| stream_window(Duration::from_millis(it)));
            assert_eq!(windows.map(|it| it.0 >> 10), [512, 512, 3200, 4096, 512]);
        }
    }
}
