//! The I/O object that successive h2 instances of a connection share.

use std::cell::{RefCell, RefMut};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::frames;
use super::tracker::FrameTracker;
use crate::forward::metered::Metered;
use crate::http::http2::{EarlyAck, Receiver};
use crate::uploads::{is_memory_scarce, stream_window};

/// While memory is scarce, the streams get to pass their data on after this many bytes.
const MAX_TURN_LEN: usize = 64 * 1024;

/// A shared handle to a client connection, which outlives each h2 instance.
#[derive(Clone)]
pub(super) struct SharedIo(Rc<RefCell<Inner>>);

/// The handle of a stream, which does not keep the connection open.
pub(super) struct WeakIo(Weak<RefCell<Inner>>);

struct Inner {
    io: Metered,
    tracker: FrameTracker,
    receiver: Receiver,
    early_ack: EarlyAck,
    /// The bytes that were read since the last pause for [`MAX_TURN_LEN`].
    turn_len: usize,
    /// Whether h2 has read all available input.
    is_drained: bool,
    /// Whether anything was read since [`SharedIo::take_activity`].
    had_activity: bool,
    /// The input for h2 during a replay. Meanwhile its output is discarded.
    replay_input: Option<Bytes>,
    end: End,
}

/// The end of the input. It is held back until all requests before it are accepted, because h2
/// discards the others.
enum End {
    NotReached,
    Held(io::Result<()>),
    Released(io::Result<()>),
}

impl SharedIo {
    pub(super) fn new(io: Metered) -> Self {
        let tracker = FrameTracker::new();
        Self(Rc::new(RefCell::new(Inner {
            io,
            tracker,
            receiver: Receiver::new(stream_window()),
            early_ack: EarlyAck::new(frames::PREFACE.len()),
            turn_len: 0,
            is_drained: false,
            had_activity: false,
            replay_input: None,
            end: End::NotReached,
        })))
    }

    /// Returns the underlying connection, for use while there is no h2 instance.
    pub(super) fn inner(&self) -> RefMut<'_, Metered> {
        RefMut::map(self.0.borrow_mut(), |inner| &mut inner.io)
    }

    pub(super) fn downgrade(&self) -> WeakIo {
        WeakIo(Rc::downgrade(&self.0))
    }

    pub(super) fn receiver(&self) -> Receiver {
        self.0.borrow().receiver.clone()
    }

    pub(super) fn tracker(&self) -> RefMut<'_, FrameTracker> {
        RefMut::map(self.0.borrow_mut(), |inner| &mut inner.tracker)
    }

    /// Returns whether a new h2 instance could resume from here. If so, releases spare memory.
    pub(super) fn prepare_hibernation(&self) -> bool {
        let mut inner = self.0.borrow_mut();
        inner.is_drained && inner.tracker.prepare_hibernation()
    }

    /// Whether the client has sent anything since the last call.
    pub(super) fn take_activity(&self) -> bool {
        std::mem::take(&mut self.0.borrow_mut().had_activity)
    }

    /// Lets h2 read the end of the input. Returns whether that was held back, so that h2 must be
    /// polled again.
    pub(super) fn release_end(&self) -> bool {
        let end = &mut self.0.borrow_mut().end;
        let End::Held(result) = end else { return false };
        *end = End::Released(std::mem::replace(result, Ok(())));
        true
    }

    /// Detaches h2 from the client, and feeds it `replay_input` instead.
    pub(super) fn start_replay(&self, replay_input: Vec<u8>) {
        self.0.borrow_mut().replay_input = Some(replay_input.into());
    }

    /// Reattaches h2 to the client. Returns whether it has consumed all replay input.
    pub(super) fn end_replay(&self) -> bool {
        self.0.borrow_mut().replay_input.take().is_some_and(|remaining| remaining.is_empty())
    }

    /// Sends what h2 has written, as far as the client accepts it. Must follow each poll of h2.
    pub(super) fn send_frames(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.inner()).poll_flush(cx)
    }
}

impl WeakIo {
    /// Returns the last progress of a stream that has data to send.
    pub(super) fn last_progress(&self, stream: u32) -> Option<Instant> {
        let inner = self.0.upgrade()?;
        let Inner { io, tracker, .. } = &*inner.borrow();
        tracker.state.streams.last_progress(stream, io.activity().delivery())
    }
}

impl AsyncRead for SharedIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.borrow_mut();
        if let Some(replay_input) = &mut inner.replay_input {
            if replay_input.is_empty() {
                return Poll::Pending;
            }
            buffer.put_slice(&replay_input.split_to(replay_input.len().min(buffer.remaining())));
            return Poll::Ready(Ok(()));
        }
        if inner.receiver.is_paused() {
            inner.is_drained = false;
            return Poll::Pending;
        }
        match &mut inner.end {
            End::NotReached => {}
            End::Held(_) => return Poll::Pending,
            End::Released(result) => return Poll::Ready(std::mem::replace(result, Ok(()))),
        }
        if inner.turn_len >= MAX_TURN_LEN && is_memory_scarce() {
            inner.turn_len = 0;
            inner.is_drained = false;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let space = buffer.remaining();
        let result = ready!(inner.early_ack.poll_read(buffer, |buffer| {
            let before = buffer.filled().len();
            let read = Pin::new(&mut inner.io).poll_read(cx, buffer);
            inner.is_drained = read.is_pending();
            inner.had_activity |= read.is_ready();
            let uncredited = inner.tracker.state.uncredited;
            inner.tracker.received(&buffer.filled()[before..], |head| {
                inner.receiver.record(head);
                if matches!(head.kind, frames::DATA | frames::HEADERS) {
                    inner.io.activity().record_upload();
                }
            });
            if inner.tracker.state.uncredited < uncredited {
                inner.io.activity().record_credit();
            }
            read
        }));
        inner.turn_len = inner.turn_len.saturating_add(space - buffer.remaining());
        let is_end = result.is_err() || (space > 0 && buffer.remaining() == space);
        // The last requests of a flood are not served.
        if is_end && inner.io.activity().abuse().is_none() {
            inner.io.activity().record_close();
            inner.end = End::Held(result);
            return Poll::Pending;
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for SharedIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let inner = &mut *self.0.borrow_mut();
        if inner.replay_input.is_some() {
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        let written = ready!(inner.io.poll_join(cx, slices))?;
        let before = inner.tracker.state.streams.written;
        let mut remaining = written;
        for slice in slices {
            let len = remaining.min(slice.len());
            inner.tracker.sent(&slice[..len]);
            remaining -= len;
        }
        if inner.tracker.state.streams.written != before {
            inner.io.activity().mark_undelivered();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.borrow().io.is_write_vectored()
    }

    /// Does nothing, because h2 flushes nearly every `DATA` frame. See [`SharedIo::send_frames`].
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self.0.borrow_mut() {
            Inner { replay_input: Some(_), .. } => Poll::Ready(Ok(())),
            Inner { io, .. } => Pin::new(io).poll_shutdown(cx),
        }
    }
}
