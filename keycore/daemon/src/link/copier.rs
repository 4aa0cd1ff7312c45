//! The thread for long tasks: copying all records, restoring commits that the shared store has
//! lost, and executing `hsm-engine store` commands.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_link::{Answer, FromEngine, Revision};
use keycore_store::{MissingCommits, ReplicationState, SharedCopy, Sharing, StoreError};

use super::request::{Progress, RequestFiles, StoreAction, StoreRequest};
use super::{StoreLink, Task, follower, number, status};
use crate::config::Config;
use crate::directory::Lock;
use crate::exit::ExitOnPanic;
use crate::logging::RateLimit;

mod full_copy;
mod publication;
mod requests;

use full_copy::Purpose;

/// How often the thread polls for work that it is not notified of.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a failed attempt to copy all records.
const COPY_RETRY_DELAY: Duration = Duration::from_secs(3);
/// Minimum interval between two counts of the shared store's records. Slow counts lengthen it.
const COUNT_INTERVAL: Duration = Duration::from_secs(30);
/// Delay from process start until a joining machine begins to copy. Every replica has to know the
/// machine's number before the first record is stored.
const JOIN_DELAY: Duration = Duration::from_secs(1);
/// How long a replica without a link leaves a request to the replicas that have one.
const DEFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts the thread.
pub(super) fn start(
    link: StoreLink,
    copy: SharedCopy,
    sharing: Arc<Sharing>,
    config: &Config,
) -> io::Result<()> {
    let mut copier = Copier {
        started: Instant::now(),
        lock_path: lock_path(config),
        requests: RequestFiles::new(&config.state_dir),
        config: config.clone(),
        status: None,
        deferred: None,
        interrupted_since: None,
        next_copy: Instant::now(),
        next_count: Instant::now() + COUNT_INTERVAL,
        failures: RateLimit::default(),
        link,
        copy,
        sharing,
    };
    std::thread::Builder::new().name("copier".into()).spawn(move || {
        let _guard = ExitOnPanic;
        loop {
            let task = copier.link.await_task();
            if let Err(error) = copier.run_once(task)
                && let Some(suppressed) = copier.failures.admit(copier.link.0.clock.mono())
            {
                tracing::error!(
                    more = suppressed,
                    "the machine's copy can't be brought up to date: {error}"
                );
            }
        }
    })?;
    Ok(())
}

/// Returns the path of the lock that ensures that only one replica of the machine copies at a time.
pub(crate) fn lock_path(config: &Config) -> PathBuf {
    config.state_dir.join("copy.lock")
}

struct Copier {
    link: StoreLink,
    copy: SharedCopy,
    sharing: Arc<Sharing>,
    config: Config,
    started: Instant,
    lock_path: PathBuf,
    requests: RequestFiles,
    /// The status that was last written for `hsm-engine store status`.
    status: Option<status::ReplicaStatus>,
    /// The id of the request that this replica has deferred to replicas with a link, and since
    /// when.
    deferred: Option<(u64, Instant)>,
    /// When an interrupted publication was first noticed.
    interrupted_since: Option<Instant>,
    next_copy: Instant,
    next_count: Instant,
    failures: RateLimit,
}

/// The reason why a copy or a request failed.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{0}")]
    File(#[from] io::Error),
    #[error("{0}")]
    Lock(String),
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Refused(String),
}

impl Copier {
    fn run_once(&mut self, task: Option<Task>) -> Result<(), CopyError> {
        let replication = self.copy.replication_state()?;
        let saved_number = number::load(&self.config.state_dir);
        let number = follower::machine(&replication).map_or(saved_number, |(number, _)| number);
        if number != self.link.0.info.machine {
            self.link.restart_for_new_number();
            return Ok(());
        }
        self.write_status();
        if let ReplicationState::Shared { .. } = replication {
            // A replica that is still sealed may have applied commits without verifying them.
            let is_forged = !self.copy.check()?;
            self.link.state().forged = is_forged;
        }
        if let Some(request) = self.requests.pending() {
            return self.handle_request(request);
        }
        match (task, replication) {
            (Some(Task::Restore), _) => self.restore(),
            // If the heads differ, the task predates the last full copy.
            (Some(Task::CopyAll(old)), ReplicationState::Shared { head, .. }) if old == head => {
                self.catch_up(replication, Purpose::CatchUp(head.revision))
            }
            (_, ReplicationState::Joining { .. }) => self.catch_up(replication, Purpose::Requested),
            (None, ReplicationState::Shared { .. }) if Instant::now() >= self.next_count => {
                self.compare_counts().map(drop)
            }
            (_, ReplicationState::Publishing { .. }) => match self.try_lock()? {
                Some(_lock) => self.end_interrupted_publication(),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Copies all records, unless another replica does.
    fn catch_up(
        &mut self,
        replication: ReplicationState,
        purpose: Purpose,
    ) -> Result<(), CopyError> {
        let is_due = Instant::now() >= self.next_copy && self.is_join_delay_over(&replication);
        let Some(machine) = follower::machine(&replication) else { return Ok(()) };
        if !is_due || !self.link.is_reachable() {
            return Ok(());
        }
        let Some(lock) = self.try_lock()? else { return Ok(()) };
        if self.copy.replication_state()? != replication {
            return Ok(());
        }
        let copied = self.copy_all(machine, purpose, &lock, |_| {});
        self.link.state().copy_error = copied.as_ref().err().map(ToString::to_string);
        if copied.is_err() {
            self.link.0.changed.notify_all();
            self.next_copy = Instant::now() + COPY_RETRY_DELAY;
        }
        copied.map(drop)
    }

    /// Counts the records of the shared store. Returns false if the copy has a different number at
    /// the same head, as after a partial restore.
    fn compare_counts(&mut self) -> Result<bool, CopyError> {
        let started_at = Instant::now();
        let answer = self.link.call(|request| FromEngine::Count { request });
        self.next_count = Instant::now() + COUNT_INTERVAL.max(started_at.elapsed() * 200);
        if let Some(Answer::Count(head, shared)) = answer
            && let Some(local) = self.copy.count_at(head)?
        {
            let before = self.link.state().record_counts.replace((shared, local));
            if shared != local && before.is_none_or(|(shared, local)| shared == local) {
                tracing::error!(shared, own = local, "the shared store does not have all records");
            }
        }
        Ok(self.link.state().record_counts.is_none_or(|(shared, local)| shared == local))
    }

    fn is_join_delay_over(&self, replication: &ReplicationState) -> bool {
        !matches!(replication, ReplicationState::Joining { .. })
            || self.started.elapsed() >= JOIN_DELAY
    }

    fn try_lock(&self) -> Result<Option<Lock>, CopyError> {
        Lock::try_acquire(&self.lock_path).map_err(|error| CopyError::Lock(error.to_string()))
    }

    /// Returns an error that explains why the shared store is unreachable.
    fn unreachable_error(&self) -> CopyError {
        let state = self.link.state();
        CopyError::Unreachable(match (&state.unreachable, &state.condition.write_error) {
            (Some(reason), _) => format!("the shared store is unreachable: {reason}"),
            (None, Some(reason)) => format!("the shared store rejects writes: {reason}"),
            _ if state.reachable(self.link.0.clock.mono()).is_some() => {
                "the shared store did not answer in time: see the log of hsm-store-link".to_owned()
            }
            _ if state.connection.is_some() => "hsm-store-link does not answer".to_owned(),
            _ => "no hsm-store-link is connected to this machine's engines: start it, and \
                 check its log"
                .to_owned(),
        })
    }

    /// Resends commits that the shared store has lost. All machines that have them may do so
    /// concurrently, because each commit applies only once.
    fn restore(&mut self) -> Result<(), CopyError> {
        let Some(Some(shared)) = self.link.state().shared_head else { return Ok(()) };
        let MissingCommits::These(commits) = self.copy.missing_commits(shared)? else {
            return Ok(());
        };
        let count = commits.len();
        let from = shared.revision.next();
        let Some(last) = commits.last().map(|commit| commit.head.revision) else { return Ok(()) };
        match self.link.call(|request| FromEngine::Restore { request, commits }) {
            Some(Answer::Done) => {
                let (Revision(from), Revision(last)) = (from, last);
                tracing::warn!(
                    count,
                    from,
                    last,
                    "the shared store had lost changes, which are now restored"
                );
                Ok(())
            }
            // Either another machine has restored them, or the next update reports a divergence.
            Some(Answer::Conflict(_)) => Ok(()),
            Some(Answer::Refused(reason)) => Err(CopyError::Refused(reason)),
            _ => Err(self.unreachable_error()),
        }
    }

    /// Executes a request, unless another replica does.
    fn handle_request(&mut self, request: StoreRequest) -> Result<(), CopyError> {
        if !self.link.is_reachable() {
            let (number, since) = *self.deferred.get_or_insert((request.number, Instant::now()));
            if number != request.number {
                self.deferred = None;
                return Ok(());
            }
            if since.elapsed() < DEFER_TIMEOUT {
                return Ok(());
            }
        }
        let Some(lock) = self.try_lock()? else { return Ok(()) };
        // Another replica may have executed it just now.
        if self.requests.pending() != Some(request) {
            return Ok(());
        }
        // If the command's lock is free, the command was interrupted, and its request must not
        // discard records later. Only a join continues after a restart.
        if request.action != StoreAction::Join
            && let Ok(Some(_command_lock)) = Lock::try_acquire(&self.requests.lock_path())
        {
            self.requests.clear();
            return Ok(());
        }
        let progress = match self.execute(request, &lock) {
            Ok(None) => return Ok(()),
            Ok(Some(progress)) => progress,
            Err(error) => Progress::Failed(error.to_string()),
        };
        self.write_status();
        Ok(self.requests.report(request.number, progress)?)
    }

    /// Writes this replica's status for `hsm-engine store status`, if it has changed.
    fn write_status(&mut self) {
        let status = self.link.status();
        if self.status.as_ref() != Some(&status)
            && status::write(&self.config, self.link.0.info.index, &status).is_ok()
        {
            self.status = Some(status);
        }
    }
}

fn refused(reason: &str) -> CopyError {
    CopyError::Refused(reason.to_owned())
}

impl StoreLink {
    /// Waits up to [`POLL_INTERVAL`] for a task.
    fn await_task(&self) -> Option<Task> {
        let deadline = Instant::now() + POLL_INTERVAL;
        let mut state = self.state();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if state.task.is_some() || remaining.is_zero() {
                return state.task.take();
            }
            state = self.wait(state, remaining);
        }
    }

    fn is_reachable(&self) -> bool {
        self.state().reachable(self.0.clock.mono()).is_some()
    }
}
