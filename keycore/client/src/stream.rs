//! The transport of a connection: a Unix socket, or TLS over TCP.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};

use crate::descriptors::{OpenDescriptors, Registered};
use crate::endpoint::{ClientTls, Endpoint, TcpEndpoint};
use crate::eyeballs;
use crate::system::{LocalStream, Socket, connect_local, local_socket};

#[cfg(feature = "pool")]
mod asynchronous;

#[cfg(feature = "pool")]
pub(crate) use asynchronous::AsyncStream;

/// A blocking connection.
pub(crate) enum Stream {
    Unix(TrackedSocket<LocalStream>),
    Tls(Box<StreamOwned<ClientConnection, TrackedSocket<TcpStream>>>),
}

impl Stream {
    /// Connects, with a TLS handshake if needed. This takes at most `timeout`, not counting the
    /// time to resolve a name.
    pub(crate) fn connect(
        endpoint: &Endpoint,
        timeout: Duration,
        descriptors: &Arc<OpenDescriptors>,
    ) -> io::Result<Self> {
        match endpoint {
            Endpoint::Unix(path) => Self::connect_unix(path, timeout, descriptors),
            Endpoint::Tcp(engine) => Self::connect_tcp(engine, timeout, descriptors),
        }
    }

    /// Connects. If the engine's backlog is full, as that of a frozen engine soon is, this waits
    /// for at most `timeout`.
    fn connect_unix(
        path: &Path,
        timeout: Duration,
        descriptors: &Arc<OpenDescriptors>,
    ) -> io::Result<Self> {
        let socket = TrackedSocket::new(local_socket()?, descriptors);
        connect_local(&socket.socket, path, timeout)?;
        Ok(Self::Unix(socket))
    }

    /// Connects to the first of the host's addresses that answers, and does the TLS handshake.
    fn connect_tcp(
        engine: &TcpEndpoint,
        timeout: Duration,
        descriptors: &Arc<OpenDescriptors>,
    ) -> io::Result<Self> {
        let deadline = Instant::now() + timeout;
        let addresses: Vec<_> = (&*engine.host.to_str(), engine.port).to_socket_addrs()?.collect();
        let socket =
            TrackedSocket::new(eyeballs::connect_blocking(&addresses, timeout)?, descriptors);
        shake_hands(socket, engine.certified_name(), &engine.tls, deadline)
    }

    /// Whether there is nothing to read: no data, and no end of the connection.
    pub(crate) fn is_quiet(&self) -> bool {
        match self {
            Self::Unix(socket) => socket.socket.is_quiet(),
            Self::Tls(stream) => stream.sock.socket.is_quiet(),
        }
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

/// A socket that does no harm to a foreign process: it raises no signal, and a forked child can
/// close it.
pub(crate) struct TrackedSocket<S> {
    /// Dropped first: the number may be another file's as soon as the socket is closed.
    _open: Option<Registered>,
    socket: S,
}

impl<S: Socket> TrackedSocket<S> {
    fn new(socket: S, descriptors: &Arc<OpenDescriptors>) -> Self {
        Self { _open: socket.descriptor().map(|number| descriptors.register(number)), socket }
    }
}

impl<S: Socket> Read for TrackedSocket<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.receive(buffer)
    }
}

impl<S: Socket> Write for TrackedSocket<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.send(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Does the TLS handshake step by step, so that an engine that sends byte by byte can't exceed the
/// deadline.
fn shake_hands(
    mut socket: TrackedSocket<TcpStream>,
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
