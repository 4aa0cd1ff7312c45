//! Threads for operations that must not block the event loop: RSA, key generation, password
//! hashing, and everything that reads the store.
//!
//! The queue is bounded and serves client groups round-robin (`fair_queue`). Heavy jobs never
//! occupy the last thread (`schedule`). Logins have a thread of their own (`login_thread`).
//! So do the requests for which the engine has to catch up with the shared store, because that must
//! neither delay signatures nor wait behind a key generation.
//!
//! Each reply wakes the event loop and the client, which costs a tenth of an RSA signature. While a
//! group has short jobs queued, its results are therefore announced together. They are no
//! more than that group's queue holds, so a client with few requests is not delayed.
//!
//! These did not speed up RSA signatures in benchmarks: `SCHED_BATCH` or other time slices for
//! workers, and one worker instead of two.

use std::io;
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Barrier, Condvar, Mutex, PoisonError};

use keycore_engine::BatchKind;
use keycore_sync::lock;
use keycore_wire::SpkiSha256;

mod fair_queue;
mod login_thread;
mod progress;
mod schedule;

use login_thread::LoginThread;
use progress::Progress;
pub(crate) use schedule::Schedule;

use crate::client_group::ClientGroup;
use crate::connection_id::ConnectionId;
use crate::priority;

/// The maximum number of signatures whose replies are sent together.
pub(crate) const MAX_BATCH: usize = 16;

/// A job and the destination of its result.
#[derive(Debug)]
pub(crate) struct Task<J> {
    /// The connection that sent the request.
    pub(crate) connection: ConnectionId,
    /// The group that the job is charged to.
    pub(crate) group: ClientGroup,
    /// The key of a handshake. All sites of a proxy are one group, so their keys take turns too.
    pub(crate) key: Option<SpkiSha256>,
    /// Set for a signature that can be computed together with others of this kind.
    pub(crate) batch: Option<BatchKind>,
    /// The id of its request on that connection.
    pub(crate) request: u32,
    /// Whether it takes tens of milliseconds or more: a password hash, a key generation.
    pub(crate) heavy: bool,
    /// Whether it takes a few milliseconds at most: a signature.
    pub(crate) is_short: bool,
    /// The work to run.
    pub(crate) job: J,
}

/// The result of a job.
#[derive(Debug)]
pub(crate) struct Completed<R> {
    /// The connection that sent the request. It may be closed by now.
    pub(crate) connection: ConnectionId,
    /// The id of its request on that connection.
    pub(crate) request: u32,
    /// The job's output.
    pub(crate) result: Result<R, Panicked>,
}

/// The job panicked. The panic hook logs the location, and the worker continues with the next job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Panicked;

/// A fixed number of threads behind a bounded queue that is fair between client groups.
///
/// Dropping the pool drops the queued jobs. Each thread exits after its current job.
#[derive(Debug)]
pub(crate) struct WorkerPool<J, R> {
    shared: Arc<Shared<J, R>>,
    threads: usize,
    logins: Option<Box<LoginThread<J, R>>>,
    catch_up: Option<Box<Self>>,
}

/// The purpose of a pool's threads, which decides their name and priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ThreadKind {
    Worker,
    Login,
    CatchUp,
}

#[derive(Debug)]
struct Shared<J, R> {
    queue: Mutex<Queue<J>>,
    work: Condvar,
    progress: Mutex<Progress>,
    results: Mutex<Results<R>>,
}

#[derive(Debug)]
struct Results<R> {
    completed: Vec<Completed<R>>,
    /// Whether the event loop has been notified of these results.
    announced: bool,
}

#[derive(Debug)]
struct Queue<J> {
    waiting: Schedule<J>,
    /// Threads that are waiting for a job.
    idle: usize,
    closed: bool,
}

impl<J: Send + 'static, R: Send + 'static> WorkerPool<J, R> {
    /// Starts `threads` threads that `run` jobs. At most `capacity` jobs wait. A worker calls
    /// `notify` when there are results that were not announced yet.
    pub(crate) fn start<Run, Notify>(
        threads: NonZeroUsize,
        capacity: NonZeroUsize,
        run: Run,
        notify: Notify,
    ) -> io::Result<Self>
    where
        Run: Fn(J) -> R + Send + Sync + 'static,
        Notify: Fn() + Send + Sync + 'static,
    {
        Self::with_batches(threads, capacity, |_| {}, run, notify)
    }

    /// Like [`Self::start`]. A worker passes the tasks that it takes together to `sign_batch`,
    /// before it runs each of them.
    pub(crate) fn with_batches(
        threads: NonZeroUsize,
        capacity: NonZeroUsize,
        sign_batch: impl Fn(&mut [Task<J>]) + Send + Sync + 'static,
        run: impl Fn(J) -> R + Send + Sync + 'static,
        notify: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        Self::start_as(ThreadKind::Worker, threads, capacity, sign_batch, run, notify)
    }

    fn start_as(
        kind: ThreadKind,
        threads: NonZeroUsize,
        capacity: NonZeroUsize,
        sign_batch: impl Fn(&mut [Task<J>]) + Send + Sync + 'static,
        run: impl Fn(J) -> R + Send + Sync + 'static,
        notify: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let pool = Self {
            logins: None,
            catch_up: None,
            threads: threads.get(),
            shared: Arc::new(Shared {
                queue: Mutex::new(Queue {
                    waiting: Schedule::new(threads, capacity),
                    idle: 0,
                    closed: false,
                }),
                work: Condvar::new(),
                progress: Mutex::default(),
                results: Mutex::new(Results { completed: Vec::new(), announced: false }),
            }),
        };
        let callbacks = Arc::new((sign_batch, run, notify));
        let ready = Arc::new(Barrier::new(threads.get() + 1));
        for number in 0..threads.get() {
            let shared = Arc::clone(&pool.shared);
            let callbacks = Arc::clone(&callbacks);
            let ready = Arc::clone(&ready);
            let name = match kind {
                ThreadKind::Worker => format!("worker-{number}"),
                ThreadKind::Login => "login".to_owned(),
                ThreadKind::CatchUp => "catch-up".to_owned(),
            };
            std::thread::Builder::new().name(name).spawn(move || {
                // The event loop signs with P-256, and slow jobs must not delay that. Workers get
                // the remaining CPU time. That is most of it, since all of their work comes through
                // the event loop.
                if kind == ThreadKind::Worker {
                    priority::lower();
                    Progress::add_current_thread(&shared.progress);
                }
                ready.wait();
                let (sign_batch, run, notify) = &*callbacks;
                shared.work(sign_batch, run, notify);
            })?;
        }
        // The replica confines itself next, and no thread can change its priority after that.
        ready.wait();
        Ok(pool)
    }

    /// Adds the thread for [`Self::submit_catch_up`]. The arguments are as in [`Self::start`].
    pub(crate) fn with_catch_up_thread(
        mut self,
        capacity: NonZeroUsize,
        run: impl Fn(J) -> R + Send + Sync + 'static,
        notify: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let pool =
            Self::start_as(ThreadKind::CatchUp, NonZeroUsize::MIN, capacity, |_| {}, run, notify)?;
        self.catch_up = Some(Box::new(pool));
        Ok(self)
    }

    /// Like [`Self::submit`], for a task that only waits for updates of the store.
    pub(crate) fn submit_catch_up(&self, task: Task<J>) -> Result<(), Task<J>> {
        self.catch_up.as_deref().unwrap_or(self).submit(task)
    }

    /// Queues a task.
    ///
    /// # Errors
    ///
    /// The task itself, if the queue is full.
    pub(crate) fn submit(&self, task: Task<J>) -> Result<(), Task<J>> {
        let mut queue = lock(&self.shared.queue);
        queue.waiting.push(task)?;
        let has_idle_worker = queue.idle > 0;
        drop(queue);
        if has_idle_worker {
            self.shared.work.notify_one();
        }
        Ok(())
    }

    /// Returns whether no job is queued or running on the workers.
    pub(crate) fn is_idle(&self) -> bool {
        let queue = lock(&self.shared.queue);
        queue.idle == self.threads && queue.waiting.len() == 0
    }

    /// Removes and returns the queued jobs of `connection`. A running job completes and still
    /// delivers its result.
    pub(crate) fn cancel(&self, connection: ConnectionId) -> Vec<Task<J>> {
        let mut removed = lock(&self.shared.queue).waiting.remove(connection);
        removed.extend(self.logins.iter().flat_map(|logins| logins.pool.cancel(connection)));
        removed.extend(self.catch_up.iter().flat_map(|pool| pool.cancel(connection)));
        removed
    }

    /// Takes the results once they are announced. Every new request wakes the event loop too, and
    /// would otherwise break up the batch.
    pub(crate) fn collect(&self) -> Vec<Completed<R>> {
        let mut completed = self.take_announced();
        if let Some(logins) = &self.logins {
            completed.append(&mut logins.pool.take_announced());
        }
        if let Some(catch_up) = &self.catch_up {
            completed.append(&mut catch_up.take_announced());
        }
        completed
    }

    fn take_announced(&self) -> Vec<Completed<R>> {
        let mut results = lock(&self.shared.results);
        if !std::mem::take(&mut results.announced) {
            return Vec::new();
        }
        std::mem::take(&mut results.completed)
    }
}

impl<J, R> Drop for WorkerPool<J, R> {
    fn drop(&mut self) {
        let mut queue = lock(&self.shared.queue);
        queue.closed = true;
        let dropped = queue.waiting.clear();
        drop(queue);
        drop(dropped);
        self.shared.work.notify_all();
    }
}

impl<J> Queue<J> {
    fn pop_batch(&mut self) -> Vec<Task<J>> {
        self.waiting.pop_batch(self.idle)
    }
}

impl<J, R> Shared<J, R> {
    fn work(
        &self,
        sign_batch: &impl Fn(&mut [Task<J>]),
        run: &impl Fn(J) -> R,
        notify: &impl Fn(),
    ) {
        let mut tasks = self.next();
        while let Some(&Task { group, heavy, is_short, .. }) = tasks.first() {
            // The engine detects a panic through its poisoned locks. The worker shares no state
            // with the jobs, which sign for themselves if their batch has not.
            let _logged_by_the_hook = catch_unwind(AssertUnwindSafe(|| sign_batch(&mut tasks)));
            let mut completed_count = 0;
            for Task { connection, request, job, .. } in tasks {
                let result = catch_unwind(AssertUnwindSafe(|| run(job)))
                    .map_err(|_logged_by_the_hook| Panicked);
                let mut results = lock(&self.results);
                results.completed.push(Completed { connection, request, result });
                completed_count = results.completed.len();
            }
            let (next_tasks, waiting) = self.finish_job(group, heavy);
            let delays_replies = is_short
                && next_tasks.first().is_some_and(|task| task.is_short)
                && completed_count < waiting.min(MAX_BATCH);
            if !delays_replies {
                self.announce(notify);
            }
            tasks = if next_tasks.is_empty() { self.next() } else { next_tasks };
        }
    }

    /// Records the end of a job. Returns the next jobs, and the number of light jobs left of
    /// `group`.
    fn finish_job(&self, group: ClientGroup, heavy: bool) -> (Vec<Task<J>>, usize) {
        let mut queue = lock(&self.queue);
        queue.waiting.on_finished(heavy);
        if heavy {
            // Another thread may have left a heavy job waiting because this one was running.
            self.work.notify_one();
        }
        if queue.closed {
            return (Vec::new(), 0);
        }
        (queue.pop_batch(), queue.waiting.light_len(group))
    }

    /// Wakes the event loop, unless there are no results or it was already notified.
    fn announce(&self, notify: &impl Fn()) {
        let mut results = lock(&self.results);
        if results.completed.is_empty() || results.announced {
            return;
        }
        results.announced = true;
        drop(results);
        notify();
    }

    /// Waits for a job, or a batch of them. Returns none once the pool is dropped.
    fn next(&self) -> Vec<Task<J>> {
        let mut queue = lock(&self.queue);
        loop {
            if queue.closed {
                return Vec::new();
            }
            let tasks = queue.pop_batch();
            if !tasks.is_empty() {
                return tasks;
            }
            queue.idle += 1;
            queue = self.work.wait(queue).unwrap_or_else(PoisonError::into_inner);
            queue.idle -= 1;
        }
    }
}

#[cfg(test)]
mod tests;
