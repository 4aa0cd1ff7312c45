//! The background threads of a replica: they follow the store, write and sign the audit log, make
//! backups and finish the rotation of the cluster key.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use keycore_audit::{AuditError, SpaceWarning};
use keycore_engine::{Engine, LeftBehind, OldCaMonitor, ResealOutcome};
use keycore_store::Store;
use keycore_sync::Backoff;

use super::audit_stall::AuditStall;
use crate::admin_reset_files;
use crate::backups::BackupDirectory;
use crate::clock::Clock;
use crate::exit::{self, ExitOnPanic};
use crate::link::StoreLink;

/// The background threads of a replica, so that the event loop never waits for a disk. Each task
/// has a thread of its own: if the store is locked, perhaps by another replica that was stopped,
/// records must still be written.
#[derive(Debug)]
pub(super) struct PeriodicTasks([PeriodicTask; 9]);

impl PeriodicTasks {
    /// How often the store is polled for changes and audit records are written. A deleted key stops
    /// working within this time plus one store read, far below the documented 100 ms.
    const PERIOD: Duration = Duration::from_millis(25);
    /// The pauses after consecutive failures to read the store.
    const FOLLOW_BACKOFF: Backoff = Backoff::new(Self::PERIOD, Duration::from_secs(1));
    /// Number of periods between two syncs of the audit log. A power failure loses at most one
    /// second of records.
    const PERIODS_PER_SYNC: u32 = 40;
    /// Time allowed for pending replies before the process exits for a restart.
    const RESTART_GRACE_PERIOD: Duration = Duration::from_millis(500);
    /// How often expired keys and the keys of ended sessions are deleted.
    const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
    /// How long a shutdown waits for the threads. One may be blocked on the backup directory.
    const STOP_TIMEOUT: Duration = Duration::from_secs(4);
    /// How often the log is signed and anchored, if it has new records.
    const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
    /// The signing interval for a shared store. It is longer, because anchors would otherwise make
    /// up most commits.
    const SHARED_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

    /// How often to check the backup directory, and whether a backup is due.
    const BACKUP_CHECK_INTERVAL: Duration = Duration::from_secs(3);

    /// How often to check whether the cluster key is being rotated.
    const ROTATION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
    /// Pause between two batches of records, so that others can use the store.
    const BATCH_DELAY: Duration = Duration::from_millis(10);

    /// How often to check for a request of `hsm-engine reset-admin`.
    const RESET_CHECK_INTERVAL: Duration = Duration::from_millis(500);

    /// How often to check that the open files of the audit log are still in place.
    const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

    /// How often deleted records are removed from the store's files.
    const PURGE_INTERVAL: Duration = Duration::from_secs(30);
    /// How long a purge may wait for readers. Commits are blocked meanwhile.
    const PURGE_TIMEOUT: Duration = Duration::from_millis(50);

    /// Starts the threads. `store` is used by the purger only. Updates from `link` wake the thread
    /// that follows the store.
    pub(super) fn start(
        engine: &Arc<Engine>,
        store: Box<dyn Store>,
        link: Option<&StoreLink>,
        backups: Option<BackupDirectory>,
        state_dir: PathBuf,
        clock: Clock,
        audit_stall: AuditStall,
    ) -> io::Result<Self> {
        let follower_engine = Arc::clone(engine);
        let cleanup_engine = Arc::clone(engine);
        let audit_engine = Arc::clone(engine);
        let checkpoint_engine = Arc::clone(engine);
        let backup_engine = Arc::clone(engine);
        let reseal_engine = Arc::clone(engine);
        let reset_engine = Arc::clone(engine);
        let files_engine = Arc::clone(engine);
        let follower_link = link.cloned();
        let checkpoint_link = link.cloned();
        let follower = PeriodicTask::start("follower", move |stopped| {
            follow(&follower_engine, follower_link.as_ref(), clock, stopped);
        })?;
        if let Some(link) = link {
            link.set_follower(&follower.stop);
        }
        Ok(Self([
            follower,
            PeriodicTask::start("tidier", move |stopped| {
                delete_expired(&cleanup_engine, clock, stopped);
            })?,
            PeriodicTask::start("recorder", move |stopped| {
                write_audit_log(&audit_engine, &audit_stall, clock, stopped);
            })?,
            PeriodicTask::start("notary", move |stopped| {
                write_checkpoints(&checkpoint_engine, checkpoint_link.as_ref(), clock, stopped);
            })?,
            PeriodicTask::start("backups", move |stopped| {
                if let Some(directory) = backups {
                    back_up(&backup_engine, &directory, clock, stopped);
                }
            })?,
            PeriodicTask::start("resealer", move |stopped| reseal(&reseal_engine, clock, stopped))?,
            PeriodicTask::start("admin-reset", move |stopped| {
                reset_admins(&reset_engine, &state_dir, clock, stopped);
            })?,
            PeriodicTask::start("purger", move |stopped| purge(store, stopped))?,
            PeriodicTask::start("repairer", move |stopped| {
                watch_audit_files(&files_engine, clock, stopped);
            })?,
        ]))
    }

    /// Stops the threads, and waits until they have exited or [`Self::STOP_TIMEOUT`] has passed.
    pub(super) fn stop(self) {
        let deadline = Instant::now() + Self::STOP_TIMEOUT;
        let threads = self.0.map(|PeriodicTask { stop, thread }| {
            drop(stop);
            thread
        });
        while !threads.iter().all(JoinHandle::is_finished) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// A thread that runs until its channel is closed. Sending on the channel wakes it.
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

/// Returns the time until the next multiple of [`PeriodicTasks::PERIOD`]. The followers and audit
/// writers of all replicas then wake together, and interrupt a busy CPU only once per period.
fn rest_of_period(now: Duration) -> Duration {
    let period = PeriodicTasks::PERIOD.as_nanos();
    Duration::from_nanos_u128(period - now.as_nanos() % period)
}

#[inline(never)] // `bench instructions` excludes it by name
fn follow(engine: &Engine, link: Option<&StoreLink>, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut failures = FailureLog::new("changes in the store can't be applied");
    let mut pause = Duration::ZERO;
    let mut backoff = PeriodicTasks::FOLLOW_BACKOFF;
    let mut has_logged_halt = false;
    while stopped.recv_timeout(rest_of_period(clock.mono())) != Err(RecvTimeoutError::Disconnected)
    {
        if let Some(reason) = link.and_then(StoreLink::restart_reason) {
            exit_for_restart(engine, stopped, reason);
        }
        if !pause.is_zero() {
            pause = pause.saturating_sub(PeriodicTasks::PERIOD);
            continue;
        }
        let followed = engine.follow(clock.now());
        if let Some(link) = link {
            link.set_applied(engine.applied_revision());
        }
        if followed.is_err() {
            pause = backoff.next_delay();
        } else {
            backoff.reset();
        }
        failures.update(followed.as_ref().err());
        if engine.is_zeroized() {
            exit_for_restart(engine, stopped, "the cluster was zeroized");
        }
        // Check whether this engine's in-memory state can no longer follow the store.
        match engine.left_behind() {
            Some(LeftBehind::MethodChanged) => exit_for_restart(
                engine,
                stopped,
                "the unseal method or secret changed while this engine was not following the \
                 store; it needs the new secret or shares",
            ),
            // The store was rolled back or has a forged change. An operator must intervene.
            Some(LeftBehind::PutBack(reason)) if !has_logged_halt => {
                tracing::error!("this engine refuses requests until it is restarted: {reason}");
                has_logged_halt = true;
            }
            _ => {}
        }
    }
}

/// Deletes expired keys. This has its own thread because its commits may block, which must not
/// delay the follower.
fn delete_expired(engine: &Engine, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut failures = FailureLog::new("expired keys can't be deleted");
    let mut next_scan = Instant::now();
    let mut old_cas = OldCaMonitor::default();
    while stopped.recv_timeout(PeriodicTasks::CLEANUP_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        if !engine.is_zeroized() {
            failures.update(engine.run_maintenance(clock.now()).as_ref().err());
            old_cas.poll(engine, clock.now());
            let start = Instant::now();
            if start >= next_scan {
                engine.update_deletion_warnings();
                // However many keys await their deletion, this takes at most 1% of the time.
                next_scan = start + start.elapsed() * 100;
            }
        }
    }
}

/// Exits the process, whose memory may hold outdated keys, after a grace period for pending replies
/// and a sync of the audit log.
fn exit_for_restart(engine: &Engine, stopped: &mpsc::Receiver<()>, reason: &str) -> ! {
    tracing::warn!("{reason}; this engine exits and will be restarted");
    let deadline = Instant::now() + PeriodicTasks::RESTART_GRACE_PERIOD;
    let remaining = || deadline.saturating_duration_since(Instant::now());
    while stopped.recv_timeout(remaining()).is_ok() {}
    if let Err(error) = engine.sync_audit() {
        tracing::error!("the audit log's last records may be lost: {error}");
    }
    keycore_service::log::flush();
    std::process::exit(i32::from(exit::RESTART));
}

fn write_audit_log(
    engine: &Engine,
    stall: &AuditStall,
    clock: Clock,
    stopped: &mpsc::Receiver<()>,
) {
    let mut failures = FailureLog::new("audit records wait in memory");
    let mut periods = 0;
    let mut failed_test = None;
    let mut warnings = Vec::new();
    while stopped.recv_timeout(rest_of_period(clock.mono())) == Err(RecvTimeoutError::Timeout) {
        stall.on_progress();
        if periods == 0 {
            warnings = check_audit_space(engine, &warnings);
        }
        periods = (periods + 1) % PeriodicTasks::PERIODS_PER_SYNC;
        let written = if periods == 0 { engine.sync_audit() } else { engine.flush_audit() };
        failures.update(written.as_ref().err());
        if failed_test.is_none() {
            failed_test = engine.failed_self_test();
            if let Some(test) = failed_test {
                tracing::error!(
                    "a self-test failed; this engine refuses requests until it is restarted: {test}"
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

#[inline(never)] // `bench instructions` excludes it by name
fn write_checkpoints(
    engine: &Engine,
    link: Option<&StoreLink>,
    clock: Clock,
    stopped: &mpsc::Receiver<()>,
) {
    let mut failures = FailureLog::new("the audit log can't be signed and anchored");
    let period = || match link {
        Some(link) if link.is_shared() => PeriodicTasks::SHARED_CHECKPOINT_INTERVAL,
        _ => PeriodicTasks::CHECKPOINT_INTERVAL,
    };
    while stopped.recv_timeout(period()) == Err(RecvTimeoutError::Timeout) {
        failures.update(engine.checkpoint_audit(clock.now()).as_ref().err());
    }
}

/// Makes the backups that are due, and warns if that is impossible. No attempt is made while the
/// directory is unusable, so another machine can make the backup, or this one right after a repair.
fn back_up(
    engine: &Engine,
    directory: &BackupDirectory,
    clock: Clock,
    stopped: &mpsc::Receiver<()>,
) {
    let mut last_error = None;
    let is_usable = || {
        let warning = directory.warning();
        let is_usable = warning.is_none();
        let failure =
            || Some(format!("the last backup failed: {}", engine.backup_failure(clock.now())?));
        engine.set_warning("backups", warning.or_else(failure));
        is_usable
    };
    let mut was_usable = is_usable();
    while stopped.recv_timeout(PeriodicTasks::BACKUP_CHECK_INTERVAL)
        == Err(RecvTimeoutError::Timeout)
    {
        let attempt = if was_usable { Engine::backup_if_due } else { Engine::resume_backups };
        was_usable = is_usable();
        if !was_usable {
            continue;
        }
        match attempt(engine, clock.now()) {
            Ok(None) => {}
            Ok(Some(backup)) => {
                last_error = None;
                tracing::info!(name = backup.name, bytes = backup.size, "backup made");
            }
            Err(refusal) if last_error.as_ref() == Some(&refusal) => {}
            Err(refusal) => {
                tracing::error!("no backup was made: {refusal}; trying again");
                last_error = Some(refusal);
            }
        }
    }
}

/// Reseals records with the new cluster key during a rotation.
fn reseal(engine: &Engine, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut failures = FailureLog::new("the rotation of the cluster key is stalled");
    let mut pause = PeriodicTasks::ROTATION_CHECK_INTERVAL;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let resealed = engine.reseal(clock.now());
        failures.update(resealed.as_ref().err());
        pause = match resealed {
            Ok(ResealOutcome::Batch) => PeriodicTasks::BATCH_DELAY,
            Ok(ResealOutcome::Complete) => {
                tracing::info!("the cluster key is rotated");
                PeriodicTasks::ROTATION_CHECK_INTERVAL
            }
            Ok(ResealOutcome::Idle) | Err(_) => PeriodicTasks::ROTATION_CHECK_INTERVAL,
        };
    }
}

/// Executes the requests of `hsm-engine reset-admin`.
fn reset_admins(engine: &Engine, state_dir: &Path, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let interval = PeriodicTasks::RESET_CHECK_INTERVAL;
    while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        admin_reset_files::serve(state_dir, engine, clock.now());
    }
}

/// Removes deleted records from the store's files. Every replica does this on its own schedule, and
/// a run that finds nothing to remove has no effect.
fn purge(mut store: Box<dyn Store>, stopped: &mpsc::Receiver<()>) {
    let mut failures = FailureLog::new("deleted records stay in store.db-wal");
    while stopped.recv_timeout(PeriodicTasks::PURGE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        // A reader such as a backup may hold this up; it is tried again in the next period.
        failures.update(store.purge(PeriodicTasks::PURGE_TIMEOUT).as_ref().err());
    }
}

/// Notices audit files that were deleted or replaced while they are open.
fn watch_audit_files(engine: &Engine, clock: Clock, stopped: &mpsc::Receiver<()>) {
    let mut failures = FailureLog::new("the deleted audit log can't be restored");
    while stopped.recv_timeout(PeriodicTasks::FILE_CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout)
    {
        failures.update(repair_audit(engine, clock).as_ref().err());
    }
}

/// Repairs the audit log if its open segment was deleted or changed, and logs that.
pub(super) fn repair_audit(engine: &Engine, clock: Clock) -> Result<(), AuditError> {
    if let Some(damage) = engine.repair_audit(clock.now())? {
        tracing::error!("audit loss: {damage}");
    }
    Ok(())
}

/// Logs a failure once when it begins and once when it ends.
struct FailureLog {
    description: &'static str,
    failing: bool,
}

impl FailureLog {
    fn new(description: &'static str) -> Self {
        Self { description, failing: false }
    }

    fn update(&mut self, error: Option<&impl std::fmt::Display>) {
        match error {
            Some(error) if !self.failing => {
                tracing::error!("{}: {error}; trying again", self.description);
            }
            None if self.failing => tracing::info!("over: {}", self.description),
            _ => {}
        }
        self.failing = error.is_some();
    }
}

#[cfg(test)]
mod tests;
