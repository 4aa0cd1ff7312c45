//! Receives the bodies of an HTTP/2 connection, and returns their flow control credit.
//!
//! The streams' window is announced once, because common peers mishandle a `SETTINGS` frame while
//! streams are open. A body whose reader has paused returns less credit instead.
//!
//! h2 also needs hundreds of bytes for each waiting frame, however short. Reading therefore pauses
//! after a batch of small frames, until those that are still waiting have been joined. The frames
//! of a waiting upload are joined too, because each keeps a buffer of twice its size alive.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use crate::http::headers::content_length;
use crate::http::http2_frames::{DATA, FrameHeader};
use crate::pace::MIN_CHUNK;
use crate::uploads::{self, Charge};

/// The part of its window that the stream of a slow reader keeps.
const MIN_STREAM_WINDOW: u32 = 64 * 1024;

/// Turns off h2's limit on small frames, which a peer can't know. That on empty ones stays.
pub(crate) const DATA_FRAME_BUDGET: usize = usize::MAX;

/// Frames are joined after this many that are shorter than [`SMALL_FRAME_LEN`].
const MAX_SMALL_FRAMES: u32 = 128;
const SMALL_FRAME_LEN: u32 = 1024;

/// The bytes to read without a pause to regain the whole window. Socket buffers hold fewer.
const MIN_RUN: usize = 320 * 1024;
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// The receiving side of a connection.
#[derive(Clone)]
pub(crate) struct Receiver(Rc<RefCell<State>>);

struct State {
    bodies: Vec<Rc<RefCell<Queue>>>,
    small_frames: u32,
    /// The bytes that have arrived since the last [`Receiver::update_charges`].
    arrived: usize,
    stream_window: u32,
}

/// The unread part of a body.
struct Queue {
    /// Joined frames, which precede those in `stream`. They still count against the windows.
    joined: VecDeque<Vec<u8>>,
    stream: RecvStream,
    reader: Waker,
    charge: Option<Rc<Charge>>,
    /// Whether the reader has asked for data since the last [`Receiver::update_charges`].
    is_read: bool,
    /// The announced length, and the bytes that were read.
    length: Option<u64>,
    read: u64,
    /// The credit for bytes that were read, which the peer has not got back.
    withheld: u32,
}

impl Receiver {
    pub(crate) fn new(stream_window: u32) -> Self {
        Self(Rc::new(RefCell::new(State {
            bodies: Vec::new(),
            small_frames: 0,
            arrived: 0,
            stream_window,
        })))
    }

    /// Returns the body of a message with these headers.
    pub(crate) fn body(&self, stream: RecvStream, headers: &HeaderMap) -> RecvBody {
        let length = content_length(headers).or_else(|| stream.is_end_stream().then_some(0));
        let queue = Rc::new(RefCell::new(Queue {
            joined: VecDeque::new(),
            stream,
            reader: Waker::noop().clone(),
            charge: None,
            is_read: true,
            length,
            read: 0,
            withheld: 0,
        }));
        self.0.borrow_mut().bodies.push(Rc::clone(&queue));
        RecvBody { receiver: self.clone(), queue, run: 0, last_read: None, has_paused: false }
    }

    pub(crate) fn has_bodies(&self) -> bool {
        !self.0.borrow().bodies.is_empty()
    }

    /// Records a frame that h2 has read.
    pub(crate) fn record(&self, frame: FrameHeader) {
        let state = &mut *self.0.borrow_mut();
        if frame.kind == DATA {
            state.arrived = state.arrived.saturating_add(frame.length as usize);
            state.small_frames += u32::from(frame.length < SMALL_FRAME_LEN);
        }
    }

    /// Whether h2 must get no input until [`Self::poll_join`] has run.
    pub(crate) fn is_paused(&self) -> bool {
        self.0.borrow().small_frames >= MAX_SMALL_FRAMES
    }

    /// Joins small frames. Call it whenever h2 is pending, and poll h2 again if it is ready.
    pub(crate) fn poll_join(&self) -> Poll<()> {
        if !self.is_paused() {
            return Poll::Pending;
        }
        let state = &mut *self.0.borrow_mut();
        state.small_frames = 0;
        for body in &state.bodies {
            body.borrow_mut().join();
        }
        Poll::Ready(())
    }

    /// Counts the data that has arrived for uploads. Call it after h2 was polled.
    pub(crate) fn update_charges(&self) {
        let state = &mut *self.0.borrow_mut();
        if state.arrived < MIN_CHUNK {
            return;
        }
        state.arrived = 0;
        for body in &state.bodies {
            let mut queue = body.borrow_mut();
            let is_waiting = !std::mem::take(&mut queue.is_read);
            if queue.charge.is_some() && (is_waiting || uploads::is_memory_scarce()) {
                queue.join();
            }
            queue.update_charge();
        }
    }
}

impl Queue {
    fn update_charge(&mut self) {
        if let Some(charge) = &self.charge {
            let used = self.stream.flow_control().used_capacity();
            charge.set_unread(used.saturating_sub(self.withheld as usize));
        }
    }

    /// Moves the frames that h2 holds to `joined`. Returns whether they were the last ones.
    fn join(&mut self) -> bool {
        // h2 keeps one waker for each stream. It repeats an error or the end for the reader.
        let cx = &mut Context::from_waker(&self.reader);
        loop {
            match self.stream.poll_data(cx) {
                Poll::Ready(Some(Ok(data))) => append(&mut self.joined, &data),
                Poll::Ready(None) => return true,
                Poll::Ready(Some(Err(_))) | Poll::Pending => return false,
            }
        }
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        self.reader.clone_from(cx.waker());
        self.is_read = true;
        match self.joined.pop_front() {
            Some(chunk) => Poll::Ready(Some(Ok(chunk.into()))),
            None => self.stream.poll_data(cx),
        }
    }
}

/// A body that arrives on an HTTP/2 stream. h2 verifies that it matches `Content-Length`.
pub(crate) struct RecvBody {
    receiver: Receiver,
    queue: Rc<RefCell<Queue>>,
    /// The bytes that were read since the reader last paused.
    run: usize,
    /// When the reader got data, unless it has waited for more since.
    last_read: Option<Instant>,
    has_paused: bool,
}

impl RecvBody {
    /// Whether the body's end has arrived. h2 shows that only to a reader.
    pub(crate) fn has_arrived(&self) -> bool {
        self.queue.borrow_mut().join()
    }

    /// Counts the unread bytes in `charge`.
    pub(crate) fn set_charge(&self, charge: &Rc<Charge>) {
        let mut queue = self.queue.borrow_mut();
        queue.charge = Some(Rc::clone(charge));
        queue.update_charge();
    }
}

impl Body for RecvBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Self { receiver, queue, run, last_read, has_paused } = self.get_mut();
        let now = Instant::now();
        if last_read.take().is_some_and(|time| now - time > MAX_PAUSE) {
            *run = 0;
            *has_paused = true;
        }
        let queue = &mut *queue.borrow_mut();
        match queue.poll_data(cx)? {
            Poll::Ready(Some(data)) => {
                let credit = queue.withheld + data.len() as u32;
                let is_slow = *has_paused && *run < MIN_RUN;
                queue.withheld = if is_slow {
                    // A peer that got no credit at all would run into its write timeout.
                    let withheld = queue.withheld + data.len() as u32 / 2;
                    withheld.min(receiver.0.borrow().stream_window - MIN_STREAM_WINDOW)
                } else {
                    0
                };
                let released = (credit - queue.withheld) as usize;
                // This fails only if more is released than was received.
                let _ = queue.stream.flow_control().release_capacity(released);
                queue.read += data.len() as u64;
                *last_read = Some(now);
                *run = run.saturating_add(data.len());
                queue.update_charge();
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
        let Queue { length, read, .. } = *self.queue.borrow();
        length.map_or_else(SizeHint::default, |it| SizeHint::with_exact(it.saturating_sub(read)))
    }
}

impl Drop for RecvBody {
    fn drop(&mut self) {
        let mut state = self.receiver.0.borrow_mut();
        state.bodies.retain(|body| !Rc::ptr_eq(body, &self.queue));
        let mut queue = self.queue.borrow_mut();
        let credit = queue.joined.iter().map(Vec::len).sum::<usize>() + queue.withheld as usize;
        if credit > 0 {
            let _ = queue.stream.flow_control().release_capacity(credit);
        }
    }
}

/// Copies `data` into chunks of [`MIN_CHUNK`] bytes, which waste no memory.
fn append(chunks: &mut VecDeque<Vec<u8>>, mut data: &[u8]) {
    while !data.is_empty() {
        let mut chunk = chunks.pop_back_if(|it| it.len() < MIN_CHUNK).unwrap_or_default();
        let (part, rest) = data.split_at(data.len().min(MIN_CHUNK - chunk.len()));
        chunk.reserve_exact((chunk.len() + part.len()).next_power_of_two() - chunk.len());
        chunk.extend_from_slice(part);
        chunks.push_back(chunk);
        data = rest;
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
        let receiver = Receiver::new(MAX);
        let mut body = receiver.body(request.into_body(), &HeaderMap::new());
        for (pause, expected) in [(300, 1..=MIN_STREAM_WINDOW), (1, MAX / 2..=MAX)] {
            let mut read = 0;
            while read < 3 << 20 {
                let frame = body.frame().await.unwrap().unwrap();
                read += frame.data_ref().unwrap().len();
                assert!(
                    pause == 1 || body.queue.borrow().withheld as usize <= read / 2,
                    "the peer gets no credit"
                );
                sleep(Duration::from_millis(pause)).await;
            }
            let mut queue = body.queue.borrow_mut();
            queue.join();
            let held: usize = queue.joined.iter().map(Vec::len).sum();
            assert!(expected.contains(&(held as u32)), "{held}");
        }
    }
}
