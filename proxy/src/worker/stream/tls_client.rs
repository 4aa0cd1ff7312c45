//! The client's side of a stream.

use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
use std::io::{self, IoSlice, Read};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustls::ServerConnection;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::peers::socket::Socket;
use crate::peers::transport::{RecordPosition, Transport};
use crate::slices::poll_write_plaintext;
use crate::tls::handshake::HandshakeIo;

/// The maximum plaintext of a record (RFC 8446, section 5.1).
const MAX_RECORD_LEN: usize = 16 * 1024;

/// The initial size of rustls's receive buffer, and the step by which it grows.
const RUSTLS_READ_SIZE: usize = 4096;

/// A TLS connection that reads many records with one system call. It is reset when it is dropped,
/// unless [`Self::close`] is called.
pub(super) struct TlsClient {
    stream: Box<TlsStream<HandshakeIo<Socket>>>,
    /// An error that follows the plaintext of the last read.
    error: Option<io::Error>,
    /// Whether the write of an alert got the socket's only report of a reset.
    was_reset: bool,
    is_clean: bool,
}

impl TlsClient {
    pub(super) fn new(mut stream: Box<TlsStream<HandshakeIo<Socket>>>) -> Self {
        // The relay limits its writes. Another limit would only make it copy the rest.
        stream.get_mut().1.set_buffer_limit(None);
        Self { stream, error: None, was_reset: false, is_clean: false }
    }

    pub(super) fn alpn(&self) -> Option<&[u8]> {
        self.stream.get_ref().1.alpn_protocol()
    }

    /// Closes the connection without a reset.
    pub(super) fn close(mut self) {
        self.is_clean = true;
    }
}

impl Drop for TlsClient {
    fn drop(&mut self) {
        if !self.is_clean {
            set_reset_on_close(self, true);
        }
    }
}

/// Sets whether closing the socket resets its connection. Unix sockets have no reset.
pub(super) fn set_reset_on_close(peer: &impl Transport, resets: bool) {
    if let Some(tcp) = peer.tcp() {
        // This fails only for an invalid descriptor.
        let _ = SockRef::from(tcp).set_linger(resets.then_some(Duration::ZERO));
    }
}

impl Transport for TlsClient {
    fn tcp(&self) -> Option<&TcpStream> {
        self.stream.tcp()
    }

    fn records(&self) -> Option<RecordPosition> {
        self.stream.records()
    }
}

impl AsyncRead for TlsClient {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        output: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, error, was_reset, .. } = self.get_mut();
        if let Some(error) = error.take() {
            return Poll::Ready(Err(error));
        }
        if output.remaining() <= MAX_RECORD_LEN {
            return Pin::new(stream).poll_read(cx, output);
        }
        let buffer = output.initialize_unfilled();
        let length = loop {
            let (io, tls) = stream.get_mut();
            // rustls may have data that came with the handshake, or `close_notify`.
            if !tls.wants_read() {
                match tls.reader().read(buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    read => break read?,
                }
            }
            let mut records = ReadBuf::new(&mut buffer[MAX_RECORD_LEN..]);
            ready!(Pin::new(&mut *io).poll_read(cx, &mut records))?;
            let end = MAX_RECORD_LEN + records.filled().len();
            if end == MAX_RECORD_LEN {
                let kind = if *was_reset { ConnectionReset } else { UnexpectedEof };
                return Poll::Ready(Err(kind.into()));
            }
            let was_flushed = !tls.wants_write();
            let decrypted = decrypt(tls, &mut buffer[..end]);
            if was_flushed && decrypted.1.is_err() {
                // rustls fails a flush after a fatal error, so its alert is written directly.
                let mut alert = Vec::new();
                if let Ok(1..) = tls.write_tls(&mut alert) {
                    let _ = Pin::new(&mut *io).poll_write(cx, &alert);
                }
            } else if was_flushed && tls.wants_write() {
                // rustls has queued an alert. If it can't be sent now, it precedes the next write.
                let flushed = Pin::new(&mut *stream).poll_flush(cx);
                *was_reset |=
                    matches!(flushed, Poll::Ready(Err(it)) if it.kind() == ConnectionReset);
            }
            match decrypted {
                (0, result) => result?,
                (length, result) => {
                    *error = result.err();
                    break length;
                }
            }
        };
        output.advance(length);
        Poll::Ready(Ok(()))
    }
}

/// Decrypts the records in `buffer[MAX_RECORD_LEN..]` to the start of `buffer`. Returns the length
/// of the plaintext, and any error that follows it.
///
/// The plaintext never reaches the unread records: it exceeds the bytes consumed by at most one
/// record, whose beginning rustls has from the previous read.
fn decrypt(tls: &mut ServerConnection, buffer: &mut [u8]) -> (usize, io::Result<()>) {
    let mut consumed = MAX_RECORD_LEN;
    let mut length = 0;
    while consumed < buffer.len() {
        match tls.read_tls(&mut &buffer[consumed..]) {
            // Data after `close_notify` is ignored (RFC 8446, section 6.1).
            Ok(0) => break,
            Ok(count) => consumed += count,
            Err(error) => return (length, Err(error)),
        }
        let processed = tls.process_new_packets();
        length += tls.reader().read(&mut buffer[length..consumed]).unwrap_or(0);
        if let Err(error) = processed {
            return (length, Err(io::Error::new(io::ErrorKind::InvalidData, error)));
        }
    }
    if length >= RUSTLS_READ_SIZE {
        // rustls shrinks its buffer before a read, and the next one may be hours away.
        let _would_block = tls.read_tls(&mut Blocked);
    }
    (length, Ok(()))
}

/// A reader that has no data yet.
struct Blocked;

impl Read for Blocked {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

impl AsyncWrite for TlsClient {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        poll_write_plaintext(Pin::new(&mut self.stream), cx, &[IoSlice::new(bytes)])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.get_mut().0.get_mut().prepare_shutdown();
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
