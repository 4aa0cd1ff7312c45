//! Sockets on Windows. No engine runs there, so all are reached by TCP.

use core::ffi::c_int;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Stands in for a Unix socket. None is ever made.
pub(crate) type LocalStream = TcpStream;
#[cfg(feature = "pool")]
pub(crate) type AsyncLocalStream = tokio::net::TcpStream;

/// A blocking socket, as on Unix.
///
/// Winsock leaves a connection in an indeterminate state once a call has timed out (`SO_RCVTIMEO`
/// and `SO_SNDTIMEO` in its reference of `SOL_SOCKET`). But the client reads on after a timeout.
pub(crate) trait Socket {
    fn descriptor(&self) -> Option<c_int>;
    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize>;
    fn send(&mut self, bytes: &[u8]) -> io::Result<usize>;
    fn is_quiet(&self) -> bool;
}

impl Socket for TcpStream {
    /// No process forks here.
    fn descriptor(&self) -> Option<c_int> {
        None
    }

    /// Waits first, so that the read never times out.
    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if becomes_readable(self, self.read_timeout()?)? {
            self.read(buffer)
        } else {
            Err(ErrorKind::WouldBlock.into())
        }
    }

    /// After a timeout nobody knows what was sent, so it ends the connection.
    fn send(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write(bytes).map_err(|error| match error.kind() {
            ErrorKind::TimedOut => io::Error::new(ErrorKind::ConnectionAborted, error),
            _ => error,
        })
    }

    fn is_quiet(&self) -> bool {
        becomes_readable(self, Some(Duration::ZERO)).is_ok_and(|is_readable| !is_readable)
    }
}

fn becomes_readable(socket: &TcpStream, limit: Option<Duration>) -> io::Result<bool> {
    let limit = limit.map(Timespec::try_from).transpose().map_err(io::Error::other)?;
    Ok(poll(&mut [PollFd::new(socket, PollFlags::RDNORM)], limit.as_ref())? > 0)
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
