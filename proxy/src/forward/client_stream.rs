//! Client connections that support half-close.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead, AsyncRead, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::peers::socket::Socket;
use crate::peers::transport::{RecordPosition, Transport};
use crate::tls::handshake::HandshakeIo;

/// A client's connection. It can distinguish a client that has only finished sending from one that
/// has disconnected.
pub(crate) trait ClientStream: Transport {
    /// Whether writes go to rustls, which prefers large ones in pieces.
    fn has_tls(&self) -> bool {
        true
    }

    /// Like `poll_read`, but returns at most one TLS record, and costs little if there is none.
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(self).poll_read(cx, buffer)
    }

    /// Polls for a disconnect after EOF was read. Stays pending while the client may still be
    /// waiting for a response.
    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Hints that the stream is about to be shut down.
    fn prepare_shutdown(&mut self) {}

    /// Hints that the client may wait for an acknowledgement before it sends more.
    fn acknowledge(&mut self) {}
}

/// Any client's connection. With a type for each kind, hyper and h2 would be compiled for each.
pub(crate) type BoxedStream = Box<dyn ClientStream + Send>;

impl Transport for TlsStream<HandshakeIo<Socket>> {
    fn tcp(&self) -> Option<&TcpStream> {
        self.get_ref().0.get_ref().tcp()
    }

    fn records(&self) -> Option<RecordPosition> {
        self.get_ref().0.get_ref().records()
    }
}

impl ClientStream for TlsStream<HandshakeIo<Socket>> {
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (io, tls) = self.get_ref();
        if tls.wants_read() && !io.get_ref().has_continued_record() {
            ready!(io.get_ref().get_ref().poll_read_ready(cx))?;
        }
        let chunk = ready!(Pin::new(&mut *self).poll_fill_buf(cx))?;
        let len = chunk.len().min(buffer.remaining());
        buffer.put_slice(&chunk[..len]);
        Pin::new(&mut *self).consume(len);
        Poll::Ready(Ok(()))
    }

    fn prepare_shutdown(&mut self) {
        self.get_mut().0.get_mut().prepare_shutdown();
    }

    fn acknowledge(&mut self) {
        self.get_mut().0.get_mut().acknowledge();
    }

    /// EOF means that the client sent `close_notify`. The underlying TCP connection stays open
    /// until the client disconnects.
    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let transport = self.get_mut().0;
        let mut ignored = [0; 256];
        loop {
            let mut buffer = ReadBuf::new(&mut ignored);
            match ready!(Pin::new(&mut *transport).poll_read(cx, &mut buffer)) {
                // Data after `close_notify` is ignored (RFC 8446, section 6.1).
                Ok(()) if !buffer.filled().is_empty() => {}
                _ => return Poll::Ready(()),
            }
        }
    }
}

#[cfg(test)]
impl ClientStream for TcpStream {
    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
}

#[cfg(any(test, feature = "fuzzing"))]
impl ClientStream for tokio::io::DuplexStream {
    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
}
