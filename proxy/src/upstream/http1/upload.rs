//! Writes a request whose body has a known length.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use hyper::body::Body;
use tokio::io::AsyncWrite;

use crate::http::body::RequestBody;
use crate::upstream::stream::Stream;

/// The most chunks in one write.
const MAX_CHUNKS: usize = 16;

/// The unsent part of a request.
pub(super) struct Upload {
    chunks: VecDeque<Bytes>,
    body: RequestBody,
    /// The bytes that the head has announced and `body` has not yielded yet.
    remaining: u64,
}

/// The body has failed, or does not have the announced length. The connection must be aborted.
pub(super) struct BrokenBody;

impl Upload {
    pub(super) fn new(body: RequestBody) -> Self {
        Self { chunks: VecDeque::new(), remaining: body.size_hint().lower(), body }
    }

    /// Writes `head`, which only the first call may pass, and the body.
    ///
    /// A server may respond early, for example with 413, and close. The client may read that only
    /// after its upload, so the rest is discarded once `write_error` is set.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        mut head: &[u8],
        write_error: &mut Option<io::Error>,
    ) -> Poll<Result<(), BrokenBody>> {
        loop {
            // A slow server must not make the proxy read ahead.
            if self.chunks.is_empty() {
                self.fill(cx)?;
            }
            let is_empty = head.is_empty() && self.chunks.is_empty();
            if write_error.is_some() {
                head = &[];
                self.chunks.clear();
            } else if let Poll::Ready(result) = self.poll_drain(cx, stream, &mut head) {
                *write_error = result.err();
            } else {
                if !head.is_empty() {
                    self.chunks.push_front(Bytes::copy_from_slice(head));
                }
                self.body.pause();
                return Poll::Pending;
            }
            if self.remaining == 0 {
                return Poll::Ready(Ok(()));
            }
            if is_empty {
                return Poll::Pending;
            }
        }
    }

    /// Takes the chunks that have arrived.
    fn fill(&mut self, cx: &mut Context<'_>) -> Result<(), BrokenBody> {
        while self.remaining > 0
            && self.chunks.len() < MAX_CHUNKS
            && let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx)
        {
            let data = frame.and_then(|frame| frame.ok()?.into_data().ok()).ok_or(BrokenBody)?;
            self.remaining = self.remaining.checked_sub(data.len() as u64).ok_or(BrokenBody)?;
            if !data.is_empty() {
                self.chunks.push_back(data);
            }
        }
        Ok(())
    }

    /// Writes and flushes `head` and the chunks.
    fn poll_drain(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        head: &mut &[u8],
    ) -> Poll<io::Result<()>> {
        while !head.is_empty() || !self.chunks.is_empty() {
            let mut slices = [IoSlice::new(head); 1 + MAX_CHUNKS];
            let mut count = usize::from(!head.is_empty());
            for chunk in &self.chunks {
                slices[count] = IoSlice::new(chunk);
                count += 1;
            }
            let written = ready!(Pin::new(&mut *stream).poll_write_vectored(cx, &slices[..count]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let mut rest = written.saturating_sub(head.len());
            head.advance(written - rest);
            while let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.len() <= rest) {
                rest -= chunk.len();
            }
            if let Some(chunk) = self.chunks.front_mut() {
                chunk.advance(rest);
            }
        }
        Pin::new(stream).poll_flush(cx)
    }
}
