//! Reads and writes HTTP/3 frames (RFC 9114, section 7).

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use quinn_proto::VarInt;
use quinn_proto::coding::Codec;

use super::error::{Code, Error};
use crate::http::body::StallTimer;
use crate::quic::{RecvStream, SendStream};

pub(super) const DATA: u64 = 0;
pub(super) const HEADERS: u64 = 1;
pub(super) const CANCEL_PUSH: u64 = 3;
pub(super) const SETTINGS: u64 = 4;
pub(super) const GOAWAY: u64 = 7;
pub(super) const MAX_PUSH_ID: u64 = 13;

/// Shorter payloads are copied into the buffer of the frame header. Otherwise they would keep their
/// whole backing buffer alive until the client acknowledges them.
const COPY_THRESHOLD: usize = 1024;

pub(super) const UNEXPECTED: Error =
    Error::Connection(Code::FrameUnexpected, "a frame that is not allowed on this stream");
const TRUNCATED: Error = Error::Connection(Code::Frame, "a stream ends inside a frame");

/// Whether HTTP/3 defines this frame type, or reserves it because HTTP/2 uses it. Unknown types are
/// skipped.
pub(super) fn is_known(kind: u64) -> bool {
    matches!(kind, 0..=9 | MAX_PUSH_ID)
}

/// Reads a stream frame by frame, and buffers only what the caller asks for.
pub(super) struct Reader {
    stream: RecvStream,
    buffered: Bytes,
    /// A partial varint sequence, or a partial payload that is being collected.
    partial: Vec<u8>,
    /// The unread length of the current frame's payload.
    left: u64,
}

impl Reader {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self { stream, buffered: Bytes::new(), partial: Vec::new(), left: 0 }
    }

    pub(super) fn stop(self, code: Code) {
        self.stream.stop(code as u32);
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

    /// Returns the whole payload, or an error if it is longer than `max`.
    pub(super) fn poll_payload(
        &mut self,
        cx: &Context<'_>,
        max: usize,
    ) -> Poll<Result<Bytes, Error>> {
        if self.left + self.partial.len() as u64 > max as u64 {
            return Poll::Ready(Err(Error::TooLarge));
        }
        while self.left > 0 {
            let part = ready!(self.poll_chunk(cx))?;
            if self.left == 0 && self.partial.is_empty() {
                return Poll::Ready(Ok(part));
            }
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

    /// Discards the rest of the stream.
    pub(super) async fn discard(&mut self) -> Result<(), Error> {
        while poll_fn(|cx| self.stream.poll_read(cx)).await?.is_some() {}
        Ok(())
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

/// Writes frames, and fails if the client accepts no data before `stall` expires.
pub(super) struct Writer {
    pub(super) stream: SendStream,
    pub(super) stall: StallTimer,
}

impl Writer {
    pub(super) async fn frame(&mut self, kind: u64, mut payload: Bytes) -> Result<(), Error> {
        let mut head = encode_varints(&[kind, payload.len() as u64]);
        if payload.len() < COPY_THRESHOLD {
            head.extend_from_slice(&std::mem::take(&mut payload));
        }
        self.write([head.into(), payload]).await
    }

    pub(super) async fn write<const N: usize>(
        &mut self,
        mut parts: [Bytes; N],
    ) -> Result<(), Error> {
        poll_fn(|cx| {
            while let Some(first) = parts.iter().position(|part| !part.is_empty()) {
                if self.stream.poll_write(cx, &mut parts[first..])?.is_pending() {
                    // quinn reports a blocked stream before it reports a stopped one, so check for
                    // that too.
                    let _ = self.stream.poll_end(cx)?;
                    return self.stall.poll_stalled(cx).map(|()| Err(Error::Stalled));
                }
                self.stall.reset();
            }
            Poll::Ready(Ok(()))
        })
        .await
    }
}
