//! Follows the frames of an HTTP/2 connection, for the state that h2 does not expose.

#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use super::stream::Resettable;
use crate::http::http2::{EarlyAck, Receiver};
use crate::http::http2_frames::{
    DATA, FrameHeader, FrameScanner, GOAWAY, MAX_FRAME_SIZE, SETTINGS, WINDOW_UPDATE,
};
use crate::http::upstream_error::UpstreamError;

// RFC 9113, sections 6.5.2 and 6.9.2.
const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
const MAX_HEADER_LIST_SIZE: [u8; 2] = [0, 6];
const INITIAL_WINDOW: i64 = 65_535;

/// How many bytes of a GOAWAY's debug data are kept.
const MAX_DEBUG_DATA: usize = 64;

/// The server's side of an HTTP/2 connection.
#[derive(Default)]
pub(super) struct Peer {
    has_sent_bytes: Cell<bool>,
    had_activity: Cell<bool>,
    /// `None` until the server's first SETTINGS frame.
    limits: Cell<Option<Limits>>,
    /// The connection's window updates, less the data that was sent.
    window_change: Cell<i64>,
    goaway: RefCell<Option<GoAway>>,
    read_error: Cell<Option<io::Error>>,
    is_closed: Cell<bool>,
    changed: Notify,
}

/// The limits that a server has announced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) streams: usize,
    pub(super) header_bytes: usize,
}

/// A received GOAWAY frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GoAway {
    pub(super) last_stream: u32,
    pub(super) reason: h2::Reason,
    pub(super) debug: String,
}

impl Peer {
    /// Waits until the server allows a stream, or has sent GOAWAY.
    ///
    /// # Errors
    ///
    /// The connection was closed before that.
    pub(super) async fn established(&self) -> Result<(), UpstreamError> {
        while self.limits().is_none_or(|limits| limits.streams == 0) && !self.has_sent_goaway() {
            if self.is_closed.get() {
                if self.has_sent_bytes.get() && self.limits().is_none() {
                    return Err(UpstreamError::Protocol(
                        "it does not speak HTTP/2: write http:// or https:// in its URL",
                    ));
                }
                let error = self.read_error.take();
                return Err(error.map_or(UpstreamError::Closed, UpstreamError::Io));
            }
            self.changed.notified().await;
        }
        Ok(())
    }

    /// Returns the current limits, or `None` before the first SETTINGS frame.
    pub(super) fn limits(&self) -> Option<Limits> {
        self.limits.get()
    }

    /// Returns how many bytes of request bodies the connection's flow control allows now.
    pub(super) fn send_window(&self) -> i64 {
        INITIAL_WINDOW.saturating_add(self.window_change.get())
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Whether the server has sent anything since the last call.
    pub(super) fn take_activity(&self) -> bool {
        self.had_activity.take()
    }

    pub(super) fn has_sent_goaway(&self) -> bool {
        self.goaway.borrow().is_some()
    }

    /// Returns the last GOAWAY frame.
    pub(super) fn goaway(&self) -> Option<GoAway> {
        self.goaway.borrow().clone()
    }

    /// Applies a frame of the connection. h2 closes the connection if it is malformed.
    fn receive(&self, kind: u8, payload: &[u8]) {
        let number =
            |offset: usize| payload.get(offset..)?.first_chunk().copied().map(u32::from_be_bytes);
        match (kind, number(0), number(4)) {
            (SETTINGS, ..) => self.apply_settings(payload),
            (WINDOW_UPDATE, Some(increment), _) => {
                self.change_window(without_flag(increment).into());
            }
            (GOAWAY, Some(last_stream), Some(code)) => {
                let debug = &payload[8..payload.len().min(8 + MAX_DEBUG_DATA)];
                self.goaway.replace(Some(GoAway {
                    last_stream: without_flag(last_stream),
                    reason: code.into(),
                    debug: String::from_utf8_lossy(debug).into_owned(),
                }));
                self.changed.notify_waiters();
            }
            _ => {}
        }
    }

    fn apply_settings(&self, payload: &[u8]) {
        let unlimited = Limits { streams: usize::MAX, header_bytes: usize::MAX };
        let mut limits = self.limits().unwrap_or(unlimited);
        for &[high, low, value @ ..] in payload.as_chunks::<6>().0 {
            let value = u32::from_be_bytes(value) as usize;
            match [high, low] {
                MAX_CONCURRENT_STREAMS => limits.streams = value,
                MAX_HEADER_LIST_SIZE => limits.header_bytes = value,
                _ => {}
            }
        }
        self.limits.set(Some(limits));
        self.changed.notify_waiters();
    }

    fn change_window(&self, change: i64) {
        self.window_change.set(self.window_change.get().saturating_add(change));
    }
}

/// Clears the reserved bit of a 31-bit number.
fn without_flag(number: u32) -> u32 {
    number & (u32::MAX >> 1)
}

/// A stream that updates a [`Peer`] from the bytes that pass through it.
pub(super) struct Observed {
    stream: Resettable,
    peer: Rc<Peer>,
    receiver: Receiver,
    early_ack: EarlyAck,
    incoming: Incoming,
    outgoing: FrameScanner,
}

impl Observed {
    pub(super) fn new(stream: Resettable, peer: Rc<Peer>, receiver: Receiver) -> Self {
        Self {
            stream,
            peer,
            receiver,
            early_ack: EarlyAck::new(0),
            incoming: Incoming::new(),
            outgoing: FrameScanner::for_client(),
        }
    }

    fn record_written(&mut self, bytes: &[u8]) {
        self.outgoing.scan_payloads(bytes, |head, _, is_last| {
            if is_last && head.kind == DATA {
                self.peer.change_window(-i64::from(head.length));
            }
        });
    }
}

impl Drop for Observed {
    fn drop(&mut self) {
        self.peer.is_closed.set(true);
        self.peer.changed.notify_waiters();
    }
}

impl AsyncRead for Observed {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, peer, receiver, early_ack, incoming, .. } = self.get_mut();
        if receiver.is_paused() {
            return Poll::Pending;
        }
        early_ack.poll_read(buffer, |buffer| {
            let before = buffer.filled().len();
            ready!(Pin::new(stream.inner()).poll_read(cx, buffer)).inspect_err(|error| {
                peer.read_error.set(Some(io::Error::new(error.kind(), error.to_string())));
            })?;
            let read = &buffer.filled()[before..];
            if !read.is_empty() {
                peer.has_sent_bytes.set(true);
                peer.had_activity.set(true);
                incoming.feed(read, peer, |frame| receiver.record(frame));
            }
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Observed {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write(cx, bytes))?;
        this.record_written(&bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, slices))?;
        let mut remaining = written;
        for slice in slices {
            let length = slice.len().min(remaining);
            this.record_written(&slice[..length]);
            remaining -= length;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

/// Collects the server's frames that belong to the connection rather than to a stream.
struct Incoming {
    scanner: FrameScanner,
    payload: Vec<u8>,
}

impl Incoming {
    fn new() -> Self {
        Self { scanner: FrameScanner::for_server(), payload: Vec::new() }
    }

    /// Applies each such frame that ends in `bytes` to `peer`. Calls `visit` for all frames.
    fn feed(&mut self, bytes: &[u8], peer: &Peer, visit: impl Fn(FrameHeader)) {
        self.scanner.scan_payloads(bytes, |head, part, is_last| {
            if is_last {
                visit(head);
            }
            if head.stream == 0 && head.length <= MAX_FRAME_SIZE {
                self.payload.extend_from_slice(part);
                if is_last {
                    peer.receive(head.kind, &self.payload);
                    self.payload.clear();
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, stream][..], payload].concat()
    }

    #[test]
    fn frames_are_found_however_the_bytes_are_split() {
        let bytes = [
            frame(SETTINGS, 0, &[0, 3, 0, 0, 0, 100, 0, 6, 0, 0, 32, 0]),
            frame(SETTINGS, 0, &[]),
            frame(DATA, 1, &frame(SETTINGS, 0, &[0, 6, 0, 0, 0, 1])),
            frame(WINDOW_UPDATE, 1, &[0, 0, 0, 9]),
            frame(WINDOW_UPDATE, 0, &[0x80, 0, 0, 1]),
            frame(SETTINGS, 0, &[0, 3, 0, 0, 0, 8]),
            frame(GOAWAY, 0, b"\0\0\0\x05\0\0\0\x0bcalm"),
            frame(GOAWAY, 0, b"short"),
        ]
        .concat();
        for length in 1..=bytes.len() {
            let peer = Peer::default();
            let mut incoming = Incoming::new();
            for chunk in bytes.chunks(length) {
                incoming.feed(chunk, &peer, drop);
            }
            assert_eq!(peer.limits(), Some(Limits { streams: 8, header_bytes: 8192 }));
            assert_eq!(peer.send_window(), INITIAL_WINDOW + 1);
            let reason = h2::Reason::ENHANCE_YOUR_CALM;
            assert_eq!(
                peer.goaway(),
                Some(GoAway { last_stream: 5, reason, debug: "calm".into() })
            );
        }
    }
}
