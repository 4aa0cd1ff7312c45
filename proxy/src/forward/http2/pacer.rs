//! Starts a burst of requests in batches, with I/O in between.
//!
//! One read can yield hundreds of streams. If they all started at once, each would take an upstream
//! connection, and its state would leave the processor's cache before its response is read. Between
//! batches, a fast upstream completes earlier requests, whose memory and connections are reused.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::task::{spawn_local, yield_now};
use tokio::time::Instant;
use tracing::debug;

use crate::boxed;

/// The number of requests that start between two polls for I/O.
const BATCH_SIZE: usize = 32;

/// Requests that have waited this long start with the next batch. On a worker that is busy with
/// other work, the backlog would otherwise grow.
const MAX_DELAY: Duration = Duration::from_millis(10);

/// A request that has not started yet.
pub(in crate::forward) trait Start: 'static {
    /// Serves the request.
    fn run(self) -> impl Future<Output = Result<(), h2::Error>>;
}

type Backlog<T> = RefCell<VecDeque<(Instant, T)>>;

/// Spawns the request tasks of one worker, in order. It does not limit how many are in flight.
pub(in crate::forward) struct Pacer<T> {
    /// The number of tasks that were spawned but have not been polled.
    unpolled: Rc<Cell<usize>>,
    /// Owned by the task that empties it.
    backlog: RefCell<Weak<Backlog<T>>>,
}

impl<T> Default for Pacer<T> {
    fn default() -> Self {
        Self { unpolled: Rc::default(), backlog: RefCell::default() }
    }
}

impl<T: Start> Pacer<T> {
    /// Runs a request in its own task, at once unless a whole batch is about to start.
    pub(super) fn spawn(&self, request: T) {
        let backlog = self.backlog.borrow().upgrade();
        if let Some(backlog) = backlog {
            backlog.borrow_mut().push_back((Instant::now(), request));
        } else if self.unpolled.get() < BATCH_SIZE {
            spawn(request, &self.unpolled);
        } else {
            let backlog = Rc::new(RefCell::new(VecDeque::from([(Instant::now(), request)])));
            self.backlog.replace(Rc::downgrade(&backlog));
            spawn_local(empty_backlog(backlog, Rc::clone(&self.unpolled)));
        }
    }
}

async fn empty_backlog<T: Start>(backlog: Rc<Backlog<T>>, unpolled: Rc<Cell<usize>>) {
    while !backlog.borrow().is_empty() {
        // tokio resumes this task after it has polled for I/O, behind the tasks that I/O has woken.
        yield_now().await;
        let mut backlog = backlog.borrow_mut();
        let now = Instant::now();
        let overdue = backlog.partition_point(|(since, _)| *since + MAX_DELAY <= now);
        let count = overdue.max(BATCH_SIZE).min(backlog.len());
        backlog.drain(..count).for_each(|(_, request)| spawn(request, &unpolled));
    }
}

fn spawn(request: impl Start, unpolled: &Rc<Cell<usize>>) {
    unpolled.update(|count| count + 1);
    let unpolled = Rc::clone(unpolled);
    // The future is large, and spawning would copy it several times. The compiler constructs it in
    // place only if it captures nothing larger than a pointer.
    let request = Box::new(request);
    spawn_local(boxed::pin_with(|| async move {
        unpolled.update(|count| count - 1);
        if let Err(reason) = request.run().await {
            debug!(%reason, "stream ended early");
        }
    }));
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;

    use super::*;

    /// A request that records its start, and never ends.
    struct Numbered(usize, Rc<RefCell<Vec<usize>>>);

    impl Start for Numbered {
        async fn run(self) -> Result<(), h2::Error> {
            self.1.borrow_mut().push(self.0);
            std::future::pending().await
        }
    }

    /// Submits a burst of requests, and returns the sizes of the batches that start. The clock
    /// advances by `delay` after each turn of the executor.
    async fn batches(pacer: &Pacer<Numbered>, count: usize, delay: Duration) -> Vec<usize> {
        let started = Rc::new(RefCell::new(Vec::new()));
        (0..count).for_each(|number| pacer.spawn(Numbered(number, Rc::clone(&started))));
        let mut batches = Vec::new();
        while started.borrow().len() < count {
            let before = started.borrow().len();
            // This also yields.
            tokio::time::advance(delay).await;
            batches.extend(Some(started.borrow().len() - before).filter(|&size| size > 0));
        }
        assert!(started.borrow().iter().copied().eq(0..count));
        batches
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_starts_in_order_and_in_batches_unless_it_is_overdue() {
        let test = async {
            let pacer = Pacer::default();
            for _ in 0..2 {
                assert_eq!(batches(&pacer, 3, Duration::ZERO).await, [3]);
                assert_eq!(batches(&pacer, 100, Duration::ZERO).await, [32, 32, 32, 4]);
                // A `LocalSet` polls at most 61 tasks per turn.
                assert_eq!(batches(&pacer, 80, MAX_DELAY).await, [32, 48]);
            }
        };
        LocalSet::new().run_until(test).await;
    }
}
