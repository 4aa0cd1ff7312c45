//! The transport of a connection: a Unix socket, or TLS over TCP.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, recv,
    send, socket_with,
};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};

use crate::descriptors::{OpenDescriptors, Registered};
use crate::endpoint::TcpEndpoint;
use crate::eyeballs;
use crate::tls::ClientTls;

#[cfg(feature = "pool")]
mod asynchronous;

#[cfg(feature = "pool")]
pub(crate) use asynchronous::AsyncStream;

/// A blocking connection.
pub(crate) enum Stream {
    Unix(Quiet<UnixStream>),
    Tls(Box<StreamOwned<ClientConnection, Quiet<TcpStream>>>),
}

impl Stream {
    /// Connects. If the engine's backlog is full, as that of a frozen engine soon is, this waits
    /// for at most `timeout`.
    pub(crate) fn connect_unix(
        path: &Path,
        timeout: Duration,
        descriptors: &Arc<OpenDescriptors>,
    ) -> io::Result<Self> {
        let socket =
            socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        let socket = Quiet::new(UnixStream::from(socket), descriptors);
        // Zero would mean no time limit.
        let timeout = timeout.max(Duration::from_millis(1));
        // unix(7) does not document it, but connect() waits for room in the backlog for as long as
        // the send timeout.
        set_socket_timeout(&socket.socket, Timeout::Send, Some(timeout))?;
        connect(&socket.socket, &SocketAddrUnix::new(path)?)?;
        Ok(Self::Unix(socket))
    }

    /// Connects to the first of the host's addresses that answers, and does the TLS handshake.
    pub(crate) fn connect_tcp(
        engine: &TcpEndpoint,
        timeout: Duration,
        descriptors: &Arc<OpenDescriptors>,
    ) -> io::Result<Self> {
        let deadline = Instant::now() + timeout;
        let addresses: Vec<_> = (&*engine.host.to_str(), engine.port).to_socket_addrs()?.collect();
        let socket = Quiet::new(eyeballs::connect_blocking(&addresses, timeout)?, descriptors);
        shake_hands(socket, engine.certified_name(), &engine.tls, deadline)
    }

    /// Whether there is nothing to read: no data, and no end of the connection.
    pub(crate) fn is_quiet(&self) -> bool {
        let peeked = match self {
            Self::Unix(socket) => peek(&socket.socket),
            Self::Tls(stream) => peek(&stream.sock.socket),
        };
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    pub(crate) fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        match self {
            Self::Unix(socket) => socket.socket.set_read_timeout(Some(timeout)),
            Self::Tls(stream) => stream.sock.socket.set_read_timeout(Some(timeout)),
        }
    }

    pub(crate) fn set_write_timeout(&self, timeout: Duration) -> io::Result<()> {
        match self {
            Self::Unix(socket) => socket.socket.set_write_timeout(Some(timeout)),
            Self::Tls(stream) => stream.sock.socket.set_write_timeout(Some(timeout)),
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Unix(socket) => socket.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Unix(socket) => socket.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Unix(socket) => socket.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

/// A socket that raises no SIGPIPE when it is written to after the engine has closed it. That
/// signal would end a program that is not written in Rust.
pub(crate) struct Quiet<S> {
    /// Dropped first: the number may be another file's as soon as the socket is closed.
    _open: Registered,
    socket: S,
}

impl<S: AsRawFd> Quiet<S> {
    fn new(socket: S, descriptors: &Arc<OpenDescriptors>) -> Self {
        Self { _open: descriptors.register(socket.as_raw_fd()), socket }
    }
}

impl<S: Read> Read for Quiet<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.read(buffer)
    }
}

impl<S: AsFd> Write for Quiet<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(send(&self.socket, bytes, SendFlags::NOSIGNAL)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn peek(socket: impl AsFd) -> io::Result<usize> {
    let (_, length) = recv(socket, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
    Ok(length)
}

/// Does the TLS handshake step by step, so that an engine that sends byte by byte can't exceed the
/// deadline.
fn shake_hands(
    mut socket: Quiet<TcpStream>,
    name: &ServerName<'static>,
    tls: &ClientTls,
    deadline: Instant,
) -> io::Result<Stream> {
    let mut connection =
        ClientConnection::new(Arc::clone(&tls.0), name.clone()).map_err(io::Error::other)?;
    socket.socket.set_nodelay(true)?;
    while connection.is_handshaking() {
        let left = left(deadline)?;
        socket.socket.set_read_timeout(Some(left))?;
        socket.socket.set_write_timeout(Some(left))?;
        let moved = if connection.wants_write() {
            connection.write_tls(&mut socket)
        } else {
            connection.read_tls(&mut socket)
        };
        match moved {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(_) => {
                if let Err(error) = connection.process_new_packets() {
                    // Sends the alert with the reason. A failure is ignored: the connection is over
                    // anyway.
                    let _told = connection.write_tls(&mut socket);
                    return Err(io::Error::new(ErrorKind::InvalidData, error));
                }
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Stream::Tls(Box::new(StreamOwned::new(connection, socket))))
}

fn left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(ErrorKind::TimedOut.into()) } else { Ok(left) }
}
