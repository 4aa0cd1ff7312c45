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
const BATCH_SIZE: usize = 16;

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
    // The future is large, and spawning would copy it several times.
    spawn_local(boxed::pin_with(|| async move {
        unpolled.update(|count| count - 1);
        if let Err(reason) = request.run().await {
            debug!(%reason, "stream ended early");
        }
    }));
}
