//! Signatures that wait for the event loop, in a process that has only one CPU.
//!
//! Workers add no capacity there, and at their low priority every network event interrupts them.
//! So the event loop signs RSA-2048 itself, between its rounds, and cheap requests still overtake
//! those signatures. It does so under any load: the workers of one replica would starve beside
//! another that signs on its event loop.

use std::cell::RefCell;
use std::num::NonZeroUsize;
use std::time::Duration;

use crate::clock::Clock;
use crate::connection_id::ConnectionId;
use crate::timed_job::TimedJob;
use crate::worker_pool::{MAX_BATCH, Schedule, Task};

/// A bounded queue that is fair between client groups, like that of the worker pool.
pub(crate) struct InlineQueue(RefCell<Schedule<TimedJob>>);

impl InlineQueue {
    pub(crate) fn new(capacity: NonZeroUsize) -> Self {
        Self(RefCell::new(Schedule::new(NonZeroUsize::MIN, capacity)))
    }

    /// Queues a task. Returns `false` if the queue is full.
    pub(crate) fn push(&self, task: Task<TimedJob>) -> bool {
        self.0.borrow_mut().push(task).is_ok()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().len() == 0
    }

    /// Drops the tasks of `connection`.
    pub(crate) fn cancel(&self, connection: ConnectionId) {
        self.0.borrow_mut().remove(connection);
    }

    /// Passes the next tasks to `run`, together if they share a batch.
    ///
    /// Replies are sent after the last task, which saves the client wake-ups and cache misses. That
    /// is after half the time that the first task has waited: a client that is used to quick
    /// replies would treat a longer silence as a stall, and repeat its requests at another engine.
    pub(crate) fn run_next(&self, clock: Clock, mut run: impl FnMut(Vec<Task<TimedJob>>)) {
        let mut deadline: Option<Duration> = None;
        let mut count = 0;
        while count < MAX_BATCH {
            let tasks = self.0.borrow_mut().pop_batch(0);
            let Some(first) = tasks.first() else { return };
            let deadline = *deadline.get_or_insert_with(|| {
                let now = clock.mono();
                now + now.saturating_sub(first.job.arrived_at) / 2
            });
            count += tasks.len();
            run(tasks);
            if clock.mono() >= deadline {
                return;
            }
        }
    }
}
