//! Handles to the worker threads of a running proxy.

use std::io;
use std::net::TcpListener;
use std::thread;

use tokio::sync::mpsc;

use super::RunError;
use super::pid_file::PidFile;
use crate::config::ListenerKind;
use crate::process::certificate_watch::CertificateWatch;
use crate::shutdown::ShutdownHandle;

pub(super) struct Running {
    pub(super) workers: Workers,
    /// Listeners not yet passed to the workers, with their worker indexes.
    pub(super) listeners: Vec<(usize, TcpListener, ListenerKind)>,
    /// Receives a message whenever a worker exits.
    pub(super) exited: mpsc::UnboundedReceiver<()>,
}

pub(super) struct Workers {
    pub(super) threads: Vec<thread::JoinHandle<io::Result<()>>>,
    /// Dropped, and so removed, after the last worker has exited.
    pub(super) pid_file: Option<PidFile>,
    /// Keeps the certificate watcher running as long as the workers.
    pub(super) _watch: CertificateWatch,
}

impl Workers {
    /// Joins all workers and returns the first failure.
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

pub(super) struct ExitGuard(pub(super) mpsc::UnboundedSender<()>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        // Sending fails under `run_until`, which drops the receiver.
        let _ = self.0.send(());
    }
}

/// Waits until all workers have exited, and so dropped their senders.
pub(super) async fn drained(exited: &mut mpsc::UnboundedReceiver<()>) {
    while exited.recv().await.is_some() {}
}

/// Waits for a worker to exit unexpectedly, then drains the others so that the service manager can
/// restart the proxy.
pub(super) async fn drain_on_worker_exit(
    exited: &mut mpsc::UnboundedReceiver<()>,
    handle: &ShutdownHandle,
) {
    let _ = exited.recv().await;
    handle.request();
    drained(exited).await;
}
