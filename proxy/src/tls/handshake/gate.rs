use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::slices::poll_write_slices;

/// A connection that decides which bytes of a handshake reach the client, and when.
///
/// * Once it is shut, it discards what is written, and nothing more can be read. This is for keys
///   that can't sign: rustls has its ServerHello ready by then, and tokio-rustls sends it before it
///   reports the error. After a ServerHello the client accepts only encrypted alerts, which nothing
///   can make any more. So the ServerHello is discarded, and the client gets a plaintext alert as
///   the server's first message.
/// * It withholds the server's last message in a handshake of TLS 1.3, a ticket, until something
///   else is written or [`Self::poll_let_go`] is called. That saves a system call if a response is
///   written next.
/// * Before the ClientHello is read, rustls writes nothing but alerts. The gate keeps the alert's
///   description, so that the client can get an answer that says more exactly what is wrong.
/// * It keeps the first bytes that are read until [`Self::take_first_bytes`] is called, since
///   rustls does not show all of a ClientHello.
pub(crate) struct Gate<IO> {
    io: IO,
    shut: Arc<AtomicBool>,
    phase: Phase,
    /// The bytes that were read in [`Phase::Hello`], and those that are withheld in the others.
    kept: Vec<u8>,
    /// Whether something was read from the client since the last write.
    client_spoke: bool,
    /// Whether the ClientHello is still being read.
    reads_hello: bool,
    /// The description of the alert that rustls wrote while the ClientHello was read.
    alert: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Hello,
    /// As before, but the first bytes are not kept any more: there were too many.
    LongHello,
    /// From the server's first message on.
    Handshake,
    Over,
}

/// How many of the first bytes are kept. A ClientHello has about 2 KiB.
const FIRST_BYTES: usize = 16 * 1024;

/// The first byte of a record that is encrypted as in TLS 1.3 (RFC 8446, section 5.2). In a
/// handshake of TLS 1.2 there are none of this type.
const APPLICATION_DATA: u8 = 23;

/// How many bytes are withheld at most. A ticket contains the client's certificates, and a client
/// may ask for several tickets.
const WITHHELD: usize = 2048;

/// How many slices are written together with the withheld bytes. A response has fewer.
const PIECES: usize = 16;

impl<IO> Gate<IO> {
    pub(super) fn new(io: IO, shut: Arc<AtomicBool>) -> Self {
        Self {
            io,
            shut,
            phase: Phase::Hello,
            kept: Vec::new(),
            client_spoke: false,
            reads_hello: true,
            alert: None,
        }
    }

    /// To be called when the ClientHello was read. From then on, what is written reaches the
    /// client.
    pub(super) fn hello_is_read(&mut self) {
        self.reads_hello = false;
    }

    /// Takes the description of the alert that rustls wrote because the client sent something else
    /// than a ClientHello.
    pub(super) fn take_alert(&mut self) -> Option<u8> {
        self.alert.take()
    }

    /// Takes the bytes that were read until now; empty if they were more than [`FIRST_BYTES`]. From
    /// then on no bytes are kept.
    pub(super) fn take_first_bytes(&mut self) -> Vec<u8> {
        let first = std::mem::take(&mut self.kept);
        self.phase = Phase::Handshake;
        first
    }

    /// To be called when the handshake is over. Withheld bytes are then sent before the next write.
    pub(super) fn handshake_is_over(&mut self) {
        self.phase = Phase::Over;
    }

    /// Returns the connection below, to which one can write directly.
    pub(super) fn into_inner(self) -> IO {
        self.io
    }

    pub(crate) fn get_mut(&mut self) -> &mut IO {
        &mut self.io
    }

    fn is_shut(&self) -> bool {
        self.shut.load(Relaxed)
    }

    /// Whether these bytes are the server's answer to a client's Finished in TLS 1.3. That is
    /// tickets, or an alert, which [`Self::poll_let_go`] sends when the handshake has failed.
    /// Earlier messages are never taken for it: what the server sends before that begins with a
    /// plaintext record, and rustls writes all that it has to send before it reads again.
    fn is_last_word(&self, slices: &[IoSlice<'_>], length: usize) -> bool {
        let first = slices.iter().find_map(|slice| slice.first());
        self.phase == Phase::Handshake
            && self.client_spoke
            && first == Some(&APPLICATION_DATA)
            && self.kept.len() + length <= WITHHELD
    }

    fn withholds(&self) -> bool {
        !self.kept.is_empty() && matches!(self.phase, Phase::Handshake | Phase::Over)
    }
}

impl<IO: AsyncWrite + Unpin> Gate<IO> {
    /// Writes what was withheld, if the socket has room for it.
    pub(super) fn poll_let_go(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.withholds() {
            let wrote = ready!(Pin::new(&mut self.io).poll_write(cx, &self.kept))?;
            self.let_go_of(wrote)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the withheld bytes and, in the same call, `slices` behind them. Returns how much of
    /// `slices` was taken.
    fn poll_write_behind(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut pieces = [IoSlice::new(&[]); PIECES];
        let pieces_of_it = slices.len().min(PIECES - 1);
        pieces[0] = IoSlice::new(&self.kept);
        pieces[1..=pieces_of_it].copy_from_slice(&slices[..pieces_of_it]);
        let wrote =
            ready!(Pin::new(&mut self.io).poll_write_vectored(cx, &pieces[..=pieces_of_it]))?;
        let withheld = self.kept.len();
        self.let_go_of(wrote.min(withheld))?;
        Poll::Ready(Ok(wrote.saturating_sub(withheld)))
    }

    fn let_go_of(&mut self, wrote: usize) -> io::Result<()> {
        if wrote == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        if wrote == self.kept.len() {
            self.kept = Vec::new();
        } else {
            self.kept.drain(..wrote);
        }
        Ok(())
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Gate<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_shut() {
            // The next poll of the handshake ends it, before anything else is computed.
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buffer);
        let new = &buffer.filled()[before..];
        self.client_spoke |= !new.is_empty();
        if self.phase == Phase::Hello {
            self.kept.extend_from_slice(new);
            if self.kept.len() > FIRST_BYTES {
                self.phase = Phase::LongHello;
                self.kept = Vec::new();
            }
        }
        read
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Gate<IO> {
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
        if self.is_shut() {
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        let length = slices.iter().map(|slice| slice.len()).sum();
        if self.reads_hello {
            // The description is the last byte of an alert's record.
            let description = slices.iter().filter_map(|slice| slice.last()).next_back();
            self.alert = description.copied().or(self.alert);
            return Poll::Ready(Ok(length));
        }
        if self.is_last_word(slices, length) {
            self.kept.reserve_exact(length);
            slices.iter().for_each(|slice| self.kept.extend_from_slice(slice));
            return Poll::Ready(Ok(length));
        }
        self.client_spoke = false;
        while self.withholds() {
            match ready!(self.poll_write_behind(cx, slices))? {
                0 => {}
                wrote => return Poll::Ready(Ok(wrote)),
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
        ready!(self.poll_let_go(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
