//! A drain during which the workers keep accepting connections.
//!
//! During a restart, the service manager holds the listening sockets, but starts the next process
//! only when this one has exited. New clients would wait for the whole drain. So the drain runs in
//! rounds: the workers pause accepting, and exit if all connections close within [`PAUSE`].
//! Otherwise they accept again until those connections have closed, and then drain the new ones.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::{Barrier, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::Worker;
use crate::config::ListenerKind;
use crate::shutdown::Shutdown;

/// How long new clients wait in each round. A drain gives an idle client a second to send its first
/// request, so this is a little longer.
const PAUSE: Duration = Duration::from_millis(1_500);

/// Keeps the workers' rounds in step. Each worker has its own socket, on which clients would wait
/// if it exited before the others.
pub(crate) struct DrainRounds {
    is_enabled: AtomicBool,
    /// The last round in which a worker had connections left after the pause.
    last_busy: AtomicUsize,
    barrier: Barrier,
}

impl DrainRounds {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            is_enabled: AtomicBool::new(false),
            last_busy: AtomicUsize::new(0),
            barrier: Barrier::new(workers),
        }
    }

    /// Makes the workers accept during the drain. Call this before the drain starts.
    pub(crate) fn enable(&self) {
        self.is_enabled.store(true, SeqCst);
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(SeqCst)
    }
}

impl Worker {
    /// Drains for `limit` and at most one more pause. `all_closed` ends when the open connections
    /// have closed. Returns whether all connections did.
    pub(super) async fn drain_in_rounds(
        self: &Rc<Self>,
        sockets: &[(Arc<TcpListener>, ListenerKind)],
        mut all_closed: mpsc::Receiver<Infallible>,
        limit: Duration,
    ) -> bool {
        let DrainRounds { last_busy, barrier, .. } = &self.shared.drain_rounds;
        let deadline = Instant::now() + limit;
        let mut has_timed_out = false;
        let mut round = 0;
        loop {
            round += 1;
            let is_idle = timeout(PAUSE, all_closed.recv()).await.is_ok();
            if !is_idle {
                last_busy.fetch_max(round, SeqCst);
            }
            if Instant::now() >= deadline
                || timeout_at(deadline, barrier.wait()).await.is_err()
                || last_busy.load(SeqCst) < round
            {
                return is_idle && !has_timed_out;
            }
            let (guard, next_closed) = mpsc::channel(1);
            let (round_end, shutdown) = Shutdown::new();
            self.drain_signal.replace(shutdown.clone());
            let mut accepting = JoinSet::new();
            for (socket, kind) in sockets {
                let listener = Arc::clone(socket);
                let stop = shutdown.clone();
                let worker = Rc::clone(self);
                accepting.spawn_local(crate::boxed::task(worker.accept_all(
                    Rc::default(),
                    listener,
                    *kind,
                    stop,
                    guard.clone(),
                )));
            }
            drop(guard);
            has_timed_out = timeout_at(deadline, all_closed.recv()).await.is_err();
            // A timeout is noticed in the next round.
            let _ = timeout_at(deadline, barrier.wait()).await;
            round_end.request();
            accepting.join_all().await;
            all_closed = next_closed;
        }
    }
}
