//! The workers of a proxy that serves.

use std::io;
use std::net::TcpListener;
use std::thread;

use tokio::sync::mpsc;

use super::RunError;
use super::pid_file::PidFile;
use crate::config::ListenerKind;
use crate::process::certificate_watch::Watch;
use crate::shutdown::ShutdownHandle;

pub(super) struct Running {
    pub(super) workers: Workers,
    /// The sockets on which workers don't accept connections yet, with the workers' numbers.
    pub(super) listeners: Vec<(usize, TcpListener, ListenerKind)>,
    /// A message for each worker that ended.
    pub(super) ended: mpsc::UnboundedReceiver<()>,
}

pub(super) struct Workers {
    pub(super) threads: Vec<thread::JoinHandle<io::Result<()>>>,
    /// The file is removed when this is dropped, after the last worker.
    pub(super) pid_file: Option<PidFile>,
    /// The thread that watches the certificates ends with the workers.
    pub(super) _watch: Watch,
}

impl Workers {
    /// Waits for all of them, and returns the first failure.
    pub(super) fn join(self) -> Result<(), RunError> {
        let mut outcome = Ok(());
        for (worker, thread) in self.threads.into_iter().enumerate() {
            let reason = match thread.join() {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => error.to_string(),
                Err(_panic) => "it panicked, see above".to_owned(),
            };
            tracing::error!(worker, reason, "a worker failed");
            if outcome.is_ok() {
                outcome = Err(RunError::Worker { worker, reason });
            }
        }
        outcome
    }
}

pub(super) struct Ended(pub(super) mpsc::UnboundedSender<()>);

impl Drop for Ended {
    fn drop(&mut self) {
        // `run_until` does not wait for this message, so a failure is ignored.
        let _ = self.0.send(());
    }
}

/// Waits until all workers have ended: each of them holds a sender.
pub(super) async fn drained(ended: &mut mpsc::UnboundedReceiver<()>) {
    while ended.recv().await.is_some() {}
}

/// Waits for a worker that ends by itself. Then the others drain, so that the service manager can
/// start the proxy anew.
pub(super) async fn first_end(ended: &mut mpsc::UnboundedReceiver<()>, handle: &ShutdownHandle) {
    let _ = ended.recv().await;
    handle.request();
    drained(ended).await;
}
