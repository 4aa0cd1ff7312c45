//! The old process's side of the upgrade protocol.

use std::ffi::OsString;
use std::io::{self, IoSlice, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::net::TcpListener;

use crate::certs::retained::RetainedChain;
use crate::generation::Inventory;
use crate::process::notify::WATCHDOG_PID;
use crate::quic::Port;
use crate::upstream::SavedServers;

use super::{
    Attempt, CERTIFICATES, END, FILES, LISTENER, OLD_PROCESS, OldProcesses, READY, SERVERS,
    UPGRADE_FILES_VAR, UPGRADE_OLD_VAR, UPGRADE_VAR, VERSION, memfd,
};

/// Timeout for the new process to become ready. It is longer than that process's own timeout for
/// reaching an engine.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// This process's executable and arguments.
#[derive(Clone)]
pub(crate) struct Program {
    path: PathBuf,
    arguments: Vec<OsString>,
}

/// Everything that the new process gets.
pub(crate) struct Handover<'a> {
    pub(crate) listeners: &'a [Arc<TcpListener>],
    pub(crate) ports: &'a [Arc<Port>],
    pub(crate) certificates: &'a [RetainedChain],
    pub(crate) servers: &'a SavedServers,
    pub(crate) inventory: &'a Inventory,
    pub(crate) old_processes: &'a OldProcesses,
}

/// The process that has taken over.
pub(crate) struct Successor {
    pub(crate) pid: u32,
    pub(crate) socket: UnixStream,
}

/// The reason why an upgrade failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpgradeError {
    #[error("can't start {}: {source}", .path.display())]
    Start { path: PathBuf, source: io::Error },
    #[error("the new process did not accept the sockets: {0}")]
    Sockets(io::Error),
    #[error("the new process did not become ready: {0}")]
    NotReady(String),
    #[error("this process is shutting down")]
    Cancelled,
}

impl Program {
    /// Must be called early: once the executable is replaced, the kernel no longer reports its
    /// original path.
    pub(crate) fn current() -> io::Result<Self> {
        Ok(Self {
            path: std::env::current_exe()?,
            arguments: std::env::args_os().skip(1).collect(),
        })
    }

    /// Starts the new process, and blocks until it accepts connections.
    ///
    /// # Errors
    ///
    /// Returns an [`UpgradeError`], after killing and reaping the new process.
    pub(crate) fn spawn_successor(
        &self,
        handover: &Handover<'_>,
        attempt: &Attempt,
    ) -> Result<Successor, UpgradeError> {
        let failed = |source| UpgradeError::Start { path: self.path.clone(), source };
        let (mut ours, theirs) = UnixStream::pair().map_err(failed)?;
        let mut child = Command::new(&self.path)
            .args(&self.arguments)
            .env(UPGRADE_VAR, VERSION)
            .env(UPGRADE_FILES_VAR, std::process::id().to_string())
            .env(UPGRADE_OLD_VAR, std::process::id().to_string())
            // Let the new process ping the watchdog.
            .env_remove(WATCHDOG_PID)
            .stdin(OwnedFd::from(theirs))
            .spawn()
            .map_err(failed)?;
        let ready = if attempt.started(&child) {
            send_all(&ours, handover)
                .map_err(UpgradeError::Sockets)
                .and_then(|()| await_ready(&mut ours, &mut child, attempt))
        } else {
            Err(UpgradeError::Cancelled)
        };
        if ready.is_err() {
            attempt.failed();
            // It may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        ready.map(|()| Successor { pid: child.id(), socket: ours })
    }
}

fn send_all(socket: &UnixStream, handover: &Handover<'_>) -> io::Result<()> {
    let Handover { listeners, ports, certificates, servers, inventory, old_processes } = *handover;
    socket.set_write_timeout(Some(HANDOVER_TIMEOUT))?;
    for listener in listeners {
        send(socket, LISTENER, listener.as_fd())?;
    }
    rustix::net::send(socket, &[END], SendFlags::NOSIGNAL)?;
    send(socket, CERTIFICATES, memfd::write(&certificates)?.as_fd())?;
    for (sockets, socket_set_number) in ports.iter().map(|port| port.sockets_for_upgrade()) {
        sockets.iter().try_for_each(|udp| send(socket, socket_set_number, udp.as_fd()))?;
    }
    rustix::net::send(socket, &[END], SendFlags::NOSIGNAL)?;
    send(socket, SERVERS, memfd::write(servers)?.as_fd())?;
    send(socket, FILES, memfd::write(inventory)?.as_fd())?;
    for old in old_processes.sockets()? {
        send(socket, OLD_PROCESS, old.as_fd())?;
    }
    rustix::net::send(socket, &[END], SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Sends one byte together with a file descriptor.
fn send(socket: &UnixStream, byte: u8, descriptor: BorrowedFd<'_>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [descriptor];
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(&[byte])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn await_ready(
    socket: &mut UnixStream,
    child: &mut Child,
    attempt: &Attempt,
) -> Result<(), UpgradeError> {
    let mut byte = [0];
    let read =
        socket.set_read_timeout(Some(HANDOVER_TIMEOUT)).and_then(|()| socket.read(&mut byte));
    let reason = match read {
        Ok(1) if byte[0] == READY => return Ok(()),
        Ok(0) => {
            attempt.failed();
            match child.wait() {
                Ok(status) => format!("it exited with {status}; see its log for the reason"),
                Err(error) => error.to_string(),
            }
        }
        Ok(_) => "it does not speak this protocol".to_owned(),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) =>
        {
            format!("it took more than {} s", HANDOVER_TIMEOUT.as_secs())
        }
        Err(error) => error.to_string(),
    };
    Err(UpgradeError::NotReady(reason))
}
