//! The transport to a server: TCP, TLS or a Unix socket.

use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::UnixStream;

use super::host::Host;
use crate::credentials::Tls;
use crate::resolver::connect_any;

/// The message `SSLRequest` of PostgreSQL's protocol.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// Maximum response size in bytes. tokio-postgres has no limit of its own.
const MAX_RESPONSE_SIZE: usize = 64 << 20;

/// A configured host, and one of its addresses if it is reached by TCP.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) host: Host,
    pub(super) address: Option<SocketAddr>,
}

/// A connection that fails if the server sends too much for one request.
pub(super) struct Stream {
    transport: Box<dyn Transport>,
    /// The number of bytes received since the last write.
    received: usize,
}

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

impl Stream {
    /// Connects to `server`. With `tls`, TCP connections must use it. PostgreSQL has no TLS on Unix
    /// sockets.
    pub(super) async fn connect(server: &Server, tls: Option<&Tls>) -> io::Result<Self> {
        let host = match &server.host {
            Host::Unix(path) => return Ok(Self::new(UnixStream::connect(path).await?)),
            Host::Tcp { host, .. } => host,
        };
        let mut stream = connect_any(server.address.as_slice()).await?;
        let Some(tls) = tls else { return Ok(Self::new(stream)) };
        stream.write_all(&SSL_REQUEST).await?;
        // Read one byte without buffering, so that injected plaintext can't pass for a later
        // response.
        if stream.read_u8().await? != b'S' {
            return Err(io::Error::other("it offers no TLS: set ssl = on in postgresql.conf"));
        }
        Ok(Self::new(tls.connect(host, &[], stream).await?))
    }

    fn new(transport: impl Transport + 'static) -> Self {
        Self { transport: Box::new(transport), received: 0 }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.received > MAX_RESPONSE_SIZE {
            return Poll::Ready(Err(io::Error::other("the answer is too long")));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.transport).poll_read(context, buffer))?;
        self.received += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.transport).poll_write(context, bytes));
        self.received = 0;
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{copy, join, repeat, sink};

    use super::*;

    #[tokio::test]
    async fn each_response_has_a_size_limit() {
        let mut stream = Stream::new(join(repeat(0), sink()));
        for (length, fits) in
            [(MAX_RESPONSE_SIZE, true), (MAX_RESPONSE_SIZE, true), (2 * MAX_RESPONSE_SIZE, false)]
        {
            stream.write_all(b"?").await.unwrap();
            let read = copy(&mut (&mut stream).take(length as u64), &mut sink()).await;
            assert_eq!(read.is_ok(), fits, "{read:?}");
        }
    }
}
