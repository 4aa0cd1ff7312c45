//! A stream wrapper that controls the output of a handshake.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::slices::poll_write_slices;

/// Wraps a connection to control which handshake bytes reach the client, and when.
///
/// * Once closed, it discards writes and fails reads. This handles the case of a key that
///   can't sign: rustls has its ServerHello ready by then, and tokio-rustls sends it before it
///   reports the error. After a ServerHello the client accepts only encrypted alerts, which can no
///   longer be produced. So the ServerHello is discarded, and the client gets a plaintext alert as
///   the server's first message, or nothing.
/// * It withholds the server's last message in a TLS 1.3 handshake, a ticket, until something
///   else is written or [`Self::poll_release`] is called. That saves a system call if a response is
///   written next.
/// * Before the ClientHello is read, rustls writes nothing but alerts. The wrapper keeps the
///   alert's description, so that the client can be sent a more specific response.
/// * It records the first bytes that are read until [`Self::take_first_bytes`] is called, since
///   rustls does not expose the whole ClientHello.
pub(crate) struct HandshakeIo<IO> {
    io: IO,
    closed: Arc<AtomicBool>,
    phase: Phase,
    /// The bytes read so far in [`Phase::Hello`], and the withheld output in later phases.
    buffer: Vec<u8>,
    /// Whether something was read from the client since the last write.
    read_since_write: bool,
    /// The maximum number of withheld bytes.
    max_withheld: usize,
    /// Whether the ClientHello is still being read.
    is_reading_hello: bool,
    /// Whether reads are pending, without waking the task.
    is_paused: bool,
    /// The description of the alert that rustls wrote while the ClientHello was read.
    alert: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Hello,
    /// Like `Hello`, but the input exceeded the limit and is no longer recorded.
    OversizedHello,
    /// From the server's first message on.
    Handshake,
    Finished,
}

/// Maximum number of initial bytes that are recorded. A ClientHello takes about 2 KiB, and its
/// ticket 15 KiB more if that contains a client's ML-DSA-87 chain.
pub(super) const MAX_RECORDED: usize = 32 * 1024;

/// The content type of encrypted TLS 1.3 records (RFC 8446, section 5.2). It does not occur in a
/// TLS 1.2 handshake.
const APPLICATION_DATA: u8 = 23;

/// Maximum number of withheld bytes. A ticket contains the client's certificates, and a client may
/// request several tickets.
const MAX_WITHHELD: usize = 2048;

/// Maximum number of slices in a write that includes the withheld bytes. A response has fewer.
const MAX_SLICES: usize = 16;

impl<IO> HandshakeIo<IO> {
    pub(super) fn new(io: IO, closed: Arc<AtomicBool>) -> Self {
        Self {
            io,
            closed,
            phase: Phase::Hello,
            buffer: Vec::new(),
            read_since_write: false,
            max_withheld: MAX_WITHHELD,
            is_reading_hello: true,
            is_paused: false,
            alert: None,
        }
    }

    /// Marks the ClientHello as read. From then on, writes reach the client.
    pub(super) fn finish_hello(&mut self) {
        self.is_reading_hello = false;
    }

    /// Lets rustls write without reading. The caller must poll again after it has resumed.
    pub(super) fn pause_reading(&mut self) {
        self.is_paused = true;
    }

    pub(super) fn resume_reading(&mut self) {
        self.is_paused = false;
    }

    /// Takes the description of the alert that rustls wrote in response to an invalid ClientHello.
    pub(super) fn take_alert(&mut self) -> Option<u8> {
        self.alert.take()
    }

    /// Whether no byte of a ClientHello has been read.
    pub(super) fn is_unused(&self) -> bool {
        self.phase == Phase::Hello && self.buffer.is_empty()
    }

    /// Takes the bytes read so far, and stops recording. Empty if they exceeded [`MAX_RECORDED`].
    pub(super) fn take_first_bytes(&mut self) -> Vec<u8> {
        let first = std::mem::take(&mut self.buffer);
        self.phase = Phase::Handshake;
        first
    }

    /// Withholds tickets of any size. There are at most four, of up to 24 KiB each.
    pub(super) fn withhold_all_tickets(&mut self) {
        self.max_withheld = usize::MAX;
    }

    /// Marks the handshake as finished. Withheld bytes are sent before the next write.
    pub(super) fn finish_handshake(&mut self) {
        self.phase = Phase::Finished;
    }

    /// Returns the underlying connection.
    pub(super) fn into_inner(self) -> IO {
        self.io
    }

    pub(crate) fn get_ref(&self) -> &IO {
        &self.io
    }

    pub(crate) fn get_mut(&mut self) -> &mut IO {
        &mut self.io
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Relaxed)
    }

    /// Whether these bytes are the server's response to the client's Finished in TLS 1.3: tickets,
    /// or an alert, which [`Self::poll_release`] sends if the handshake fails. Earlier flights
    /// never match, because they start with a plaintext record, and rustls writes all pending data
    /// before it reads again.
    fn is_final_flight(&self, slices: &[IoSlice<'_>], length: usize) -> bool {
        let first = slices.iter().find_map(|slice| slice.first());
        self.phase == Phase::Handshake
            && self.read_since_write
            && first == Some(&APPLICATION_DATA)
            && self.buffer.len() + length <= self.max_withheld
    }

    pub(super) fn has_withheld(&self) -> bool {
        !self.buffer.is_empty() && matches!(self.phase, Phase::Handshake | Phase::Finished)
    }
}

impl<IO: AsyncWrite + Unpin> HandshakeIo<IO> {
    /// Writes the withheld bytes.
    pub(super) fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.has_withheld() {
            let written = ready!(Pin::new(&mut self.io).poll_write(cx, &self.buffer))?;
            self.consume_withheld(written)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the withheld bytes followed by `slices`, in one call. Returns the number of bytes
    /// written from `slices`.
    fn poll_write_with_withheld(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut combined = [IoSlice::new(&[]); MAX_SLICES];
        let count = slices.len().min(MAX_SLICES - 1);
        combined[0] = IoSlice::new(&self.buffer);
        combined[1..=count].copy_from_slice(&slices[..count]);
        let written = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, &combined[..=count]))?;
        let withheld = self.buffer.len();
        self.consume_withheld(written.min(withheld))?;
        Poll::Ready(Ok(written.saturating_sub(withheld)))
    }

    fn consume_withheld(&mut self, written: usize) -> io::Result<()> {
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        if written == self.buffer.len() {
            self.buffer = Vec::new();
        } else {
            self.buffer.drain(..written);
        }
        Ok(())
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for HandshakeIo<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_closed() {
            // This fails the handshake at its next poll, before any more work is done.
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if self.is_paused {
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        let new = &buf.filled()[before..];
        self.read_since_write |= !new.is_empty();
        if self.phase == Phase::Hello {
            self.buffer.extend_from_slice(new);
            if self.buffer.len() > MAX_RECORDED {
                self.phase = Phase::OversizedHello;
                self.buffer = Vec::new();
            }
        }
        read
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for HandshakeIo<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_closed() {
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        let length = slices.iter().map(|slice| slice.len()).sum();
        if self.is_reading_hello {
            // The description is the last byte of an alert's record.
            let description = slices.iter().filter_map(|slice| slice.last()).next_back();
            self.alert = description.copied().or(self.alert);
            return Poll::Ready(Ok(length));
        }
        if self.is_final_flight(slices, length) {
            self.buffer.reserve_exact(length);
            slices.iter().for_each(|slice| self.buffer.extend_from_slice(slice));
            return Poll::Ready(Ok(length));
        }
        self.read_since_write = false;
        while self.has_withheld() {
            match ready!(self.poll_write_with_withheld(cx, slices))? {
                0 => {}
                written => return Poll::Ready(Ok(written)),
            }
        }
        poll_write_slices(Pin::new(&mut self.io), cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_release(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
