//! The TCP connection of a client, or of an upstream with TLS.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use rustix::net::sockopt::set_tcp_quickack;
use rustix::net::{SendAncillaryBuffer, SendFlags, send, sendmsg};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use super::transport::{RecordPosition, Transport};

/// A TCP connection that can send its last bytes with the FIN, which saves a packet.
pub(crate) struct Socket {
    tcp: TcpStream,
    flags: SendFlags,
    /// Only if it carries TLS.
    records: Option<RecordPosition>,
    has_continued_record: bool,
}

impl Socket {
    pub(crate) fn new(tcp: TcpStream) -> Self {
        Self { tcp, flags: SendFlags::NOSIGNAL, records: None, has_continued_record: false }
    }

    /// Wraps a connection whose next byte begins a TLS record.
    pub(crate) fn for_tls(tcp: TcpStream) -> Self {
        Self { records: Some(RecordPosition::default()), ..Self::new(tcp) }
    }

    pub(crate) fn get_ref(&self) -> &TcpStream {
        &self.tcp
    }

    pub(crate) fn into_inner(self) -> TcpStream {
        self.tcp
    }

    /// Whether the last attempt to read began within a TLS record. rustls has then enlarged its
    /// buffer, and shrinks it only before another attempt.
    pub(crate) fn has_continued_record(&self) -> bool {
        self.has_continued_record
    }

    /// Whether the runtime has seen the client close the connection. Makes no system call.
    pub(crate) fn is_closed_by_client(&self) -> bool {
        let ready = pin!(self.tcp.ready(Interest::READABLE));
        let ready = ready.poll(&mut Context::from_waker(Waker::noop()));
        matches!(ready, Poll::Ready(Ok(ready)) if ready.is_read_closed())
    }

    /// Waits until the client closes the connection, even if it has left unread data.
    pub(crate) async fn closed_by_client(&self) {
        // The socket is not registered for urgent data, so tokio reports only the end of the input.
        let _ = self.tcp.ready(Interest::PRIORITY).await;
    }

    /// Sends a delayed ACK now, and delays no others until the next write (`TCP_QUICKACK`, see
    /// `tcp(7)`).
    pub(crate) fn acknowledge(&self) {
        // On failure, the ACK is only late.
        let _ = set_tcp_quickack(&self.tcp, true);
    }

    /// Makes the kernel hold back partial packets until the connection is shut down (`MSG_MORE`,
    /// see `send(2)`).
    pub(crate) fn prepare_shutdown(&mut self) {
        self.flags |= SendFlags::MORE;
    }
}

impl Transport for Socket {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(&self.tcp)
    }

    fn records(&self) -> Option<RecordPosition> {
        self.records
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        self.has_continued_record = self.records.is_some_and(|records| !records.is_at_boundary());
        ready!(Pin::new(&mut self.tcp).poll_read(cx, buffer))?;
        if let Some(records) = &mut self.records {
            records.advance(&buffer.filled()[before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { tcp, flags, .. } = &*self;
        loop {
            ready!(tcp.poll_write_ready(cx))?;
            let sent = tcp.try_io(Interest::WRITABLE, || {
                Ok(match slices {
                    [only] => send(tcp, only, *flags)?,
                    _ => sendmsg(tcp, slices, &mut SendAncillaryBuffer::default(), *flags)?,
                })
            });
            if !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                return Poll::Ready(sent);
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
