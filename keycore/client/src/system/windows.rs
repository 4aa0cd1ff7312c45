//! Sockets on Windows. Engines don't run there, so they are always reached by TCP.

use core::ffi::c_int;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// A placeholder for Unix sockets, which is never constructed.
pub(crate) type LocalStream = TcpStream;
#[cfg(feature = "pool")]
pub(crate) type AsyncLocalStream = tokio::net::TcpStream;

/// A blocking socket.
///
/// Winsock leaves a connection in an indeterminate state after a call times out (see `SO_RCVTIMEO`
/// and `SO_SNDTIMEO` in the `SOL_SOCKET` reference). The client keeps reading after a timeout, so
/// reads must not rely on these options.
pub(crate) trait Socket {
    fn descriptor(&self) -> Option<c_int>;
    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize>;
    fn send(&mut self, bytes: &[u8]) -> io::Result<usize>;
    fn would_block(&self) -> bool;
}

impl Socket for TcpStream {
    /// Returns `None`. Only a forked child needs the descriptor, and Windows has no `fork`.
    fn descriptor(&self) -> Option<c_int> {
        None
    }

    /// Polls first, so that the read itself never times out.
    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if becomes_readable(self, self.read_timeout()?)? {
            self.read(buffer)
        } else {
            Err(ErrorKind::WouldBlock.into())
        }
    }

    /// A timeout aborts the connection, because the amount of data sent is then unknown.
    fn send(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write(bytes).map_err(|error| match error.kind() {
            ErrorKind::TimedOut => io::Error::new(ErrorKind::ConnectionAborted, error),
            _ => error,
        })
    }

    fn would_block(&self) -> bool {
        becomes_readable(self, Some(Duration::ZERO)).is_ok_and(|is_readable| !is_readable)
    }
}

fn becomes_readable(socket: &TcpStream, timeout: Option<Duration>) -> io::Result<bool> {
    let timeout = timeout.map(Timespec::try_from).transpose().map_err(io::Error::other)?;
    Ok(poll(&mut [PollFd::new(socket, PollFlags::RDNORM)], timeout.as_ref())? > 0)
}

pub(crate) fn local_socket() -> io::Result<LocalStream> {
    Err(only_tcp())
}

pub(crate) fn connect_local(_: &LocalStream, _: &Path, _: Duration) -> io::Result<()> {
    Err(only_tcp())
}

#[cfg(feature = "pool")]
pub(crate) async fn connect_local_async(_: &Path) -> io::Result<AsyncLocalStream> {
    Err(only_tcp())
}

fn only_tcp() -> io::Error {
    io::Error::new(ErrorKind::Unsupported, "on Windows, an engine's address is tcp://name:port")
}
