//! Tests of the worker pool.

use std::sync::mpsc;
use std::time::Duration;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

fn id(slot: usize) -> ConnectionId {
    ConnectionId { slot, serial: 7 }
}

fn task<J>(slot: usize, request: u32, job: J) -> Task<J> {
    Task {
        connection: id(slot),
        group: ClientGroup::Local(slot as u32),
        request,
        heavy: false,
        is_short: true,
        key: None,
        batch: None,
        job,
    }
}

fn size(n: usize) -> NonZeroUsize {
    NonZeroUsize::new(n).unwrap()
}

/// A pool whose jobs wait for a permit, and a way to wait for its results.
struct Fixture {
    pool: WorkerPool<Option<u32>, u32>,
    permits: mpsc::Sender<()>,
    started: mpsc::Receiver<Option<u32>>,
    notified: mpsc::Receiver<()>,
    collected: Vec<Completed<u32>>,
}

impl Fixture {
    fn new(threads: usize, capacity: usize) -> Self {
        let (permits, wait) = mpsc::channel();
        let (start, started) = mpsc::channel();
        let (notify, notified) = mpsc::channel();
        let wait = Mutex::new(wait);
        let pool = WorkerPool::start(
            size(threads),
            size(capacity),
            move |job: Option<u32>| {
                start.send(job).unwrap();
                lock(&wait).recv_timeout(TIMEOUT).unwrap();
                job.expect("a job that panics")
            },
            move || notify.send(()).unwrap_or(()),
        )
        .unwrap();
        Self { pool, permits, started, notified, collected: Vec::new() }
    }

    fn results(&mut self, count: usize) -> Vec<Completed<u32>> {
        while self.collected.len() < count {
            self.notified.recv_timeout(TIMEOUT).expect("a notification for each batch of results");
            self.collected.extend(self.pool.collect());
        }
        std::mem::take(&mut self.collected)
    }
}

/// With equal priority, many RSA-4096 signatures take two thirds of a processor from the event
/// loop.
#[test]
fn workers_have_a_lower_priority_than_the_event_loop() {
    let (sender, priority) = mpsc::channel();
    let initial_priority = rustix::process::getpriority_process(None).unwrap();
    let pool = WorkerPool::start(
        size(2),
        size(10),
        move |()| sender.send(rustix::process::getpriority_process(None).unwrap()).unwrap(),
        || (),
    )
    .unwrap();
    pool.submit(task(0, 0, ())).unwrap();
    assert_eq!(priority.recv_timeout(TIMEOUT), Ok((initial_priority + priority::NICE).min(19)));
    assert_eq!(rustix::process::getpriority_process(None), Ok(initial_priority));
}

#[test]
fn logins_have_normal_priority_except_in_a_flood() {
    use login_thread::{BURST, INTERVAL};
    let priority = |()| rustix::process::getpriority_process(None).unwrap();
    let (sender, notified) = mpsc::channel();
    let notify = move || sender.send(()).unwrap();
    let pool = WorkerPool::start(size(2), size(10), priority, notify.clone()).unwrap();
    let pool = pool.with_login_thread(size(10), priority, notify).unwrap();
    let log_in = |now| {
        pool.submit_login(task(0, 0, ()), now).unwrap();
        notified.recv_timeout(TIMEOUT).unwrap();
        pool.collect()[0].result.unwrap()
    };
    let normal = priority(());
    for (now, allowed) in [(Duration::ZERO, BURST), (INTERVAL, 1), (1000 * INTERVAL, BURST)] {
        assert!((0..allowed).all(|_| log_in(now) == normal), "{now:?}");
        assert_eq!(log_in(now), (normal + priority::NICE).min(19), "{now:?}");
    }
}

#[test]
fn a_pool_is_idle_without_queued_or_running_jobs() {
    let mut fixture = Fixture::new(1, 10);
    for request in 0..2 {
        fixture.pool.submit(task(1, request, Some(request))).unwrap();
    }
    fixture.started.recv_timeout(TIMEOUT).unwrap();
    assert!(!fixture.pool.is_idle(), "one runs, one waits");
    fixture.permits.send(()).unwrap();
    fixture.started.recv_timeout(TIMEOUT).unwrap();
    assert!(!fixture.pool.is_idle(), "one runs");
    fixture.permits.send(()).unwrap();
    fixture.results(2);
    // The thread may have delivered its last result without having marked itself idle yet.
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !fixture.pool.is_idle() {
        assert!(std::time::Instant::now() < deadline, "never idle");
        std::thread::yield_now();
    }
}

#[test]
fn results_carry_their_connection_and_request_id() {
    let mut fixture = Fixture::new(2, 10);
    fixture.pool.submit(task(1, 11, Some(100))).unwrap();
    fixture.pool.submit(task(2, 22, Some(200))).unwrap();
    fixture.permits.send(()).unwrap();
    fixture.permits.send(()).unwrap();
    let mut results: Vec<_> = fixture
        .results(2)
        .into_iter()
        .map(|completed| (completed.connection.slot, completed.request, completed.result))
        .collect();
    results.sort_unstable_by_key(|&(slot, ..)| slot);
    assert_eq!(results, [(1, 11, Ok(100)), (2, 22, Ok(200))]);
}

#[test]
fn a_panic_is_reported_and_the_worker_continues() {
    let mut fixture = Fixture::new(1, 10);
    fixture.pool.submit(task(1, 1, None)).unwrap();
    fixture.pool.submit(task(1, 2, Some(5))).unwrap();
    fixture.permits.send(()).unwrap();
    fixture.permits.send(()).unwrap();
    let results: Vec<_> =
        fixture.results(2).into_iter().map(|completed| completed.result).collect();
    assert_eq!(results, [Err(Panicked), Ok(5)]);
}

#[test]
fn a_full_queue_refuses_and_cancelled_jobs_are_dropped() {
    let mut fixture = Fixture::new(1, 2);
    fixture.pool.submit(task(1, 0, Some(0))).unwrap();
    assert_eq!(fixture.started.recv_timeout(TIMEOUT), Ok(Some(0)));
    fixture.pool.submit(task(1, 1, Some(1))).unwrap();
    fixture.pool.submit(task(2, 2, Some(2))).unwrap();
    assert_eq!(fixture.pool.submit(task(3, 3, Some(3))).unwrap_err().request, 3);
    fixture.pool.cancel(id(1));
    fixture.pool.submit(task(3, 3, Some(3))).unwrap();
    for _ in 0..3 {
        fixture.permits.send(()).unwrap();
    }
    let results: Vec<_> =
        fixture.results(3).into_iter().map(|completed| completed.request).collect();
    assert_eq!(results, [0, 2, 3], "only the queued job is cancelled");
}

#[test]
fn dropping_the_pool_drops_queued_jobs() {
    let fixture = Fixture::new(1, 5);
    fixture.pool.submit(task(1, 0, Some(0))).unwrap();
    assert_eq!(fixture.started.recv_timeout(TIMEOUT), Ok(Some(0)));
    fixture.pool.submit(task(1, 1, Some(1))).unwrap();
    drop(fixture.pool);
    fixture.permits.send(()).unwrap();
    assert!(fixture.started.recv_timeout(TIMEOUT).is_err(), "the worker ended without another job");
}

#[test]
fn results_are_batched_under_load_and_none_is_lost() {
    let mut fixture = Fixture::new(1, 100);
    fixture.pool.submit(task(1, 0, Some(0))).unwrap();
    assert_eq!(fixture.started.recv_timeout(TIMEOUT), Ok(Some(0)));
    for request in 1..=40 {
        fixture.pool.submit(task(1, request, Some(request))).unwrap();
    }
    let mut announced = 0;
    for _ in 0..=40 {
        fixture.permits.send(()).unwrap();
    }
    while fixture.collected.len() < 41 {
        fixture
            .notified
            .recv_timeout(TIMEOUT)
            .expect("a notification for the results that are left");
        announced += 1;
        fixture.collected.extend(fixture.pool.collect());
    }
    assert!(announced <= 41 - 10, "{announced} announcements for 41 results");

    // Results don't wait for a job that may take long.
    let slow_task = |request| Task { is_short: false, ..task(1, request, Some(request)) };
    for request in 0..=20 {
        fixture.pool.submit(slow_task(request)).unwrap();
    }
    fixture.permits.send(()).unwrap();
    fixture.notified.recv_timeout(TIMEOUT).expect("a notification despite the queued jobs");
    assert_eq!(fixture.pool.collect().len(), 1);
    for _ in 0..20 {
        fixture.permits.send(()).unwrap();
    }
}

/// Queues `tasks` behind a running job of client 1 on one thread, and returns the sizes of the
/// batches that are collected if the event loop wakes after each of `count` jobs.
fn batch_sizes(tasks: impl Iterator<Item = Task<Option<u32>>>, count: usize) -> Vec<usize> {
    let fixture = Fixture::new(1, 1000);
    fixture.pool.submit(task(1, 0, Some(0))).unwrap();
    fixture.started.recv_timeout(TIMEOUT).unwrap();
    tasks.for_each(|task| fixture.pool.submit(task).unwrap());
    let sizes = (0..count).map(|_| {
        fixture.permits.send(()).unwrap();
        // The next job starts after any announcement.
        fixture.started.recv_timeout(TIMEOUT).unwrap();
        fixture.pool.collect().len()
    });
    let sizes = sizes.filter(|&size| size > 0).collect();
    drop(fixture.pool);
    fixture.permits.send(()).unwrap();
    sizes
}

#[test]
fn batches_survive_other_wakeups_and_shrink_with_the_queue() {
    let tasks = (1..=48).map(|request| task(1, request, Some(request)));
    assert_eq!(batch_sizes(tasks, 48), [MAX_BATCH, MAX_BATCH, 8, 4, 2, 1, 1]);
}

#[test]
fn a_backlog_delays_neither_other_clients_nor_other_kinds_of_job() {
    let backlog = || (2..=100).map(|request| task(1, request, Some(request)));
    // The groups take turns, so this is the third job.
    assert_eq!(batch_sizes(backlog().chain([task(2, 1, Some(1))]), 3), [3]);
    let lookup = Task { is_short: false, ..task(1, 1, Some(1)) };
    assert_eq!(batch_sizes([lookup].into_iter().chain(backlog()), 2), [1, 1]);
}
