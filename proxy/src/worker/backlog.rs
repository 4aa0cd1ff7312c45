//! Leaves the connections for which a worker has no CPU time in the kernel, where they cost
//! nothing, and keeps that queue short enough for its clients to be still there.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::listener::BACKLOG;

/// How many connections are accepted in one turn of the event loop. Their handshakes make the next
/// turns longer, so a worker accepts as fast as it serves. If only the engines are behind, the
/// turns stay short, and the worker accepts everything.
const MIN_BATCH: u32 = 8;
const MAX_BATCH: u32 = 64;

/// A turn admits one more connection for so much CPU time, so that requests on open connections
/// can't starve new ones. It is several times the cost of a handshake, or batches would only grow.
const CPU_TIME_PER_CONNECTION: Duration = Duration::from_millis(2);

/// How long the kernel's queue must stand before its length is changed.
const PERIOD: Duration = Duration::from_secs(1);

/// The queue is too long if one of so many accepted clients leaves during its handshake.
const MAX_ACCEPTED_PER_DEPARTURE: u64 = 10;

/// The wait in a shortened queue. A client whose SYN was dropped sends it again each second, so it
/// may enter the queue with only a second of its timeout left.
const SHORT_WAIT: Duration = Duration::from_millis(400);

/// A shorter queue could run empty in one turn.
const MIN_LENGTH: u32 = MAX_BATCH;

/// Divides the accepted connections among the turns of the event loop.
pub(super) struct Batches {
    size: u32,
    accepted: u32,
}

/// The length of a listening socket's queue in the kernel. Does no I/O.
///
/// It is [`BACKLOG`] as long as clients wait, because a dropped SYN costs them at least a second.
/// If they leave instead, the worker would only meet clients that are about to leave.
pub(super) struct Backlog {
    length: u32,
    state: State,
}

#[derive(Clone, Copy)]
enum State {
    /// The worker has emptied the queue.
    KeepingUp,
    /// The queue has not been empty since the start of this period.
    Behind { since: Instant, totals: Totals },
}

/// The connections that a worker has accepted on one socket.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) accepted: u64,
    /// The clients that have closed the connection during its handshake.
    pub(super) departed: u64,
}

/// A new length of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resize {
    /// Clients leave before they are served.
    Shrink(u32),
    Grow(u32),
}

impl Batches {
    pub(super) fn new() -> Self {
        Self { size: MIN_BATCH, accepted: 0 }
    }

    /// Counts a connection. Returns whether it completes the batch.
    pub(super) fn count(&mut self) -> bool {
        self.accepted += 1;
        self.accepted >= self.size
    }

    /// Starts a new batch, because the worker waits for a connection.
    pub(super) fn on_empty(&mut self) {
        self.accepted = 0;
    }

    /// Lets all other tasks run, and starts a new batch.
    pub(super) async fn next_turn(&mut self) {
        let before = thread_cpu_time();
        yield_now().await;
        let turn = thread_cpu_time().saturating_sub(before);
        let earned = turn.div_duration_f32(CPU_TIME_PER_CONNECTION) as u32;
        self.size = MIN_BATCH.saturating_add(earned).min(MAX_BATCH);
        self.accepted = 0;
    }
}

impl Backlog {
    pub(super) fn new() -> Self {
        Self { length: BACKLOG, state: State::KeepingUp }
    }

    /// Records that the queue is empty.
    pub(super) fn on_empty(&mut self) -> Option<Resize> {
        self.state = State::KeepingUp;
        self.grow_to(BACKLOG)
    }

    /// Records that a batch has not emptied the queue.
    pub(super) fn on_full_batch(&mut self, totals: Totals, now: Instant) -> Option<Resize> {
        let State::Behind { since, totals: earlier } = self.state else {
            self.state = State::Behind { since: now, totals };
            return None;
        };
        let period = now - since;
        if period < PERIOD {
            return None;
        }
        self.state = State::Behind { since: now, totals };
        let accepted = totals.accepted - earlier.accepted;
        let departed = totals.departed - earlier.departed;
        if departed * MAX_ACCEPTED_PER_DEPARTURE < accepted {
            // Only a longer queue can show whether the clients have become patient.
            return self.grow_to(self.length + self.length / 2);
        }
        let served = accepted.saturating_sub(departed);
        let length = served as f32 * SHORT_WAIT.div_duration_f32(period);
        self.length = (length as u32).clamp(MIN_LENGTH, BACKLOG);
        Some(Resize::Shrink(self.length))
    }

    fn grow_to(&mut self, length: u32) -> Option<Resize> {
        if self.length == BACKLOG {
            return None;
        }
        self.length = length.min(BACKLOG);
        Some(Resize::Grow(self.length))
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker that is behind.
    struct Worker {
        backlog: Backlog,
        totals: Totals,
        now: Instant,
    }

    impl Worker {
        fn new() -> Self {
            let mut worker =
                Self { backlog: Backlog::new(), totals: Totals::default(), now: Instant::now() };
            assert_eq!(worker.backlog.on_full_batch(worker.totals, worker.now), None);
            worker
        }

        fn accept_for(&mut self, time: Duration, served: u64, departed: u64) -> Option<Resize> {
            self.totals.accepted += served + departed;
            self.totals.departed += departed;
            self.now += time;
            self.backlog.on_full_batch(self.totals, self.now)
        }
    }

    #[test]
    fn patient_clients_keep_the_whole_queue() {
        let mut worker = Worker::new();
        for _ in 0..100 {
            assert_eq!(worker.accept_for(PERIOD, 500, 20), None);
        }
        assert_eq!(worker.backlog.on_empty(), None);
    }

    #[test]
    fn a_burst_of_scanners_does_not_shorten_the_queue() {
        let mut worker = Worker::new();
        assert_eq!(worker.accept_for(PERIOD / 2, 0, 4000), None);
        assert_eq!(worker.backlog.on_empty(), None);
        assert_eq!(worker.accept_for(PERIOD * 10, 100, 0), None);
        assert_eq!(worker.accept_for(PERIOD, 500, 0), None);
    }

    #[test]
    fn the_queue_is_short_only_while_clients_leave() {
        let mut worker = Worker::new();
        assert_eq!(worker.accept_for(PERIOD, 0, 900), Some(Resize::Shrink(MIN_LENGTH)));
        assert_eq!(worker.accept_for(PERIOD, 500, 200), Some(Resize::Shrink(200)));
        let growth: Vec<_> = std::iter::from_fn(|| worker.accept_for(PERIOD, 500, 0)).collect();
        assert_eq!(growth.len(), 8);
        assert_eq!(growth.last(), Some(&Resize::Grow(BACKLOG)));

        assert_eq!(worker.accept_for(PERIOD, 500, 200), Some(Resize::Shrink(200)));
        assert_eq!(worker.backlog.on_empty(), Some(Resize::Grow(BACKLOG)));
    }
}
