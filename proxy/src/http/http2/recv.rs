//! Receives the bodies of an HTTP/2 connection, and returns their flow control credit.
//!
//! The streams' window is announced once, because common peers mishandle a `SETTINGS` frame while
//! streams are open. A body whose reader has paused returns less credit instead.
//!
//! h2 also needs hundreds of bytes for each waiting frame, however short. Reading therefore pauses
//! after a batch of small frames, until those that are still waiting have been joined.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use crate::http::headers::content_length;
use crate::http::http2_frames::{DATA, FrameHeader};
use crate::pace::{MIN_CHUNK, max_window_growth};

/// The part of its window that the stream of a slow reader keeps.
const MIN_STREAM_WINDOW: u32 = 64 * 1024;

/// Turns off h2's limit on small frames, which a peer can't know. That on empty ones stays.
pub(crate) const DATA_FRAME_BUDGET: usize = usize::MAX;

/// Frames are joined after this many that are shorter than [`SMALL_FRAME_LEN`].
const MAX_SMALL_FRAMES: u32 = 128;
const SMALL_FRAME_LEN: u32 = 1024;

/// The connection's window is updated after this many bytes.
const UPDATE_LEN: usize = 32 * 1024;

/// The bytes to read without a pause to regain the whole window. Socket buffers hold fewer.
const MIN_RUN: usize = 320 * 1024;
const MAX_PAUSE: Duration = Duration::from_millis(200);

thread_local! {
    static WORKER_GROWTH: Cell<usize> = const { Cell::new(0) };
}

/// The receiving side of a connection.
#[derive(Clone)]
pub(crate) struct Receiver(Rc<RefCell<State>>);

struct State {
    bodies: Vec<Rc<RefCell<Queue>>>,
    small_frames: u32,
    /// The bytes that were received or read since the last update.
    changes: usize,
    stream_window: u32,
    connection_window: u32,
    growth: usize,
}

/// The unread part of a body.
struct Queue {
    /// Joined frames, which precede those in `stream`. They still count against the windows.
    joined: BytesMut,
    stream: RecvStream,
    reader: Waker,
}

impl Receiver {
    pub(crate) fn new(stream_window: u32, connection_window: u32) -> Self {
        Self(Rc::new(RefCell::new(State {
            bodies: Vec::new(),
            small_frames: 0,
            changes: 0,
            stream_window,
            connection_window,
            growth: 0,
        })))
    }

    /// Returns the body of a message with these headers.
    pub(crate) fn body(&self, stream: RecvStream, headers: &HeaderMap) -> RecvBody {
        let remaining = content_length(headers).or_else(|| stream.is_end_stream().then_some(0));
        let queue = Queue { joined: BytesMut::new(), stream, reader: Waker::noop().clone() };
        let queue = Rc::new(RefCell::new(queue));
        self.0.borrow_mut().bodies.push(Rc::clone(&queue));
        RecvBody {
            receiver: self.clone(),
            queue,
            remaining,
            run: 0,
            last_read: None,
            has_paused: false,
            withheld: 0,
        }
    }

    pub(crate) fn has_bodies(&self) -> bool {
        !self.0.borrow().bodies.is_empty()
    }

    /// Records a frame that h2 has read.
    pub(crate) fn record(&self, frame: FrameHeader) {
        let state = &mut *self.0.borrow_mut();
        if frame.kind == DATA {
            state.changes += frame.length as usize;
            state.small_frames += u32::from(frame.length < SMALL_FRAME_LEN);
        }
    }

    /// Whether h2 must get no input until [`Self::poll_update`] has run.
    pub(crate) fn is_paused(&self) -> bool {
        self.0.borrow().small_frames >= MAX_SMALL_FRAMES
    }

    /// Joins small frames, and passes a new size of the connection's window to `resize`. Call it
    /// whenever h2 is pending, and poll h2 again if it is ready.
    pub(crate) fn poll_update(&self, resize: impl FnOnce(u32)) -> Poll<()> {
        let has_work = self.is_paused();
        let state = &mut *self.0.borrow_mut();
        if has_work {
            state.small_frames = 0;
            state.bodies.iter().for_each(|body| body.borrow_mut().join());
        }
        if state.changes >= UPDATE_LEN {
            resize(state.update());
        }
        if has_work { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl State {
    /// Adds what waiting bodies hold to the connection's window, so that half of it stays free.
    /// Returns that window.
    fn update(&mut self) -> u32 {
        self.changes = 0;
        let mut held = 0;
        for body in &self.bodies {
            held += body.borrow_mut().stream.flow_control().used_capacity();
        }
        self.set_growth(held.saturating_sub(self.connection_window as usize / 2));
        self.connection_window + self.growth as u32
    }

    fn set_growth(&mut self, bytes: usize) {
        let others = WORKER_GROWTH.get() - self.growth;
        self.growth = bytes.min(max_window_growth(others).max(self.growth));
        WORKER_GROWTH.set(others + self.growth);
    }
}

impl Queue {
    fn join(&mut self) {
        // h2 keeps one waker for each stream. It repeats an error or the end for the reader.
        let cx = &mut Context::from_waker(&self.reader);
        while let Poll::Ready(Some(Ok(data))) = self.stream.poll_data(cx) {
            self.joined.extend_from_slice(&data);
        }
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        self.reader.clone_from(cx.waker());
        let joined = match self.joined.len() {
            0 => return self.stream.poll_data(cx),
            1..=MIN_CHUNK => std::mem::take(&mut self.joined),
            _ => self.joined.split_to(MIN_CHUNK),
        };
        Poll::Ready(Some(Ok(joined.freeze())))
    }
}

/// A body that arrives on an HTTP/2 stream. h2 verifies that it matches `Content-Length`.
pub(crate) struct RecvBody {
    receiver: Receiver,
    queue: Rc<RefCell<Queue>>,
    remaining: Option<u64>,
    /// The bytes that were read since the reader last paused.
    run: usize,
    /// When the reader got data, unless it has waited for more since.
    last_read: Option<Instant>,
    has_paused: bool,
    /// The credit for bytes that were read, which the peer has not got back.
    withheld: u32,
}

impl Body for RecvBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Self { receiver, queue, remaining, run, last_read, has_paused, withheld } =
            self.get_mut();
        let now = Instant::now();
        if last_read.take().is_some_and(|time| now - time > MAX_PAUSE) {
            *run = 0;
            *has_paused = true;
        }
        let mut state = receiver.0.borrow_mut();
        let mut queue = queue.borrow_mut();
        match queue.poll_data(cx)? {
            Poll::Ready(Some(data)) => {
                let credit = *withheld + data.len() as u32;
                let is_slow = *has_paused && *run < MIN_RUN;
                *withheld = if is_slow {
                    // A peer that got no credit at all would run into its write timeout.
                    (*withheld + data.len() as u32 / 2).min(state.stream_window - MIN_STREAM_WINDOW)
                } else {
                    0
                };
                // This fails only if more is released than was received.
                let _ = queue.stream.flow_control().release_capacity((credit - *withheld) as usize);
                *remaining = remaining.map(|left| left.saturating_sub(data.len() as u64));
                *last_read = Some(now);
                *run = run.saturating_add(data.len());
                state.changes += data.len();
                Poll::Ready(Some(Ok(Frame::data(data))))
            }
            Poll::Ready(None) => {
                queue.stream.poll_trailers(cx).map(Result::transpose).map_ok(Frame::trailers)
            }
            Poll::Pending => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        let queue = self.queue.borrow();
        queue.joined.is_empty() && queue.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for RecvBody {
    fn drop(&mut self) {
        let mut queue = self.queue.borrow_mut();
        let credit = queue.joined.len() + self.withheld as usize;
        if credit > 0 {
            let _ = queue.stream.flow_control().release_capacity(credit);
        }
        let mut state = self.receiver.0.borrow_mut();
        state.bodies.retain(|body| !Rc::ptr_eq(body, &self.queue));
        if state.growth > 0 {
            state.changes += UPDATE_LEN;
            if state.bodies.is_empty() {
                state.set_growth(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body_util::BodyExt;
    use tokio::time::sleep;

    use super::*;

    const MAX: u32 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_holds_little_although_the_announced_window_never_shrinks() {
        let (client, server) = tokio::io::duplex(1 << 16);
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::post("https://a/").body(()).unwrap();
        let (_response, mut upload) = sender.send_request(request, false).unwrap();
        upload.send_data(vec![0; 8 << 20].into(), true).unwrap();
        let mut builder = h2::server::Builder::new();
        builder.initial_window_size(MAX).initial_connection_window_size(2 * MAX);
        let mut connection = builder.handshake::<_, Bytes>(server).await.unwrap();
        let (request, _reply) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(poll_fn(move |cx| connection.poll_closed(cx)));
        let receiver = Receiver::new(MAX, 2 * MAX);
        let mut body = receiver.body(request.into_body(), &HeaderMap::new());
        for (pause, expected) in [(300, 1..=MIN_STREAM_WINDOW), (1, MAX / 2..=MAX)] {
            let mut read = 0;
            while read < 3 << 20 {
                let frame = body.frame().await.unwrap().unwrap();
                read += frame.data_ref().unwrap().len();
                assert!(
                    pause == 1 || body.withheld as usize <= read / 2,
                    "the peer gets no credit"
                );
                sleep(Duration::from_millis(pause)).await;
            }
            let mut queue = body.queue.borrow_mut();
            queue.join();
            assert!(expected.contains(&(queue.joined.len() as u32)), "{}", queue.joined.len());
        }
    }
}
