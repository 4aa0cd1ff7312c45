//! The transport of a connection: a Unix socket, or TLS over TCP.

use std::io;

use mio::event::Source;
use mio::net::UnixStream;

use super::buffer::{Inbox, Outbox};
use crate::tls::TlsStream;

/// A non-blocking socket.
pub(crate) enum Stream {
    /// A connection of a process on this machine.
    Unix(UnixStream),
    /// A connection of another machine whose TLS handshake is complete.
    Tls(Box<TlsStream>),
}

impl Stream {
    /// The socket, for registration with the event loop.
    pub(super) fn source(&mut self) -> &mut dyn Source {
        match self {
            Self::Unix(socket) => socket,
            Self::Tls(stream) => stream.source(),
        }
    }

    /// The socket's error, if it has failed.
    pub(super) fn take_error(&mut self) -> io::Result<Option<io::Error>> {
        match self {
            Self::Unix(socket) => socket.take_error(),
            Self::Tls(stream) => stream.source().take_error(),
        }
    }

    /// Reads once. Returns the bytes read and whether there may be more.
    pub(super) fn receive(&mut self, inbox: &mut Inbox) -> io::Result<(usize, bool)> {
        match self {
            Self::Unix(socket) => inbox.read_from(socket),
            // With TLS a short read doesn't mean that nothing is left: the next record may have
            // been received already.
            Self::Tls(stream) => inbox.read_from(stream).map(|(count, _)| (count, true)),
        }
    }

    /// Writes pending replies. Returns whether any bytes were written.
    pub(super) fn send(&mut self, outbox: &mut Outbox) -> io::Result<bool> {
        match self {
            Self::Unix(socket) => outbox.write_to(socket),
            Self::Tls(stream) => {
                let mut progress = stream.flush_tls()?;
                // Encrypt the next chunk only after the socket has accepted the previous one.
                while !stream.wants_write() && outbox.write_to(&mut stream.writer())? {
                    progress |= stream.flush_tls()?;
                }
                Ok(progress)
            }
        }
    }

    /// Whether encrypted bytes are waiting for the socket to become writable.
    pub(super) fn wants_write(&self) -> bool {
        match self {
            Self::Unix(_) => false,
            Self::Tls(stream) => stream.wants_write(),
        }
    }

    /// Sends `close_notify` if the connection uses TLS.
    pub(super) fn close(&mut self) {
        if let Self::Tls(stream) = self {
            stream.close();
        }
    }
}
