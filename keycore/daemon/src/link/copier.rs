//! The thread for what takes long: copying all records, giving back what the shared store has lost,
//! and what people ask for by `hsm-engine store`.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_link::{Answer, FromEngine, Revision};
use keycore_store::{Lost, SharedCopy, Sharing, Standing, StoreError};

use super::request::{Progress, Want, Wish, Wishes};
use super::{StoreLink, Task, follower, number, status};
use crate::config::Config;
use crate::directory::Lock;
use crate::exit::ExitOnPanic;
use crate::logging::RateLimit;

mod full_copy;
mod publication;
mod requests;

use full_copy::Purpose;

/// How often the thread looks for work that nobody has told it of.
const PERIOD: Duration = Duration::from_millis(250);
/// Pause after a failed attempt to copy all records.
const COPY_RETRY: Duration = Duration::from_secs(3);
/// How often the records of the shared store are counted, unless that takes long.
const COUNT_INTERVAL: Duration = Duration::from_secs(30);
/// A machine that joins begins to copy so long after the start of this process: every replica has
/// to know the machine's number before the first record is there.
const JOINING: Duration = Duration::from_secs(1);
/// A wish is left for so long to replicas that have a link, if this one has none.
const PATIENCE: Duration = Duration::from_secs(3);

/// Starts the thread.
pub(super) fn start(
    link: StoreLink,
    copy: SharedCopy,
    sharing: Arc<Sharing>,
    config: &Config,
) -> io::Result<()> {
    let mut copier = Copier {
        started: Instant::now(),
        lock: lock_path(config),
        wishes: Wishes::of(&config.state_dir),
        config: config.clone(),
        status: None,
        waiting: None,
        interrupted: None,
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
            if let Err(error) = copier.work(task)
                && let Some(more) = copier.failures.admit(copier.link.0.clock.mono())
            {
                tracing::error!(more, "the machine's copy can't be brought up to date: {error}");
            }
        }
    })?;
    Ok(())
}

/// Whoever has this lock copies for all replicas of the machine.
pub(crate) fn lock_path(config: &Config) -> PathBuf {
    config.state_dir.join("copy.lock")
}

struct Copier {
    link: StoreLink,
    copy: SharedCopy,
    sharing: Arc<Sharing>,
    config: Config,
    started: Instant,
    lock: PathBuf,
    wishes: Wishes,
    /// What `hsm-engine store status` was told last.
    status: Option<status::OfReplica>,
    /// A wish that replicas with a link should take, and since when.
    waiting: Option<(u64, Instant)>,
    /// Since when it is seen that a publication was interrupted.
    interrupted: Option<Instant>,
    next_copy: Instant,
    next_count: Instant,
    failures: RateLimit,
}

/// Why a copy was not made, or a wish not fulfilled.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{0}")]
    File(#[from] io::Error),
    #[error("{0}")]
    Lock(String),
    #[error("{0}")]
    OutOfReach(String),
    #[error("{0}")]
    Refused(String),
}

impl Copier {
    fn work(&mut self, task: Option<Task>) -> Result<(), CopyError> {
        let standing = self.copy.standing()?;
        let own = number::kept(&self.config.state_dir);
        let number = follower::machine(&standing).map_or(own, |(number, _)| number);
        if number != self.link.0.introduction.machine {
            self.link.note_renumbered();
            return Ok(());
        }
        self.report();
        if let Standing::Shared { .. } = standing {
            // A replica that is still sealed may have taken commits unchecked.
            let is_forged = !self.copy.check()?;
            self.link.state().forged = is_forged;
        }
        if let Some(wish) = self.wishes.wish() {
            return self.take_wish(wish);
        }
        match (task, standing) {
            (Some(Task::Restore), _) => self.restore(),
            // Otherwise the task is from before the last copy.
            (Some(Task::CopyAll(old)), Standing::Shared { head, .. }) if old == head => {
                self.catch_up(standing, Purpose::CatchUp(head.revision))
            }
            (_, Standing::Joining { .. }) => self.catch_up(standing, Purpose::Requested),
            (None, Standing::Shared { .. }) if Instant::now() >= self.next_count => {
                self.compare_counts().map(drop)
            }
            (_, Standing::Publishing { .. }) => match self.try_lock()? {
                Some(_alone) => self.end_interrupted_publication(),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Copies all records, unless another replica does.
    fn catch_up(&mut self, standing: Standing, purpose: Purpose) -> Result<(), CopyError> {
        let is_due = Instant::now() >= self.next_copy && self.all_know_the_number(&standing);
        let Some(machine) = follower::machine(&standing) else { return Ok(()) };
        if !is_due || !self.link.is_in_reach() {
            return Ok(());
        }
        let Some(alone) = self.try_lock()? else { return Ok(()) };
        if self.copy.standing()? != standing {
            return Ok(());
        }
        let copied = self.copy_all(machine, purpose, &alone, |_| {});
        self.link.state().copy_error = copied.as_ref().err().map(ToString::to_string);
        if copied.is_err() {
            self.link.0.changed.notify_all();
            self.next_copy = Instant::now() + COPY_RETRY;
        }
        copied.map(drop)
    }

    /// Counts the records of the shared store. Returns false if the copy has a different number at
    /// the same head, as after a partial restore.
    fn compare_counts(&mut self) -> Result<bool, CopyError> {
        let began = Instant::now();
        let answer = self.link.call(|request| FromEngine::Count { request });
        self.next_count = Instant::now() + COUNT_INTERVAL.max(began.elapsed() * 200);
        if let Some(Answer::Count(head, shared)) = answer
            && let Some(own) = self.copy.count_at(head)?
        {
            let before = self.link.state().record_counts.replace((shared, own));
            if shared != own && before.is_none_or(|(shared, own)| shared == own) {
                tracing::error!(shared, own, "the shared store does not have all records");
            }
        }
        Ok(self.link.state().record_counts.is_none_or(|(shared, own)| shared == own))
    }

    fn all_know_the_number(&self, standing: &Standing) -> bool {
        !matches!(standing, Standing::Joining { .. }) || self.started.elapsed() >= JOINING
    }

    fn try_lock(&self) -> Result<Option<Lock>, CopyError> {
        Lock::try_take(&self.lock).map_err(|error| CopyError::Lock(error.to_string()))
    }

    /// Why the shared store can't be asked.
    fn out_of_reach(&self) -> CopyError {
        let state = self.link.state();
        CopyError::OutOfReach(match &state.unreachable {
            Some(why) => format!("the shared store is out of reach: {why}"),
            None if state.connection.is_some() => "hsm-store-link does not answer".to_owned(),
            None => "no hsm-store-link is connected to this machine's engines: start it, and \
                 check its log"
                .to_owned(),
        })
    }

    /// Gives back commits that the shared store has lost. All machines that have them may do so at
    /// the same time: each is made once.
    fn restore(&mut self) -> Result<(), CopyError> {
        let Some(Some(shared)) = self.link.state().shared else { return Ok(()) };
        let Lost::These(commits) = self.copy.lost_by(shared)? else { return Ok(()) };
        let (count, from) = (commits.len(), shared.revision.next());
        let Some(last) = commits.last().map(|commit| commit.head.revision) else { return Ok(()) };
        match self.link.call(|request| FromEngine::Restore { request, commits }) {
            Some(Answer::Done) => {
                let (Revision(from), Revision(last)) = (from, last);
                tracing::warn!(
                    count,
                    from,
                    last,
                    "the shared store had lost changes, and has them again"
                );
                Ok(())
            }
            // Another machine was faster, or the next news tells more.
            Some(Answer::Conflict(_)) => Ok(()),
            Some(Answer::Refused(why)) => Err(CopyError::Refused(why)),
            _ => Err(self.out_of_reach()),
        }
    }

    /// Fulfils a wish, unless another replica does.
    fn take_wish(&mut self, wish: Wish) -> Result<(), CopyError> {
        if !self.link.is_in_reach() {
            let (number, since) = *self.waiting.get_or_insert((wish.number, Instant::now()));
            if number != wish.number {
                self.waiting = None;
                return Ok(());
            }
            if since.elapsed() < PATIENCE {
                return Ok(());
            }
        }
        let Some(alone) = self.try_lock()? else { return Ok(()) };
        // Another replica may have fulfilled it just now.
        if self.wishes.wish() != Some(wish) {
            return Ok(());
        }
        // An interrupted command must not give up records later. A join goes on after a restart.
        if wish.want != Want::Join
            && let Ok(Some(_nobody_waits)) = Lock::try_take(&self.wishes.lock_path())
        {
            self.wishes.clear();
            return Ok(());
        }
        let progress = match self.fulfil(wish, &alone) {
            Ok(None) => return Ok(()),
            Ok(Some(done)) => Progress::Done(done),
            Err(error) => Progress::Failed(error.to_string()),
        };
        self.report();
        Ok(self.wishes.tell(wish.number, progress)?)
    }

    /// Writes what `hsm-engine store status` shows of this replica, if it has changed.
    fn report(&mut self) {
        let status = self.link.status();
        if self.status.as_ref() != Some(&status)
            && status::write(&self.config, self.link.0.introduction.index, &status).is_ok()
        {
            self.status = Some(status);
        }
    }
}

fn refused(why: &str) -> CopyError {
    CopyError::Refused(why.to_owned())
}

impl StoreLink {
    /// Waits for work; returns without any after a while.
    fn await_task(&self) -> Option<Task> {
        let deadline = Instant::now() + PERIOD;
        let mut state = self.state();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if state.task.is_some() || left.is_zero() {
                return state.task.take();
            }
            state = self.wait(state, left);
        }
    }

    fn is_in_reach(&self) -> bool {
        self.state().reachable(self.0.clock.mono()).is_some()
    }
}
