//! The frames on a stream of HTTP/3 (RFC 9114, section 7).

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

/// A shorter payload is copied behind its head. Otherwise it would keep the whole buffer that it is
/// a part of until the client acknowledges it.
const COPIED: usize = 1024;

pub(super) const UNEXPECTED: Error =
    Error::Connection(Code::FrameUnexpected, "a frame that is not allowed on this stream");
const CUT: Error = Error::Connection(Code::Frame, "a stream ends inside a frame");

/// Whether HTTP/3 defines this type, or forbids it because HTTP/2 has it. Others are skipped.
pub(super) fn is_known(kind: u64) -> bool {
    matches!(kind, 0..=9 | MAX_PUSH_ID)
}

/// Reads a stream frame by frame. It keeps no more than it is asked for.
pub(super) struct Reader {
    stream: RecvStream,
    arrived: Bytes,
    /// The beginning of numbers, or of a payload that is wanted as a whole.
    begun: Vec<u8>,
    /// How much of the current frame's payload has not been taken.
    left: u64,
}

impl Reader {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self { stream, arrived: Bytes::new(), begun: Vec::new(), left: 0 }
    }

    pub(super) fn stop(self, code: Code) {
        self.stream.stop(code as u32);
    }

    pub(super) fn left(&self) -> u64 {
        self.left
    }

    /// The type of the next frame; `None` at the end of the stream. What is left of the frame
    /// before is skipped.
    pub(super) fn poll_frame(&mut self, cx: &Context<'_>) -> Poll<Result<Option<u64>, Error>> {
        while self.left > 0 {
            ready!(self.poll_part(cx))?;
        }
        let Some([kind, length]) = ready!(self.poll_numbers(cx))? else {
            return Poll::Ready(Ok(None));
        };
        self.left = length;
        Poll::Ready(Ok(Some(kind)))
    }

    /// The next part of the payload, of which something must be left.
    pub(super) fn poll_part(&mut self, cx: &Context<'_>) -> Poll<Result<Bytes, Error>> {
        if !ready!(self.poll_arrived(cx))? {
            return Poll::Ready(Err(CUT));
        }
        let length = usize::try_from(self.left).unwrap_or(usize::MAX).min(self.arrived.len());
        self.left -= length as u64;
        Poll::Ready(Ok(self.arrived.split_to(length)))
    }

    /// The whole payload, unless it is longer than `most`.
    pub(super) fn poll_payload(
        &mut self,
        cx: &Context<'_>,
        most: usize,
    ) -> Poll<Result<Bytes, Error>> {
        if self.left + self.begun.len() as u64 > most as u64 {
            return Poll::Ready(Err(Error::TooLarge));
        }
        while self.left > 0 {
            let part = ready!(self.poll_part(cx))?;
            if self.left == 0 && self.begun.is_empty() {
                return Poll::Ready(Ok(part));
            }
            self.begun.extend_from_slice(&part);
        }
        Poll::Ready(Ok(std::mem::take(&mut self.begun).into()))
    }

    /// The next `N` numbers (RFC 9000, section 16); `None` if the stream ends before the first.
    pub(super) fn poll_numbers<const N: usize>(
        &mut self,
        cx: &Context<'_>,
    ) -> Poll<Result<Option<[u64; N]>, Error>> {
        loop {
            if !ready!(self.poll_arrived(cx))? {
                return Poll::Ready(if self.begun.is_empty() { Ok(None) } else { Err(CUT) });
            }
            self.begun.push(self.arrived.get_u8());
            if let Some(numbers) = numbers(&mut &self.begun[..]) {
                self.begun.clear();
                return Poll::Ready(Ok(Some(numbers)));
            }
        }
    }

    /// Discards all up to the end of the stream.
    pub(super) async fn discard(&mut self) -> Result<(), Error> {
        while poll_fn(|cx| self.stream.poll_read(cx)).await?.is_some() {}
        Ok(())
    }

    /// Ready with false at the end of the stream.
    fn poll_arrived(&mut self, cx: &Context<'_>) -> Poll<Result<bool, Error>> {
        while self.arrived.is_empty() {
            let Some(bytes) = ready!(self.stream.poll_read(cx))? else {
                return Poll::Ready(Ok(false));
            };
            self.arrived = bytes;
        }
        Poll::Ready(Ok(true))
    }
}

/// Takes `N` numbers from the front of `bytes`; `None` if they are not all there.
pub(super) fn numbers<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = VarInt::decode(bytes).ok()?.into();
    }
    Some(numbers)
}

/// The bytes of these numbers, which must be below 2⁶².
pub(super) fn bytes_of(numbers: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16);
    for &number in numbers {
        VarInt::from_u64(number).unwrap_or(VarInt::MAX).encode(&mut bytes);
    }
    bytes
}

/// Writes frames to a client that must take something of them in each `stall`.
pub(super) struct Writer {
    pub(super) stream: SendStream,
    pub(super) stall: StallTimer,
}

impl Writer {
    pub(super) async fn frame(&mut self, kind: u64, mut payload: Bytes) -> Result<(), Error> {
        let mut head = bytes_of(&[kind, payload.len() as u64]);
        if payload.len() < COPIED {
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
                    // The library says that it is blocked before it says that it is cancelled.
                    let _ = self.stream.poll_end(cx)?;
                    return self.stall.poll_stalled(cx).map(|()| Err(Error::Stalled));
                }
                self.stall.moved();
            }
            Poll::Ready(Ok(()))
        })
        .await
    }
}
