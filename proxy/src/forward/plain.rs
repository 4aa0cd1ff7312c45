//! Connections without TLS. Their first bytes show whether the client speaks HTTP/1, or HTTP/2 with
//! prior knowledge (RFC 9113, section 3.3).

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tracing::debug;

use super::NewConnection;
use super::activity::Activity;
use super::client_stream::ClientStream;
use super::drive::{FIRST_REQUEST_TIMEOUT, ServeError};
use super::metered::FIRST_READ_SIZE;
use crate::peers::connection::Protocol;
use crate::peers::socket::Socket;
use crate::peers::transport::Transport;

/// The first line of the HTTP/2 connection preface. h2 checks the rest.
const PREFACE_LINE: &[u8] = b"PRI * HTTP/2.0\r\n";

/// A connection without TLS whose protocol is known.
pub(crate) struct PlainConnection {
    new: NewConnection,
    stream: Box<PlainStream>,
    activity: Arc<Activity>,
}

impl PlainConnection {
    /// Reads the first bytes of a connection. Returns `None` if they don't arrive.
    pub(crate) async fn detect(mut new: NewConnection, socket: Socket) -> Option<Self> {
        // Created first, so that the wait counts toward the first request's `timeouts.header`.
        let activity = Arc::new(Activity::new());
        let mut stream = Box::new(PlainStream { socket, unread: Bytes::new() });
        let timeout = new.settings.forwarder.timeouts.header;
        let shutdown = &mut new.shutdown;
        let detected = tokio::select! {
            biased;
            protocol = poll_fn(|cx| stream.poll_protocol(cx)) => protocol.map_err(ServeError::from),
            () = crate::pause::sleep(timeout) => Err(ServeError::HeadTimeout),
            () = async {
                shutdown.requested().await;
                sleep(FIRST_REQUEST_TIMEOUT).await;
            } => Err(ServeError::CloseTimeout),
        };
        let client = new.connection.remote;
        let detected = detected.inspect_err(|reason| {
            debug!(%client, %reason, "connection ended early");
        });
        Rc::make_mut(&mut new.connection).protocol = detected.ok()?;
        Some(Self { new, stream, activity })
    }

    /// Serves the connection until it ends. Must be called inside a `LocalSet`.
    pub(crate) fn serve(self) -> impl Future<Output = ()> {
        self.new.serve_with(self.stream, self.activity)
    }
}

/// A socket whose first bytes were read to detect the protocol. Peeking at them would cost a system
/// call.
struct PlainStream {
    socket: Socket,
    unread: Bytes,
}

impl PlainStream {
    /// Reads until the bytes either match the preface or differ from it.
    fn poll_protocol(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Protocol>> {
        // On the stack, so that a waiting connection has no buffer.
        let mut storage = [const { MaybeUninit::uninit() }; FIRST_READ_SIZE];
        loop {
            let mut buffer = ReadBuf::uninit(&mut storage);
            buffer.put_slice(&self.unread);
            ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buffer))?;
            let is_eof = buffer.filled().len() == self.unread.len();
            self.unread = Bytes::copy_from_slice(buffer.filled());
            if self.unread.starts_with(PREFACE_LINE) {
                return Poll::Ready(Ok(Protocol::Http2));
            }
            if is_eof || !PREFACE_LINE.starts_with(&self.unread) {
                return Poll::Ready(Ok(Protocol::Http1));
            }
        }
    }
}

impl Transport for PlainStream {
    fn tcp(&self) -> Option<&TcpStream> {
        self.socket.tcp()
    }
}

impl ClientStream for PlainStream {
    fn has_tls(&self) -> bool {
        false
    }

    /// Plain TCP can't distinguish a half-close from a disconnect, so this assumes a disconnect.
    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    fn acknowledge(&mut self) {
        self.socket.acknowledge();
    }
}

impl AsyncRead for PlainStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.socket).poll_read(cx, buffer);
        }
        let len = buffer.remaining().min(self.unread.len());
        buffer.put_slice(&self.unread.split_to(len));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PlainStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
