//! Zero-downtime binary upgrades.
//!
//! On SIGUSR2, the proxy starts its executable again with the same arguments. It passes all
//! listening sockets over a Unix socket, which is the new process's stdin. Both processes then
//! share the sockets, so every queued connection is accepted by one of them. Once the new process
//! can sign handshakes, it starts accepting and notifies the old one, which drains.
//!
//! If the new process exits before that, the old one keeps serving. If the old one receives a
//! termination signal in the meantime, both exit.

mod attempt;
mod memfd;
mod old_processes;
pub(crate) mod pid1;
mod predecessor;
mod successor;

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use listenfd::ListenFd;

pub(crate) use attempt::Attempt;
pub(crate) use old_processes::{OldProcesses, follow_successors};
pub(crate) use predecessor::Predecessor;
pub(crate) use successor::{Handover, Program, Successor};

use crate::certs::retained::RetainedChain;
use crate::quic::Port;
use crate::upstream::SavedServers;
use crate::worker::listener;

/// Set if stdin is a socket connected to the previous process.
const UPGRADE_VAR: &str = "HSM_PROXY_UPGRADE";
/// The value of [`UPGRADE_VAR`].
const VERSION: &str = "2";

/// Holds the previous process's PID, unless that is too old to send everything below.
const UPGRADE_FILES_VAR: &str = "HSM_PROXY_UPGRADE_FILES";

/// Holds the previous process's PID if that sends [`OLD_PROCESS`], which 0.8.0 does not.
const UPGRADE_OLD_VAR: &str = "HSM_PROXY_UPGRADE_OLD";

/// Sent by the old process with each listening socket. [`END`] terminates the list.
const LISTENER: u8 = b'L';
const END: u8 = b'E';

/// Sent next by the old process, with a file of the certificates that it serves instead of those on
/// disk. The HTTP/3 sockets and another [`END`] follow. The byte sent with each socket is the old
/// process's socket set (see [`Port`]).
const CERTIFICATES: u8 = b'C';

/// Sent next, with a file of the upstream servers' addresses and health.
const SERVERS: u8 = b'S';

/// Sent next, with a file of the old process's inventory of files.
const FILES: u8 = b'F';

/// Sent last, with the socket to each of the [`OldProcesses`]. [`END`] terminates the list.
const OLD_PROCESS: u8 = b'O';

/// Sent by the new process once it accepts connections.
const READY: u8 = b'R';

/// Sockets and certificates inherited from the previous process or the service manager.
#[derive(Default)]
pub(crate) struct Inherited {
    listeners: Vec<TcpListener>,
    /// The HTTP/3 sockets in the kernel's order, each with the previous process's socket set.
    udp: Vec<(u8, UdpSocket)>,
    /// Certificates to serve instead of those on disk.
    pub(crate) retained: Vec<RetainedChain>,
    pub(crate) servers: SavedServers,
    /// The previous process, to be notified when this one is ready.
    pub(crate) predecessor: Option<Predecessor>,
}

impl Inherited {
    /// Receives the sockets and certificates from the previous process, or the sockets from the
    /// service manager (`$LISTEN_FDS` and `$LISTEN_PID`, see `sd_listen_fds(3)`).
    ///
    /// # Errors
    ///
    /// Fails if sockets were passed but can't be received.
    pub(crate) fn from_environment() -> io::Result<Self> {
        if std::env::var_os(UPGRADE_VAR).is_some() {
            let parent = std::os::unix::process::parent_id().to_string();
            if std::env::var(UPGRADE_FILES_VAR).as_ref() != Ok(&parent) {
                return Err(io::Error::other("the running proxy is older than 0.7.0: restart it"));
            }
            let mut inherited = Predecessor::receive_all()?;
            if std::env::var(UPGRADE_OLD_VAR) == Ok(parent)
                && let Some(predecessor) = &mut inherited.predecessor
            {
                predecessor.receive_old_processes()?;
            }
            return Ok(inherited);
        }
        let mut descriptors = ListenFd::from_env();
        let mut listeners = Vec::new();
        for index in 0..descriptors.len() {
            let Some(listener) = descriptors.take_tcp_listener(index)? else { continue };
            listener.set_nonblocking(true)?;
            listeners.push(listener);
        }
        Ok(Self { listeners, ..Self::default() })
    }

    pub(crate) fn has_listeners(&self) -> bool {
        !self.listeners.is_empty()
    }

    /// Takes the inherited listeners for `address`, adding more until each worker has one. Returns
    /// an empty list if none was inherited.
    ///
    /// # Errors
    ///
    /// The same as [`listener::share`].
    pub(crate) fn take(
        &mut self,
        address: SocketAddr,
        workers: usize,
    ) -> io::Result<Vec<TcpListener>> {
        let matches_address =
            |listener: &TcpListener| listener.local_addr().is_ok_and(|local| local == address);
        let (matching, others) =
            std::mem::take(&mut self.listeners).into_iter().partition(matches_address);
        self.listeners = others;
        listener::share(matching, workers)
    }

    /// Takes the inherited HTTP/3 sockets for `address`, if any.
    pub(crate) fn take_port(&mut self, address: SocketAddr) -> Option<io::Result<Port>> {
        let matches_address = |(_, socket): &mut (u8, UdpSocket)| {
            socket.local_addr().is_ok_and(|local| local == address)
        };
        let (socket_sets, sockets): (Vec<_>, Vec<_>) =
            self.udp.extract_if(.., matches_address).unzip();
        Some(Port::inherit(address, sockets, *socket_sets.first()?))
    }

    /// Closes the listeners whose addresses are not in `configured`, with a warning for each.
    /// Returns whether there were any.
    pub(crate) fn close_unused_listeners(&mut self, configured: &[SocketAddr]) -> bool {
        let count = self.listeners.len();
        self.listeners.retain(|listener| {
            let Ok(address) = listener.local_addr() else { return false };
            let is_used = configured.contains(&address);
            if !is_used {
                tracing::warn!(%address, "closing an inherited socket: its address is not \
                                          configured");
            }
            is_used
        });
        self.listeners.len() < count
    }
}
