//! Sockets and secrets' files on Unix.

use core::ffi::c_int;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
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

use super::Exposure;

/// A blocking socket.
pub(crate) trait Socket: AsFd + Read {
    /// The number that a forked process closes it by.
    fn descriptor(&self) -> Option<c_int> {
        Some(self.as_fd().as_raw_fd())
    }

    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read(buffer)
    }

    /// Raises no SIGPIPE if the engine has closed the socket. That signal would end a program that
    /// is not written in Rust.
    fn send(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(send(self.as_fd(), bytes, SendFlags::NOSIGNAL)?)
    }

    /// Whether there is nothing to read: no data, and no end of the connection.
    fn is_quiet(&self) -> bool {
        let peeked = recv(self.as_fd(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}

impl<S: AsFd + Read> Socket for S {}

/// A Unix socket that is not connected yet.
pub(crate) fn local_socket() -> io::Result<LocalStream> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?.into())
}

pub(crate) fn connect_local(socket: &LocalStream, path: &Path, limit: Duration) -> io::Result<()> {
    // Zero would mean no time limit.
    let limit = limit.max(Duration::from_millis(1));
    // unix(7) does not document it, but connect() waits for room in the backlog for as long as the
    // send timeout.
    set_socket_timeout(socket, Timeout::Send, Some(limit))?;
    Ok(connect(socket, &SocketAddrUnix::new(path)?)?)
}

#[cfg(feature = "pool")]
pub(crate) async fn connect_local_async(path: &Path) -> io::Result<AsyncLocalStream> {
    AsyncLocalStream::connect(path).await
}

pub(crate) fn open_to_read(path: &Path) -> io::Result<File> {
    // Without O_NONBLOCK, a FIFO at that path would hang the program.
    let flags = i32::try_from(rustix::fs::OFlags::NONBLOCK.bits()).unwrap_or(0);
    File::options().read(true).custom_flags(flags).open(path)
}

/// `None` if only the owner may read the file.
pub(crate) fn other_readers(file: &File) -> io::Result<Option<Exposure>> {
    let metadata = file.metadata()?;
    // systemd gives the unit's user access to its credentials by an ACL, which shows as a
    // permission of the group: the files belong to root:root and have mode 0440.
    let root_only = metadata.uid() == 0 && metadata.gid() == 0;
    let forbidden = if root_only { 0o037 } else { 0o077 };
    Ok((metadata.mode() & forbidden != 0).then(|| Exposure::Mode(metadata.mode() & 0o7777)))
}
