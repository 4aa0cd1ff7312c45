//! The processes that still finish their transfers after earlier upgrades.
//!
//! Each keeps its end of the socket over which it has handed over, and exits when that is closed.
//! The serving process holds the other ends, and passes them to its successor. So no old process
//! outlives the service, which would keep the service manager from noticing a crash.

use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Mutex;

use keycore_sync::lock;
use rustix::net::{SendFlags, send};
use tokio::io::AsyncReadExt;

use crate::quic::SOCKET_SETS;
use crate::shutdown::ShutdownHandle;

/// Each old process occupies one set of HTTP/3 sockets.
const MAX_OLD_PROCESSES: usize = SOCKET_SETS as usize - 1;

/// Tells an old process that the service stops.
const STOP: u8 = b'T';

/// The sockets to the old processes, from the oldest. Some of them may have exited.
#[derive(Default)]
pub(crate) struct OldProcesses(Mutex<Vec<UnixStream>>);

impl OldProcesses {
    /// Adopts the old processes, and ends those that exceed the limit.
    pub(super) fn adopt(&self, mut sockets: Vec<UnixStream>) {
        let excess = sockets.len().saturating_sub(MAX_OLD_PROCESSES);
        for socket in sockets.drain(..excess) {
            // The other old processes have copies, so dropping this one would not close it.
            let _ = socket.shutdown(Shutdown::Both);
        }
        *lock(&self.0) = sockets;
    }

    /// Makes them stop together with this process, and waits until they have.
    pub(crate) async fn stop(&self) {
        let sockets = std::mem::take(&mut *lock(&self.0));
        for socket in &sockets {
            // It may have exited.
            let _ = send(socket, &[STOP], SendFlags::NOSIGNAL | SendFlags::DONTWAIT);
        }
        for socket in sockets {
            read_until_closed(socket, || {}).await;
        }
    }

    pub(super) fn sockets(&self) -> io::Result<Vec<UnixStream>> {
        lock(&self.0).iter().map(UnixStream::try_clone).collect()
    }
}

/// Limits this process's drain when the serving process stops, and ends it when that has exited or
/// needs this one's place. `socket` is the one of the handover.
pub(crate) async fn follow_successors(socket: UnixStream, drain: &ShutdownHandle) {
    read_until_closed(socket, || drain.request()).await;
    tracing::info!("the new process has exited, or was upgraded three times: ending the drain");
    drain.abort();
}

async fn read_until_closed(socket: UnixStream, on_byte: impl Fn()) {
    let socket =
        socket.set_nonblocking(true).and_then(|()| tokio::net::UnixStream::from_std(socket));
    let Ok(mut socket) = socket else { return };
    while socket.read_u8().await.is_ok() {
        on_byte();
    }
}
