//! The body of a response that does not pass through hyper's client.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use hyper::body::Frame;
use tokio::io::AsyncReadExt;

use super::Shared;
use super::decode::Decoder;
use crate::http::upstream_error::UpstreamError;
use crate::upstream::BUFFER_SIZE;

/// The smallest read for a body.
const MIN_READ_SIZE: usize = 8 * 1024;

/// A response body that is read from the socket when it is polled.
pub(crate) struct DirectBody {
    /// `None` once the body is complete, because the connection may then serve another request.
    connection: Option<Rc<RefCell<Shared>>>,
    decoder: Decoder,
    /// Bytes that were read and are not decoded yet.
    buffer: BytesMut,
    /// Grows while reads fill the buffer, so that a slow stream holds little memory.
    read_size: u32,
    is_reusable: bool,
}

impl DirectBody {
    pub(super) fn new(
        connection: Rc<RefCell<Shared>>,
        decoder: Decoder,
        buffer: BytesMut,
        is_reusable: bool,
    ) -> Self {
        let read_size = decoder.remaining().unwrap_or(0).saturating_add(1);
        let read_size = read_size.clamp(MIN_READ_SIZE as u64, BUFFER_SIZE as u64) as u32;
        let connection = Some(connection);
        let mut body = Self { connection, decoder, buffer, read_size, is_reusable };
        body.release_if_complete();
        body
    }

    pub(in crate::upstream) fn is_complete(&self) -> bool {
        self.decoder.is_complete()
    }

    /// The number of bytes that are still to come, if the server has announced it.
    pub(in crate::upstream) fn remaining(&self) -> Option<u64> {
        self.decoder.remaining()
    }

    pub(in crate::upstream) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        limit: usize,
    ) -> Poll<Result<Option<Frame<Bytes>>, UpstreamError>> {
        loop {
            let frame = self.decoder.decode(&mut self.buffer)?;
            self.release_if_complete();
            if self.connection.is_some() && self.buffer.capacity() == 0 {
                // An exhausted buffer would outlive its last frame.
                self.buffer = BytesMut::new();
            }
            if frame.is_some() || self.is_complete() {
                return Poll::Ready(Ok(frame));
            }
            if ready!(self.poll_fill(cx, limit))? == 0 {
                self.is_reusable = false;
                self.decoder.on_end_of_stream()?;
            }
        }
    }

    /// Reads into the buffer, and returns the number of bytes.
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        limit: usize,
    ) -> Poll<Result<usize, UpstreamError>> {
        let size = limit.min(self.read_size as usize);
        // Small frames share one allocation, since each keeps it alive. `reserve` could reclaim
        // one that has become too large.
        if !(size / 4..=limit).contains(&(self.buffer.capacity() - self.buffer.len())) {
            let mut buffer = BytesMut::with_capacity(self.buffer.len() + size);
            buffer.extend_from_slice(&self.buffer);
            self.buffer = buffer;
        }
        let space = self.buffer.capacity() - self.buffer.len();
        let mut shared = self.connection.as_ref().ok_or(UpstreamError::Closed)?.borrow_mut();
        shared.reader.clone_from(cx.waker());
        let read = ready!(pin!(shared.stream()?.read_buf(&mut self.buffer)).poll(cx))?;
        let next = match read {
            _ if read == space => self.read_size as usize * 2,
            _ if read < size / 8 => size / 2,
            _ => size,
        };
        self.read_size = next.clamp(MIN_READ_SIZE, BUFFER_SIZE) as u32;
        Poll::Ready(Ok(read))
    }

    fn release_if_complete(&mut self) {
        if let Some(connection) = self.connection.take_if(|_| self.decoder.is_complete()) {
            // Bytes after the end of the body belong to no request.
            connection.borrow_mut().finish(self.is_reusable && self.buffer.is_empty());
        }
    }
}

impl Drop for DirectBody {
    /// Closes the connection without a reset if its last response has arrived but is not read, as
    /// in a health check.
    fn drop(&mut self) {
        if !self.is_reusable {
            while let Ok(Some(_)) = self.decoder.decode(&mut self.buffer) {}
            self.release_if_complete();
        }
    }
}
