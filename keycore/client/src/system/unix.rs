//! Sockets on Unix.

use core::ffi::c_int;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd};
pub(crate) use std::os::unix::net::UnixStream as LocalStream;
use std::path::Path;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, recv,
    send, socket_with,
};
#[cfg(feature = "pool")]
pub(crate) use tokio::net::UnixStream as AsyncLocalStream;

/// A blocking socket.
pub(crate) trait Socket: AsFd + Read {
    /// Returns the descriptor that a forked child must close.
    fn descriptor(&self) -> Option<c_int> {
        Some(self.as_fd().as_raw_fd())
    }

    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read(buffer)
    }

    /// Sends without raising SIGPIPE, which would kill a host program that is not written in Rust.
    fn send(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(send(self.as_fd(), bytes, SendFlags::NOSIGNAL)?)
    }

    /// Returns whether a read would block, because there is neither data nor EOF.
    fn would_block(&self) -> bool {
        let peeked = recv(self.as_fd(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}

impl<S: AsFd + Read> Socket for S {}

/// A Unix socket that is not connected yet.
pub(crate) fn local_socket() -> io::Result<LocalStream> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?.into())
}

pub(crate) fn connect_local(
    socket: &LocalStream,
    path: &Path,
    timeout: Duration,
) -> io::Result<()> {
    // Zero would mean no time limit.
    let timeout = timeout.max(Duration::from_millis(1));
    // connect() waits for space in the backlog for as long as the send timeout, although unix(7)
    // does not document this.
    set_socket_timeout(socket, Timeout::Send, Some(timeout))?;
    Ok(connect(socket, &SocketAddrUnix::new(path)?)?)
}

#[cfg(feature = "pool")]
pub(crate) async fn connect_local_async(path: &Path) -> io::Result<AsyncLocalStream> {
    AsyncLocalStream::connect(path).await
}
