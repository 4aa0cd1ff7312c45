//! Lets another process take over, without a moment in which no process listens.
//!
//! On SIGUSR2 the proxy starts its program anew, as it was started itself, and sends it all its
//! listening sockets over the Unix socket that is the new process's standard input. Both processes
//! then have the same sockets: each connection that waits in the kernel's queues is accepted by one
//! of them. As soon as the new process can have handshakes signed, it accepts connections and tells
//! the old one, which drains. If the new process ends before that, the old one goes on as before.
//! If the old one gets a signal to end meanwhile, it ends both.

mod attempt;
pub(crate) mod first_process;
mod predecessor;
mod successor;

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use listenfd::ListenFd;

pub(crate) use attempt::Attempt;
pub(crate) use predecessor::Predecessor;
pub(crate) use successor::Program;

use crate::certs::kept::KeptChain;
use crate::quic::Port;
use crate::worker::listener;

/// The variable that tells a process that its standard input is the socket of the previous process.
/// Its value says whether certificates follow the last socket. Older programs only check whether
/// the variable is there, and leave the certificates unread.
const ENVIRONMENT: &str = "HSM_PROXY_UPGRADE";
const WITH_CERTIFICATES: &str = "2";

/// Sent by the old process. A listening socket comes with the byte [`LISTENER`]; after [`END`] no
/// more sockets come.
const LISTENER: u8 = b'L';
const END: u8 = b'E';

/// Sent by the old process, next. With this byte comes a file with the certificates that it serves
/// in place of what is in their files.
const CERTIFICATES: u8 = b'C';

/// If this variable has the id of a process's parent, the sockets of HTTP/3 follow the
/// certificates, and then [`END`]. Each comes with the number of the old process's bank as its
/// byte. An older program between two newer ones passes the variable on, with an id that is wrong.
const WITH_UDP: &str = "HSM_PROXY_UPGRADE_UDP";

/// Sent by the new process: it accepts connections from now on.
const READY: u8 = b'R';

/// What this process got from the previous process, or from the service manager.
#[derive(Default)]
pub(crate) struct Inherited {
    listeners: Vec<TcpListener>,
    /// The sockets of HTTP/3 in the kernel's order, each with the bank of the previous process.
    udp: Vec<(u8, UdpSocket)>,
    /// Certificates that are to be served in place of what is in their files.
    pub(crate) kept: Vec<KeptChain>,
    /// The previous process, which is told when this one is ready.
    pub(crate) predecessor: Option<Predecessor>,
}

impl Inherited {
    /// Takes the sockets and certificates from the previous process, or the sockets from the
    /// service manager (`sd_listen_fds(3)`: `$LISTEN_FDS` and `$LISTEN_PID`).
    ///
    /// # Errors
    ///
    /// If there are sockets and they can't be taken.
    pub(crate) fn from_environment() -> io::Result<Self> {
        if let Some(version) = std::env::var_os(ENVIRONMENT) {
            let (predecessor, listeners) = Predecessor::greet()?;
            let kept =
                if version == WITH_CERTIFICATES { predecessor.certificates()? } else { Vec::new() };
            let parent = std::os::unix::process::parent_id().to_string();
            let has_udp = std::env::var(WITH_UDP).is_ok_and(|id| id == parent);
            let udp = if has_udp { predecessor.udp_sockets()? } else { Vec::new() };
            return Ok(Self { listeners, udp, kept, predecessor: Some(predecessor) });
        }
        let mut descriptors = ListenFd::from_env();
        let mut listeners = Vec::new();
        for at in 0..descriptors.len() {
            let Some(listener) = descriptors.take_tcp_listener(at)? else { continue };
            listener.set_nonblocking(true)?;
            listeners.push(listener);
        }
        Ok(Self { listeners, ..Self::default() })
    }

    /// Takes the inherited sockets at this address, and adds others until each worker has one.
    /// Empty if none was inherited.
    ///
    /// # Errors
    ///
    /// As [`listener::share`].
    pub(crate) fn take(
        &mut self,
        address: SocketAddr,
        workers: usize,
    ) -> io::Result<Vec<TcpListener>> {
        let is_here =
            |listener: &TcpListener| listener.local_addr().is_ok_and(|local| local == address);
        let (here, elsewhere) = std::mem::take(&mut self.listeners).into_iter().partition(is_here);
        self.listeners = elsewhere;
        listener::share(here, workers)
    }

    /// Takes the inherited sockets of HTTP/3 at this address, if there are any.
    pub(crate) fn take_port(&mut self, address: SocketAddr) -> Option<io::Result<Port>> {
        let is_here =
            |(_, socket): &mut (u8, UdpSocket)| socket.local_addr().is_ok_and(|at| at == address);
        let (banks, sockets): (Vec<_>, Vec<_>) = self.udp.extract_if(.., is_here).unzip();
        Some(Port::inherit(address, sockets, *banks.first()?))
    }

    /// Closes the sockets that are left, and logs a warning.
    pub(crate) fn close_rest(&mut self) {
        self.udp.clear();
        for listener in self.listeners.drain(..) {
            if let Ok(address) = listener.local_addr() {
                tracing::warn!(%address, "an inherited socket is closed: its address is not \
                                          configured");
            }
        }
    }
}
