//! The background threads of a replica: they follow the store, write and sign the audit log, make
//! backups and finish the rotation of the cluster key.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use keycore_audit::SpaceWarning;
use keycore_engine::{Engine, LeftBehind, Resealed};
use keycore_store::Store;

use crate::clock::Clock;
use crate::exit::{self, ExitOnPanic};
use crate::link::StoreLink;

/// The background threads of a replica, so that the event loop never waits for a disk. Each task
/// has a thread of its own: if the store is locked, perhaps by another replica that was stopped,
/// records must still be written.
#[derive(Debug)]
pub(super) struct PeriodicTasks([PeriodicTask; 7]);

impl PeriodicTasks {
    /// How often the store is followed and records are written. A deleted key stops working within
    /// this time and the time to read the store, far below the promised 100 ms.
    const PERIOD: Duration = Duration::from_millis(25);
    /// After each failure in a row, more periods are left out before the store is read again: this
    /// many at most.
    const MAX_PAUSE: u32 = 40;
    /// The log is synced to the disk once in so many periods. A power cut loses the records of one
    /// second's signatures at most.
    const SYNC_EVERY: u32 = 40;
    /// How long replies may still go out before an engine that must be restarted ends.
    const LAST_REPLIES: Duration = Duration::from_millis(500);
    /// How often expired keys, and those of ended sessions, are deleted.
    const TIDY_EVERY: Duration = Duration::from_secs(10);
    /// How often the log is signed and anchored, if it has new records.
    const SIGN_EVERY: Duration = Duration::from_secs(1);
    /// The same where the store is shared: a machine's anchors would be most of all commits.
    const SIGN_SHARED_EVERY: Duration = Duration::from_secs(10);

    /// How often to check whether a backup is due.
    const BACKUP_EVERY: Duration = Duration::from_secs(5);

    /// How often to check whether the cluster key is being rotated.
    const ROTATION_CHECK_EVERY: Duration = Duration::from_millis(500);
    /// Pause between two batches of records, so that others can use the store.
    const BETWEEN_BATCHES: Duration = Duration::from_millis(10);

    /// How often deleted records are removed from the store's files.
    const PURGE_EVERY: Duration = Duration::from_secs(30);
    /// How long this may wait for readers. Commits are blocked meanwhile.
    const PURGE_TIMEOUT: Duration = Duration::from_millis(50);

    /// Starts the threads; `store` is for one of them alone. News that come by `link` wake the one
    /// that follows the store.
    pub(super) fn start(
        engine: &Arc<Engine>,
        store: Box<dyn Store>,
        link: Option<&StoreLink>,
        clock: Clock,
    ) -> io::Result<Self> {
        let [followed, tidied, recorded, signed, saved, resealed] =
            [(); 6].map(|()| Arc::clone(engine));
        let [brings, shares] = [(); 2].map(|()| link.cloned());
        let follower = PeriodicTask::start("follower", move |stopped| {
            follow(&followed, brings.as_ref(), clock, stopped);
        })?;
        if let Some(link) = link {
            link.wakes(&follower.stop);
        }
        Ok(Self([
            follower,
            PeriodicTask::start("tidier", move |stopped| tidy(&tidied, clock, stopped))?,
            PeriodicTask::start("recorder", move |stopped| record(&recorded, stopped))?,
            PeriodicTask::start("notary", move |stopped| {
                sign(&signed, shares.as_ref(), clock, stopped);
            })?,
            PeriodicTask::start("backups", move |stopped| back_up(&saved, clock, stopped))?,
            PeriodicTask::start("resealer", move |stopped| reseal(&resealed, clock, stopped))?,
            PeriodicTask::start("purger", move |stopped| purge(store, stopped))?,
        ]))
    }

    /// Ends the threads and waits for them.
    pub(super) fn stop(self) {
        for PeriodicTask { stop, thread } in self.0 {
            drop(stop);
            let _panicked_and_said_so = thread.join();
        }
    }
}

/// A thread that works until its channel is closed. What is sent wakes it.
#[derive(Debug)]
struct PeriodicTask {
    stop: Arc<mpsc::SyncSender<()>>,
    thread: JoinHandle<()>,
}

impl PeriodicTask {
    fn start(
        name: &str,
        work: impl FnOnce(&mpsc::Receiver<()>) + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
            let _guard = ExitOnPanic;
            work(&stopped);
        })?;
        Ok(Self { stop: Arc::new(stop), thread })
    }
}

fn follow(engine: &Engine, link: Option<&StoreLink>, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut store = FailureLog::new("the store can't be followed");
    let (mut pause, mut next_pause) = (0, 1);
    let mut stands_still = false;
    while stopped.recv_timeout(PeriodicTasks::PERIOD) != Err(RecvTimeoutError::Disconnected) {
        if let Some(why) = link.and_then(StoreLink::reason_to_restart) {
            exit_for_restart(engine, stopped, why);
        }
        if pause > 0 {
            pause -= 1;
            continue;
        }
        let followed = engine.follow(clock.now());
        if let Some(link) = link {
            link.note_applied(engine.followed());
        }
        if followed.is_err() {
            pause = next_pause;
            next_pause = (next_pause * 2).min(PeriodicTasks::MAX_PAUSE);
        } else {
            next_pause = 1;
        }
        store.note(followed.as_ref().err());
        if engine.is_zeroized() {
            exit_for_restart(engine, stopped, "the cluster was zeroized");
        }
        match engine.left_behind() {
            Some(LeftBehind::MethodChanged) => exit_for_restart(
                engine,
                stopped,
                "what unseals the cluster was changed while this engine did not follow; it needs \
                 the new secret, or shares",
            ),
            Some(LeftBehind::PutBack(why)) if !stands_still => {
                tracing::error!("this engine does nothing more until it is started anew: {why}");
                stands_still = true;
            }
            _ => {}
        }
    }
}

/// Deletes what has expired. Its commits may hang, so the follower must not do this.
fn tidy(engine: &Engine, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut leftovers = FailureLog::new("keys whose time is over can't be deleted");
    while stopped.recv_timeout(PeriodicTasks::TIDY_EVERY) == Err(RecvTimeoutError::Timeout) {
        if !engine.is_zeroized() {
            leftovers.note(engine.tidy(clock.now()).as_ref().err());
        }
    }
}

/// Ends the process, whose memory still has keys of the former cluster, after a moment for the last
/// replies and after syncing the audit log.
fn exit_for_restart(engine: &Engine, stopped: &mpsc::Receiver<()>, why: &str) -> ! {
    tracing::warn!("{why}; this engine ends, to be started anew");
    let deadline = Instant::now() + PeriodicTasks::LAST_REPLIES;
    let left = || deadline.saturating_duration_since(Instant::now());
    while stopped.recv_timeout(left()).is_ok() {}
    if let Err(error) = engine.sync_audit() {
        tracing::error!("the audit log's last records may be lost: {error}");
    }
    std::process::exit(i32::from(exit::RESTART));
}

fn record(engine: &Engine, stopped: &mpsc::Receiver<()>) {
    let mut audit = FailureLog::new("audit records wait in memory");
    let mut periods = 0;
    let mut stopped_by = None;
    let mut warnings = Vec::new();
    while stopped.recv_timeout(PeriodicTasks::PERIOD) == Err(RecvTimeoutError::Timeout) {
        if periods == 0 {
            warnings = check_audit_space(engine, &warnings);
        }
        periods = (periods + 1) % PeriodicTasks::SYNC_EVERY;
        let written = if periods == 0 { engine.sync_audit() } else { engine.flush_audit() };
        audit.note(written.as_ref().err());
        if stopped_by.is_none() {
            stopped_by = engine.failed_self_test();
            if let Some(test) = stopped_by {
                tracing::error!(
                    "a self-test failed, this engine does nothing more until it is started anew: \
                     {test}"
                );
            }
        }
    }
}

/// Returns the current warnings about space, and logs how they differ from the `previous` ones.
fn check_audit_space(engine: &Engine, previous: &[SpaceWarning]) -> Vec<SpaceWarning> {
    let current = engine.check_audit_space();
    for warning in current.iter().filter(|warning| !previous.contains(warning)) {
        tracing::warn!("audit space: {warning}");
    }
    let is_disk_low = |warning: &SpaceWarning| matches!(warning, SpaceWarning::DiskLow { .. });
    if previous.iter().any(is_disk_low) && !current.iter().any(is_disk_low) {
        tracing::info!("over: {}", "the disk of the audit log is nearly full");
    }
    current
}

fn sign(engine: &Engine, link: Option<&StoreLink>, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut notary = FailureLog::new("the audit log can't be signed and anchored");
    let period = || match link {
        Some(link) if link.is_shared() => PeriodicTasks::SIGN_SHARED_EVERY,
        _ => PeriodicTasks::SIGN_EVERY,
    };
    while stopped.recv_timeout(period()) == Err(RecvTimeoutError::Timeout) {
        notary.note(engine.checkpoint_audit(clock.now()).as_ref().err());
    }
}

/// Makes the backups that are due. Each takes as long as it takes.
fn back_up(engine: &Engine, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut said = None;
    while stopped.recv_timeout(PeriodicTasks::BACKUP_EVERY) == Err(RecvTimeoutError::Timeout) {
        match engine.backup_if_due(clock.now()) {
            Ok(None) => {}
            Ok(Some(made)) => {
                said = None;
                tracing::info!(name = made.name, bytes = made.size, "backup made");
            }
            Err(refusal) if said.as_ref() == Some(&refusal) => {}
            Err(refusal) => {
                tracing::error!("no backup was made: {refusal}; trying again");
                said = Some(refusal);
            }
        }
    }
}

/// Seals records with the new cluster key while it is rotated.
fn reseal(engine: &Engine, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut rotation = FailureLog::new("the rotation of the cluster key does not go on");
    let mut pause = PeriodicTasks::ROTATION_CHECK_EVERY;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let resealed = engine.reseal(clock.now());
        rotation.note(resealed.as_ref().err());
        pause = match resealed {
            Ok(Resealed::Batch) => PeriodicTasks::BETWEEN_BATCHES,
            Ok(Resealed::Complete) => {
                tracing::info!("the cluster key is rotated");
                PeriodicTasks::ROTATION_CHECK_EVERY
            }
            Ok(Resealed::Idle) | Err(_) => PeriodicTasks::ROTATION_CHECK_EVERY,
        };
    }
}

/// Removes deleted records from the store's files. All replicas do this, at different moments; one
/// that finds nothing left to remove has nothing to do.
fn purge(mut store: Box<dyn Store>, stopped: &mpsc::Receiver<()>) {
    let mut files = FailureLog::new("deleted records stay in store.db-wal");
    while stopped.recv_timeout(PeriodicTasks::PURGE_EVERY) == Err(RecvTimeoutError::Timeout) {
        // A reader such as a backup may hold this up; it is tried again in the next period.
        files.note(store.purge(PeriodicTasks::PURGE_TIMEOUT).as_ref().err());
    }
}

/// Logs a failure once when it begins and once when it is over.
struct FailureLog {
    trouble: &'static str,
    failing: bool,
}

impl FailureLog {
    fn new(trouble: &'static str) -> Self {
        Self { trouble, failing: false }
    }

    fn note(&mut self, error: Option<&impl std::fmt::Display>) {
        match error {
            Some(error) if !self.failing => {
                tracing::error!("{}: {error}; trying again", self.trouble);
            }
            None if self.failing => tracing::info!("over: {}", self.trouble),
            _ => {}
        }
        self.failing = error.is_some();
    }
}

#[cfg(test)]
mod tests;
