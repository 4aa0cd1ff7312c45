//! Waits for the end of a load or for Ctrl-C, and shows the progress meanwhile.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::load::{LoadError, Running};
use crate::progress::Progress;

/// Catches SIGINT, SIGTERM and SIGHUP, so that they no longer terminate the process.
pub(crate) struct ShutdownSignal {
    sigint: Signal,
    sigterm: Signal,
    sighup: Signal,
}

impl ShutdownSignal {
    /// Must be called inside a tokio runtime.
    pub(crate) fn install() -> io::Result<Self> {
        Ok(Self {
            sigint: signal(SignalKind::interrupt())?,
            sigterm: signal(SignalKind::terminate())?,
            sighup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for one of these signals.
    pub(crate) async fn recv(&mut self) {
        tokio::select! {
            _ = self.sigint.recv() => {}
            _ = self.sigterm.recv() => {}
            _ = self.sighup.recv() => {}
        }
    }
}

/// Waits until the load has finished, and returns whether a signal interrupted it.
pub(crate) async fn wait_for_completion(
    running: &mut Running,
    shutdown: &mut ShutdownSignal,
    title: String,
) -> Result<bool, LoadError> {
    let handle = running.handle();
    let mut progress = Progress::new(title);
    let mut ticks = interval_at(Instant::now() + Progress::INTERVAL, Progress::INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut interrupted = false;
    loop {
        tokio::select! {
            result = running.finished() => return result.map(|()| interrupted),
            _ = ticks.tick() => progress.show(&handle),
            () = shutdown.recv(), if !interrupted => {
                handle.abandon();
                interrupted = true;
            }
        }
    }
}
