//! Accepts and rejects connections.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use keycore_wire::{Refusal, RefusalCode};
use mio::event::Source;
use mio::net::{TcpListener, TcpStream, UnixStream};
use mio::{Interest, Registry, Token};

use super::Limits;
use crate::listener::Listener;
use crate::peer::{self, Process};
use crate::tls::IdentityError;

/// A listening socket: Unix or TCP.
pub(super) trait Accept {
    type Connection;
    type Source: Source;

    fn source(&mut self) -> &mut Self::Source;
    fn accept(&self) -> io::Result<Self::Connection>;
}

impl Accept for Listener {
    type Connection = UnixStream;
    type Source = mio::net::UnixListener;

    fn source(&mut self) -> &mut mio::net::UnixListener {
        self.source()
    }

    fn accept(&self) -> io::Result<UnixStream> {
        self.accept()
    }
}

impl Accept for TcpListener {
    type Connection = (TcpStream, SocketAddr);
    type Source = Self;

    fn source(&mut self) -> &mut Self {
        self
    }

    fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        self.accept()
    }
}

/// A listening socket, and whether connections may be waiting at it.
pub(super) struct Acceptor<L> {
    listener: L,
    ready: bool,
    /// After a failure, no connection is accepted before this time.
    pause_until: Duration,
}

/// The reason for closing a connection before it is served.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("{} may not connect; allow-uids does not list that \
             user", keycore_audit::Peer::from(*.0))]
    User(Process),
    #[error(
        "{} may not connect: that uid stands for every user that is not mapped in this \
         container; map the client's uid into it",
        keycore_audit::Peer::from(*.0)
    )]
    OverflowUid(Process),
    #[error("all {0} connections are in use; raise max-connections if this load is expected")]
    Full(usize),
    #[error("can't read the peer's credentials: {0}")]
    Credentials(io::Error),
    #[error("{address}: can't set the socket's options: {source}")]
    SocketOptions { address: SocketAddr, source: io::Error },
    #[error("{address}: can't register the socket with the event loop: {source}")]
    Register { address: SocketAddr, source: io::Error },
    #[error("{0}: too many handshakes in progress, or all connections are in use")]
    Busy(SocketAddr),
    #[error("{network}: {limit} handshakes from this network are already in progress")]
    BusyNetwork { network: IpAddr, limit: usize },
    #[error(
        "the cluster has no certificate for TCP yet, or this engine is sealed; see hsm cluster csr \
         and set-certificate"
    )]
    NoIdentity,
    #[error("the cluster's certificate can't be used: {0}")]
    Identity(#[from] IdentityError),
}

impl Rejection {
    /// Returns the peer and the reply to its first request, for a process that may not connect.
    /// Returns `None` if the connection is closed without a reply.
    pub(super) fn refusal(&self) -> Option<(Process, Refusal)> {
        let (process, reason) = match self {
            Self::User(process) => {
                (process, "allow-uids in its configuration does not list that user")
            }
            Self::OverflowUid(process) => (
                process,
                "that uid stands for every user that is not mapped in the engine's container",
            ),
            _ => return None,
        };
        let detail = format!(
            "a process of user id {} may not connect to this engine: {reason}",
            process.uid
        );
        Some((*process, Refusal::new(RefusalCode::PermissionDenied, detail)))
    }
}

impl<L: Accept> Acceptor<L> {
    /// Maximum number of connections accepted in one iteration of the event loop.
    pub(super) const MAX_ACCEPTS_PER_ITERATION: usize = 64;
    /// Delay after a failure, which most likely means that file descriptors ran out.
    const RETRY_DELAY: Duration = Duration::from_millis(100);

    pub(super) fn new(mut listener: L, token: Token, registry: &Registry) -> io::Result<Self> {
        registry.register(listener.source(), token, Interest::READABLE)?;
        Ok(Self { listener, ready: true, pause_until: Duration::ZERO })
    }

    /// Records that connections may be waiting.
    pub(super) fn on_readable(&mut self) {
        self.ready = true;
    }

    /// When to call [`Acceptor::accept`] again even if no event arrives.
    pub(super) fn next_attempt(&self) -> Option<Duration> {
        self.ready.then_some(self.pause_until)
    }

    /// The next connection, or `None` if there is none for now.
    pub(super) fn accept(&mut self, now: Duration) -> io::Result<Option<L::Connection>> {
        while self.ready && now >= self.pause_until {
            match self.listener.accept() {
                Ok(connection) => return Ok(Some(connection)),
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock => self.ready = false,
                    ErrorKind::Interrupted | ErrorKind::ConnectionAborted => {}
                    _ => {
                        self.pause_until = now + Self::RETRY_DELAY;
                        return Err(error);
                    }
                },
            }
        }
        Ok(None)
    }
}

/// Returns the connected process, if it may connect and the connection limit allows it.
pub(super) fn check_peer(
    stream: &UnixStream,
    limits: &Limits,
    connections: usize,
) -> Result<Process, Rejection> {
    let peer = peer::credentials(stream).map_err(Rejection::Credentials)?;
    if limits.peers.is_ambiguous(peer.uid) {
        return Err(Rejection::OverflowUid(peer));
    }
    if !limits.peers.allows(peer.uid) {
        return Err(Rejection::User(peer));
    }
    let limit = connection_limit(peer.uid, limits);
    if connections >= limit { Err(Rejection::Full(limit)) } else { Ok(peer) }
}

/// Returns how many more remote clients may connect. They never count as operators.
pub(super) fn remote_capacity(limits: &Limits, connections: usize) -> usize {
    (limits.max_connections - reserved_for_operators(limits)).saturating_sub(connections)
}

/// Returns the connection limit for `uid`. The last few connections are reserved for operators, so
/// that they can connect while a compromised proxy holds all others.
fn connection_limit(uid: u32, limits: &Limits) -> usize {
    let reserved = if limits.peers.is_operator(uid) { 0 } else { reserved_for_operators(limits) };
    limits.max_connections - reserved
}

fn reserved_for_operators(limits: &Limits) -> usize {
    (limits.max_connections / 8).min(8)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::PeerFilter;

    #[test]
    fn the_last_connections_are_reserved_for_operators() {
        let limit = |uid, max_connections| {
            let peers = PeerFilter::new(990, &[33], None);
            connection_limit(
                uid,
                &Limits {
                    max_connections,
                    max_in_flight: 1,
                    max_frame: 512,
                    inline_queue: None,
                    peers,
                },
            )
        };
        assert_eq!([0, 990, 33].map(|uid| limit(uid, 1024)), [1024, 1024, 1016]);
        assert_eq!([0, 990, 33].map(|uid| limit(uid, 16)), [16, 16, 14]);
        assert_eq!([0, 990, 33].map(|uid| limit(uid, 1)), [1, 1, 1]);
    }
}
