//! Accepts the connections of one listening socket.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::sleep;

use super::client::ListenerInfo;
use super::{CloseSignal, Worker, listener};
use crate::config::ListenerKind;
use crate::metrics::Shortage;
use crate::shutdown::Shutdown;

/// How long a worker stops accepting connections when there are no file descriptors left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

impl Worker {
    /// Accepts connections until `stop` is requested, and then those that are waiting in the
    /// kernel.
    pub(super) async fn accept_all(
        self: Rc<Self>,
        // Parameters are dropped in reverse order, so this is dropped after the listener.
        _closed: Rc<Cell<Option<CloseSignal>>>,
        listener: Arc<TcpListener>,
        kind: ListenerKind,
        mut stop: Shutdown,
        drain_guard: mpsc::Sender<Infallible>,
    ) {
        // This has succeeded before, when the socket was added.
        let Ok(address) = listener.local_addr() else { return };
        let listener_info = Rc::new(ListenerInfo::new(kind, address, &listener));
        if kind == ListenerKind::Tls {
            self.await_first_login(&mut stop).await;
        }
        loop {
            let accepted = tokio::select! {
                biased;
                () = stop.requested() => {
                    return self.accept_queued(&listener, &listener_info, &drain_guard);
                }
                accepted = listener::accept(&listener) => accepted,
            };
            match accepted {
                Ok((stream, remote)) => {
                    let Some(permit) = cancel_on(stop.requested(), self.acquire_permit()).await
                    else {
                        return;
                    };
                    self.spawn(stream, remote, &listener_info, permit, &drain_guard);
                }
                Err(error) if is_exhaustion(&error) => {
                    if let Some(suppressed) = self.shared.log_throttles.accept.admit() {
                        tracing::error!(%error, held_back = suppressed,
                            "can't accept connections; raise \
                            LimitNOFILE?");
                    }
                    self.shared.metrics.shortages.record(Shortage::Descriptors);
                    sleep(ACCEPT_BACKOFF).await;
                }
                // The client has disconnected before it was accepted, which does not affect other
                // connections.
                Err(error) => tracing::debug!(%error, "accept"),
            }
        }
    }

    /// Accepts the connections that are waiting in the kernel. If the socket were closed before,
    /// these clients would be disconnected without a reason.
    fn accept_queued(
        self: &Rc<Self>,
        listener: &TcpListener,
        listener_info: &Rc<ListenerInfo>,
        drain_guard: &mpsc::Sender<Infallible>,
    ) {
        for _ in 0..listener::BACKLOG {
            match listener::try_accept(listener) {
                Ok((stream, remote)) => {
                    let Ok(permit) = self.shared.connections.try_acquire() else { return };
                    self.spawn(stream, remote, listener_info, permit, drain_guard);
                }
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock || is_exhaustion(&error) =>
                {
                    return;
                }
                Err(error) => tracing::debug!(%error, "accept"),
            }
        }
    }

    /// Waits for a permit under `limits.connections`.
    async fn acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        let connections = &self.shared.connections;
        if let Ok(permit) = connections.try_acquire() {
            return Some(permit);
        }
        if let Some(suppressed) = self.shared.log_throttles.connection_limit.admit() {
            let limit = self.serving().generation.limits.connections;
            tracing::warn!(
                limit,
                held_back = suppressed,
                "limits.connections is reached: new connections wait"
            );
        }
        let metrics = &self.shared.metrics;
        metrics.connections.limited();
        metrics.shortages.during(Shortage::Connections, connections.acquire()).await.ok()
    }
}

/// Returns the result of `future`, or `None` if `event` comes first.
async fn cancel_on<T>(
    event: impl Future<Output = ()>,
    future: impl Future<Output = Option<T>>,
) -> Option<T> {
    let event = pin!(event);
    let future = pin!(future);
    tokio::select! {
        biased;
        outcome = future => outcome,
        () = event => None,
    }
}

/// Whether the process or the system has run out of a resource. Then it is useless to try again
/// immediately.
fn is_exhaustion(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM))
}
