//! A thread of normal priority for logins. A server signs nothing until it has logged in, and
//! beside busy processes a password hash takes seconds at the workers' priority.
//!
//! This thread takes CPU time from the workers' signatures, so it only accepts jobs at a limited
//! rate. The rest of a flood goes to the workers.

use std::cell::Cell;
use std::io;
use std::num::NonZeroUsize;
use std::time::Duration;

use super::{Task, ThreadKind, WorkerPool};

/// The number of jobs that are accepted at once.
pub(super) const BURST: u32 = 8;

/// The time per job in the long run, which is about ten times that of a password hash.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);

/// The thread and its rate limit.
#[derive(Debug)]
pub(super) struct LoginThread<J, R> {
    pub(super) pool: WorkerPool<J, R>,
    /// When the whole burst is available again, on the monotonic clock.
    refilled_at: Cell<Duration>,
}

impl<J: Send + 'static, R: Send + 'static> WorkerPool<J, R> {
    /// Adds the thread for [`Self::submit_login`]. The arguments are as in [`Self::start`].
    pub(crate) fn with_login_thread(
        mut self,
        capacity: NonZeroUsize,
        run: impl Fn(J) -> R + Send + Sync + 'static,
        notify: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let pool =
            Self::start_as(ThreadKind::Login, NonZeroUsize::MIN, capacity, |_| {}, run, notify)?;
        self.logins = Some(Box::new(LoginThread { pool, refilled_at: Cell::default() }));
        Ok(self)
    }

    /// Like [`Self::submit`], but the task runs at normal priority if the rate limit allows it.
    pub(crate) fn submit_login(&self, task: Task<J>, now: Duration) -> Result<(), Task<J>> {
        let Some(logins) = &self.logins else { return self.submit(task) };
        let refilled_at = logins.refilled_at.get().max(now) + INTERVAL;
        if refilled_at > now + INTERVAL * BURST {
            return self.submit(task);
        }
        logins.refilled_at.set(refilled_at);
        logins.pool.submit(task)
    }
}
