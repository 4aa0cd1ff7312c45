//! A client's TCP connection.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, send, sendmsg};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

/// The most bytes whose acknowledgement is delayed. A client that has sent a full segment may be
/// waiting for it before it sends the rest (Nagle's algorithm).
const MAX_PEEKED: usize = 1024;

/// A client's TCP connection that saves packets: it can send an acknowledgement with its next
/// bytes, and its last bytes with the FIN.
pub(crate) struct Socket {
    tcp: TcpStream,
    flags: SendFlags,
    /// Whether the next read leaves its bytes in the kernel.
    peeks: bool,
    /// The number of bytes that have been read, but are still in the kernel.
    peeked: u16,
}

impl Socket {
    pub(crate) fn new(tcp: TcpStream) -> Self {
        Self { tcp, flags: SendFlags::NOSIGNAL, peeks: false, peeked: 0 }
    }

    pub(crate) fn into_inner(self) -> TcpStream {
        self.tcp
    }

    /// Whether the runtime has seen the client close the connection. Makes no system call.
    pub(crate) fn is_closed_by_client(&self) -> bool {
        let ready = pin!(self.tcp.ready(Interest::READABLE));
        let ready = ready.poll(&mut Context::from_waker(Waker::noop()));
        matches!(ready, Poll::Ready(Ok(ready)) if ready.is_read_closed())
    }

    /// Makes the kernel hold back partial packets until the connection is shut down (`MSG_MORE`,
    /// see `send(2)`).
    pub(crate) fn prepare_shutdown(&mut self) {
        self.flags |= SendFlags::MORE;
    }

    /// Has the bytes of the next read acknowledged by the write that follows it.
    ///
    /// Linux sends an empty acknowledgement when a read removes two small segments from the socket,
    /// such as a client's Finished and its first request. So the read only peeks, and the bytes are
    /// removed later. Closing the socket before any write or shutdown resets the connection.
    pub(crate) fn delay_next_ack(&mut self) {
        self.peeks = true;
    }

    fn peek(&mut self, buffer: &mut ReadBuf<'_>) -> io::Result<()> {
        let Self { tcp, peeks, peeked, .. } = self;
        let unfilled = buffer.initialize_unfilled_to(buffer.remaining().min(MAX_PEEKED));
        let capacity = unfilled.len();
        let mut received = None;
        let result = tcp.try_io(Interest::READABLE, || {
            let (count, _) = recv(&*tcp, unfilled, RecvFlags::PEEK)?;
            received = Some(count);
            // As in tokio's own reads, a short one clears the readiness.
            if (1..capacity).contains(&count) {
                Err(io::ErrorKind::WouldBlock.into())
            } else {
                Ok(())
            }
        });
        let Some(count) = received else { return result };
        buffer.advance(count);
        *peeks = false;
        *peeked = count as u16; // at most `MAX_PEEKED`
        Ok(())
    }

    /// Removes the peeked bytes from the kernel, without copying them (see `tcp(7)`).
    fn discard_peeked(&mut self) -> io::Result<()> {
        while self.peeked > 0 {
            let mut unused = [MaybeUninit::uninit(); MAX_PEEKED];
            match recv(&self.tcp, &mut unused[..self.peeked.into()], RecvFlags::TRUNC)? {
                (_, 0) => self.peeked = 0,
                (_, count) => self.peeked -= count as u16,
            }
        }
        Ok(())
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.peeks || self.peeked > 0 {
            ready!(self.tcp.poll_read_ready(cx))?;
            self.discard_peeked()?;
            if self.peeks {
                match self.peek(buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    result => return Poll::Ready(result),
                }
            }
        }
        Pin::new(&mut self.tcp).poll_read(cx, buffer)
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
        mut self: Pin<&mut Self>,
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
                if !flags.contains(SendFlags::MORE) {
                    // An idle connection must not keep them. The next read reports an error.
                    let _ = self.discard_peeked();
                }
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
        let result = ready!(Pin::new(&mut self.tcp).poll_shutdown(cx));
        // Closing a socket that has unread bytes would reset the connection.
        let _ = self.discard_peeked();
        Poll::Ready(result)
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::ioctl_fionread;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Returns a socket that delays its next acknowledgement, and its client.
    async fn connect() -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut socket = Socket::new(listener.accept().await.unwrap().0);
        socket.delay_next_ack();
        (socket, client)
    }

    #[tokio::test]
    async fn every_byte_is_read_once() {
        for length in [1, MAX_PEEKED - 1, MAX_PEEKED, MAX_PEEKED + 1, 5000] {
            for capacity in [1, 100, MAX_PEEKED, 8192] {
                let (mut socket, mut client) = connect().await;
                let sent: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
                for _ in 0..2 {
                    client.write_all(&sent).await.unwrap();
                    let mut received = Vec::<u8>::new();
                    while received.len() < length {
                        let mut buffer = vec![0; capacity];
                        let count = socket.read(&mut buffer).await.unwrap();
                        assert!(count > 0);
                        received.extend(&buffer[..count]);
                    }
                    assert_eq!(received, sent, "{length} bytes, {capacity} at a time");
                }
                drop(client);
                assert_eq!(socket.read(&mut [0]).await.unwrap(), 0);
            }
        }
    }

    #[tokio::test]
    async fn bytes_stay_in_the_kernel_until_the_next_packet_is_sent() {
        for is_last in [false, true] {
            let (mut socket, mut client) = connect().await;
            client.write_all(b"request").await.unwrap();
            socket.read_exact(&mut [0; 7]).await.unwrap();
            assert_eq!(ioctl_fionread(&socket.tcp), Ok(7));
            if is_last {
                socket.prepare_shutdown();
            }
            socket.write_all(b"response").await.unwrap();
            assert_eq!(ioctl_fionread(&socket.tcp), Ok(if is_last { 7 } else { 0 }));
            socket.shutdown().await.unwrap();
            assert_eq!(ioctl_fionread(&socket.tcp), Ok(0));
            drop(socket);

            let mut response = Vec::new();
            client.read_to_end(&mut response).await.unwrap();
            assert_eq!(response, b"response");
        }
    }
}
