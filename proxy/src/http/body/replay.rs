//! Keeps the part of a request body that was sent, in case the upstream does not process it.

use std::cell::Cell;
use std::mem;
use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body, Frame};

use super::{BodyError, ClientBody};
use crate::uploads::memory_share;

/// The most bytes that are kept of one body. This exceeds the usual flow control window of 64 KiB,
/// so it often covers all that was sent of a larger upload.
const MAX_BODY_BYTES: usize = 256 * 1024;

/// Bodies up to this size are always kept, so that stalled uploads can't make other requests fail.
const MAX_SMALL_BODY_BYTES: usize = 16 * 1024;

/// The most memory that a worker uses for all larger bodies.
const MAX_WORKER_BYTES: usize = 32 << 20;

thread_local! {
    static WORKER_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The sum of [`WORKER_BYTES`], which must fit the memory limit too.
static PROCESS_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A copy of the frames that were read from a body.
#[derive(Default)]
pub(super) struct Recording {
    data: Vec<u8>,
    trailers: Option<HeaderMap>,
    is_complete: bool,
    /// This recording's share of [`WORKER_BYTES`].
    reserved: usize,
}

impl Recording {
    /// Adds a frame, or the end of the body. Returns `false` if that would exceed a limit.
    pub(super) fn push(&mut self, frame: Option<&Frame<Bytes>>) -> bool {
        let Some(data) = frame.and_then(Frame::data_ref) else {
            if let Some(trailers) = frame.and_then(Frame::trailers_ref) {
                self.trailers = Some(trailers.clone());
            }
            self.is_complete = true;
            return true;
        };
        let length = self.data.len() + data.len();
        let capacity = length.next_power_of_two();
        let reserved = if length > MAX_SMALL_BODY_BYTES { capacity } else { 0 };
        let total = WORKER_BYTES.get() - self.reserved + reserved;
        if length > MAX_BODY_BYTES || total > MAX_WORKER_BYTES {
            return false;
        }
        if reserved > self.reserved {
            let grow =
                |used| Some(used + reserved - self.reserved).filter(|it| *it <= memory_share());
            if PROCESS_BYTES.try_update(Relaxed, Relaxed, grow).is_err() {
                return false;
            }
        }
        WORKER_BYTES.set(total);
        self.reserved = reserved;
        // Copied, because a small frame can keep a large read buffer alive.
        self.data.reserve_exact(capacity - self.data.len());
        self.data.extend_from_slice(data);
        true
    }

    /// Returns the whole body: the recorded frames, followed by the unread `rest`.
    pub(super) fn replay(mut self, rest: ClientBody) -> Replay {
        Replay {
            data: mem::take(&mut self.data).into(),
            trailers: self.trailers.take(),
            rest: if self.is_complete { ClientBody::default() } else { rest },
        }
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        if self.reserved > 0 {
            WORKER_BYTES.set(WORKER_BYTES.get() - self.reserved);
            PROCESS_BYTES.fetch_sub(self.reserved, Relaxed);
        }
    }
}

/// A body whose first frames come from a [`Recording`].
pub(super) struct Replay {
    data: Bytes,
    trailers: Option<HeaderMap>,
    pub(super) rest: ClientBody,
}

impl Body for Replay {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if !self.data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(mem::take(&mut self.data)))));
        }
        match self.trailers.take() {
            Some(trailers) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.trailers.is_none() && self.rest.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recordings_are_limited_per_body_and_per_worker() {
        let full = Frame::data(Bytes::from(vec![0; MAX_BODY_BYTES]));
        let byte = Frame::data(Bytes::from("x"));
        let mut recordings = Vec::new();
        for _ in 0..MAX_WORKER_BYTES / MAX_BODY_BYTES {
            let mut recording = Recording::default();
            assert!(recording.push(Some(&full)));
            assert!(!recording.push(Some(&byte)));
            recordings.push(recording);
        }
        let mut small = Recording::default();
        assert!(small.push(Some(&Frame::data(Bytes::from(vec![0; MAX_SMALL_BODY_BYTES])))));
        assert!(!small.push(Some(&byte)));
        recordings.pop();
        assert!(Recording::default().push(Some(&full)));
    }
}
