//! Reads and writes HTTP/3 frames (RFC 9114, section 7).

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use quinn_proto::VarInt;
use quinn_proto::coding::Codec;

use super::error::{Code, Error};
use crate::http::body::{Backlog, StallTimer};
use crate::quic::{Delivery, RecvStream, SendStream, StreamError};

pub(super) const DATA: u64 = 0;
pub(super) const HEADERS: u64 = 1;
pub(super) const CANCEL_PUSH: u64 = 3;
pub(super) const SETTINGS: u64 = 4;
pub(super) const GOAWAY: u64 = 7;
pub(super) const MAX_PUSH_ID: u64 = 13;

/// Shorter payloads are copied into the buffer of the frame header. Otherwise they would keep their
/// whole backing buffer alive until the client acknowledges them.
const COPY_THRESHOLD: usize = 1024;

/// The delivery of a body is tracked in pieces of this size.
const PIECE_LEN: usize = 32 * 1024;

pub(super) const UNEXPECTED: Error =
    Error::Connection(Code::FrameUnexpected, "a frame that is not allowed on this stream");
const TRUNCATED: Error = Error::Connection(Code::Frame, "a stream ends inside a frame");

/// Whether HTTP/3 defines this frame type, or reserves it because HTTP/2 uses it. Unknown types are
/// skipped.
pub(super) fn is_known(kind: u64) -> bool {
    matches!(kind, 0..=9 | MAX_PUSH_ID)
}

/// Reads a stream frame by frame, and buffers only what the caller asks for.
pub(super) struct Reader<S = RecvStream> {
    stream: S,
    buffered: Bytes,
    /// A partial varint sequence, or a partial payload that is being collected.
    partial: Vec<u8>,
    /// The unread length of the current frame's payload.
    left: u64,
}

impl Reader {
    /// Sets the error code with which the stream is stopped when this is dropped.
    pub(super) fn set_stop_code(&mut self, code: Code) {
        self.stream.set_stop_code(code as u32);
    }

    /// Returns the stream, whose bytes only this reader may take.
    pub(super) fn stream(&mut self) -> &mut RecvStream {
        &mut self.stream
    }
}

impl<S: Source> Reader<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, buffered: Bytes::new(), partial: Vec::new(), left: 0 }
    }

    /// Returns the length of the payload that is about to be read, or an error if it is longer than
    /// `max`.
    pub(super) fn payload_len(&self, max: usize) -> Result<usize, Error> {
        usize::try_from(self.left).ok().filter(|&length| length <= max).ok_or(Error::TooLarge)
    }

    pub(super) fn left(&self) -> u64 {
        self.left
    }

    /// Skips the rest of the current frame and returns the type of the next one, or `None` at the
    /// end of the stream.
    pub(super) fn poll_frame(&mut self, cx: &Context<'_>) -> Poll<Result<Option<u64>, Error>> {
        while self.left > 0 {
            ready!(self.poll_chunk(cx))?;
        }
        let Some([kind, length]) = ready!(self.poll_varints(cx))? else {
            return Poll::Ready(Ok(None));
        };
        self.left = length;
        Poll::Ready(Ok(Some(kind)))
    }

    /// Returns the next chunk of the payload, which must not be exhausted.
    pub(super) fn poll_chunk(&mut self, cx: &Context<'_>) -> Poll<Result<Bytes, Error>> {
        if !ready!(self.poll_fill(cx))? {
            return Poll::Ready(Err(TRUNCATED));
        }
        let length = usize::try_from(self.left).unwrap_or(usize::MAX).min(self.buffered.len());
        self.left -= length as u64;
        Poll::Ready(Ok(self.buffered.split_to(length)))
    }

    /// Returns the whole payload. The caller must have checked its length.
    pub(super) fn poll_payload(&mut self, cx: &Context<'_>) -> Poll<Result<Bytes, Error>> {
        while self.left > 0 {
            let part = ready!(self.poll_chunk(cx))?;
            if self.left == 0 && self.partial.is_empty() {
                return Poll::Ready(Ok(part));
            }
            self.partial.reserve_exact(part.len() + self.left as usize);
            self.partial.extend_from_slice(&part);
        }
        Poll::Ready(Ok(std::mem::take(&mut self.partial).into()))
    }

    /// Reads `N` varints (RFC 9000, section 16). Returns `None` if the stream ends before the
    /// first.
    pub(super) fn poll_varints<const N: usize>(
        &mut self,
        cx: &Context<'_>,
    ) -> Poll<Result<Option<[u64; N]>, Error>> {
        loop {
            if !ready!(self.poll_fill(cx))? {
                return Poll::Ready(if self.partial.is_empty() {
                    Ok(None)
                } else {
                    Err(TRUNCATED)
                });
            }
            self.partial.push(self.buffered.get_u8());
            if let Some(numbers) = decode_varints(&mut &self.partial[..]) {
                self.partial.clear();
                return Poll::Ready(Ok(Some(numbers)));
            }
        }
    }

    /// Reads a byte of a stream that has no frames. Returns `None` at its end.
    pub(super) async fn byte(&mut self) -> Result<Option<u8>, Error> {
        Ok(poll_fn(|cx| self.poll_fill(cx)).await?.then(|| self.buffered.get_u8()))
    }

    /// Waits for buffered input. Returns false at the end of the stream.
    fn poll_fill(&mut self, cx: &Context<'_>) -> Poll<Result<bool, Error>> {
        while self.buffered.is_empty() {
            let Some(bytes) = ready!(self.stream.poll_read(cx))? else {
                return Poll::Ready(Ok(false));
            };
            self.buffered = bytes;
        }
        Poll::Ready(Ok(true))
    }
}

/// The input of a [`Reader`]. The fuzz target has no QUIC connection.
pub(super) trait Source {
    /// Returns the next bytes, or `None` at the end of the stream.
    fn poll_read(&mut self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>>;
}

impl Source for RecvStream {
    fn poll_read(&mut self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        Self::poll_read(self, cx)
    }
}

/// Decodes `N` varints from the front of `bytes`. Returns `None` if the input is truncated.
pub(super) fn decode_varints<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = VarInt::decode(bytes).ok()?.into();
    }
    Some(numbers)
}

/// Encodes varints, which must be below 2⁶².
pub(super) fn encode_varints(numbers: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16);
    for &number in numbers {
        VarInt::from_u64(number).unwrap_or(VarInt::MAX).encode(&mut bytes);
    }
    bytes
}

/// Writes frames. Fails if the stream's window stays closed, or the whole connection delivers
/// nothing, until `stall` expires.
pub(super) struct Writer {
    pub(super) stream: SendStream,
    pub(super) stall: StallTimer,
    /// The progress of the payloads of `DATA` frames.
    delivery: Delivery,
    /// The buffers that are being written. They are kept here if the write fails, because dropping
    /// them would count them as acknowledged.
    parts: [Bytes; 2],
}

impl Writer {
    pub(super) fn new(stream: SendStream, stall: StallTimer) -> Self {
        Self { stream, stall, delivery: Delivery::default(), parts: Default::default() }
    }

    /// Writes a frame other than `DATA`.
    pub(super) async fn frame(&mut self, kind: u64, payload: &[u8]) -> Result<(), Error> {
        let mut frame = encode_varints(&[kind, payload.len() as u64]);
        frame.extend_from_slice(payload);
        self.write([frame.into(), Bytes::new()]).await
    }

    /// Writes a `DATA` frame. The copy of a small payload takes its place in `backlog`.
    pub(super) async fn data(
        &mut self,
        mut payload: Bytes,
        backlog: Option<&Backlog>,
    ) -> Result<(), Error> {
        let mut head = encode_varints(&[DATA, payload.len() as u64]);
        if payload.len() < COPY_THRESHOLD {
            head.extend_from_slice(&payload);
            let mut frame = self.delivery.track(head, payload.len());
            if let Some(backlog) = backlog {
                frame = backlog.track(frame);
            }
            return self.write([frame, Bytes::new()]).await;
        }
        let mut head = Bytes::from(head);
        while !payload.is_empty() {
            let length = payload.len().min(PIECE_LEN);
            let piece = self.delivery.track(payload.split_to(length), length);
            self.write([std::mem::take(&mut head), piece]).await?;
        }
        Ok(())
    }

    pub(super) async fn write(&mut self, parts: [Bytes; 2]) -> Result<(), Error> {
        self.parts = parts;
        poll_fn(|cx| {
            // Another stream may have used the connection's credit first.
            if !self.stream.is_blocked() {
                self.stall.reset();
            }
            while let Some(first) = self.parts.iter().position(|part| !part.is_empty()) {
                if self.stream.poll_write(cx, &mut self.parts[first..])?.is_pending() {
                    // quinn reports a blocked stream before it reports a stopped one, so check for
                    // that too.
                    let _ = self.stream.poll_end(cx)?;
                    return self.poll_stalled(cx);
                }
                self.stall.reset();
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Ends the stream, and waits until the client has acknowledged all of it.
    pub(super) async fn finish(&mut self) -> Result<(), Error> {
        self.stream.finish();
        poll_fn(|cx| match self.stream.poll_end(cx)? {
            Poll::Ready(()) => Poll::Ready(Ok(())),
            Poll::Pending => self.poll_stalled(cx),
        })
        .await
    }

    pub(super) fn delivery(&self) -> &Delivery {
        &self.delivery
    }

    /// Whether the client may have received all data that it has not acknowledged.
    pub(super) fn may_be_delivered(&self) -> bool {
        self.parts.iter().all(Bytes::is_empty)
            && self.delivery.unacknowledged() <= self.stream.congestion_window() + PIECE_LEN as u64
    }

    pub(super) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        // Data that quinn has accepted is within the windows, and only waits for its turn.
        let is_queued = self.parts.iter().all(Bytes::is_empty)
            || self.delivery.unacknowledged() > PIECE_LEN as u64;
        let last_progress = || {
            let shared = self.stream.connection_progress().filter(|_| is_queued);
            shared.max(self.delivery.last_progress())
        };
        self.stall.poll_undelivered(cx, last_progress).map(|()| Err(Error::Stalled))
    }
}
