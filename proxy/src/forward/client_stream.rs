//! Client connections that can be closed in one direction.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::peers::socket::Socket;
use crate::tls::handshake::Gate;

/// A client's connection. It can distinguish a client that has only finished sending from one that
/// has disconnected.
pub(crate) trait ClientStream: AsyncRead + AsyncWrite + Unpin {
    /// To be called after the end of the stream was read. Ready if the client has disconnected,
    /// pending if it may still wait for a response.
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// To be called when nothing but the shutdown will follow.
    fn is_ending(&mut self) {}
}

impl ClientStream for Box<TlsStream<Gate<Socket>>> {
    fn is_ending(&mut self) {
        self.get_mut().0.get_mut().is_ending();
    }

    /// The client has ended TLS by `close_notify`. The TCP connection below stays open until the
    /// client disconnects.
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let below = self.get_mut().0;
        let mut ignored = [0; 256];
        loop {
            let mut buffer = ReadBuf::new(&mut ignored);
            match ready!(Pin::new(&mut *below).poll_read(cx, &mut buffer)) {
                // Data after `close_notify` is ignored (RFC 8446, section 6.1).
                Ok(()) if !buffer.filled().is_empty() => {}
                _ => return Poll::Ready(()),
            }
        }
    }
}

impl ClientStream for TcpStream {
    /// TCP can't distinguish the two, so the client counts as disconnected.
    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
}

#[cfg(test)]
impl ClientStream for tokio::io::DuplexStream {
    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
}
