//! Waits for the end of a load or for Ctrl-C, and shows the progress meanwhile.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{MissedTickBehavior, interval};

use crate::load::{LoadError, Running};
use crate::progress::Progress;

/// Catches SIGINT, SIGTERM and SIGHUP, so that they no longer terminate the process.
pub(crate) struct Interrupt {
    int: Signal,
    term: Signal,
    hangup: Signal,
}

impl Interrupt {
    /// Must be called inside a tokio runtime.
    pub(crate) fn catch() -> io::Result<Self> {
        Ok(Self {
            int: signal(SignalKind::interrupt())?,
            term: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for one of these signals.
    pub(crate) async fn requested(&mut self) {
        tokio::select! {
            _ = self.int.recv() => {}
            _ = self.term.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

/// Waits until the load has finished, and returns whether a signal interrupted it.
pub(crate) async fn wait_for_end(
    running: &mut Running,
    interrupt: &mut Interrupt,
    title: String,
) -> Result<bool, LoadError> {
    let handle = running.handle();
    let mut progress = Progress::new(title);
    let mut ticks = interval(Progress::INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut interrupted = false;
    loop {
        tokio::select! {
            ended = running.finished() => return ended.map(|()| interrupted),
            _ = ticks.tick() => progress.show(&handle),
            () = interrupt.requested(), if !interrupted => {
                handle.abandon();
                interrupted = true;
            }
        }
    }
}
