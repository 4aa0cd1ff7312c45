//! Leaves the connections for which a worker has no CPU time in the kernel, where they cost
//! nothing, and keeps that queue short enough for its clients to be still there.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::Instant;

use super::listener::BACKLOG;
use crate::per_worker;

#[cfg(test)]
mod simulation;

/// How many connections are accepted in one turn of the event loop. Their handshakes make the next
/// turns longer, so a worker accepts as fast as it serves. If only the engines are behind, the
/// turns stay short, and the worker accepts everything.
const BATCH: u32 = 8;
const MAX_BATCH: u32 = 64;

/// The batch after a long turn is small, as nginx's always is. A response may need many turns, so
/// whole batches would pile up in the worker, which does not serve them in order.
const LONG_TURN: Duration = Duration::from_millis(10);
const SMALL_BATCH: u32 = 2;

/// A turn admits one more connection for so many requests, so that open connections can't starve
/// new ones. Their cost must not count: expensive requests would admit more than the worker serves.
const REQUESTS_PER_CONNECTION: u32 = 16;

/// How often the length of the kernel's queue is adjusted.
pub(super) const PERIOD: Duration = Duration::from_secs(1);

/// A period is lossy if one of so many accepted clients leaves during its handshake.
const MAX_ACCEPTED_PER_DEPARTURE: u64 = 10;

/// The consecutive lossy periods that shorten the queue. Clients also leave for a while at the end
/// of a burst, and after a short queue has cost them time. Neither is an overload.
const MIN_LOSSY_PERIODS: u32 = 2;

/// A queue is draining if a period leaves less than this share of it. The clients that leave then
/// belong to a flood that has ended, and dropping SYNs would only harm the patient ones.
const DRAINING_SHARE: f32 = 0.95;

/// The wait in a shortened queue. A client whose SYN was dropped sends it again each second, so it
/// may enter the queue with only a second of its timeout left.
const SHORT_WAIT: Duration = Duration::from_secs(1);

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
    /// The start of the current period, and the totals at that time.
    period: (Instant, Totals),
    /// The connections that were in the queue at that time.
    queued: u32,
    was_empty: bool,
    lossy_periods: u32,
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
        Self { size: BATCH, accepted: 0 }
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
        let before = per_worker::requests();
        let start = Instant::now();
        yield_now().await;
        self.size = batch_after(start.elapsed(), per_worker::requests().wrapping_sub(before));
        self.accepted = 0;
    }
}

fn batch_after(turn: Duration, requests: u32) -> u32 {
    let base = if turn < LONG_TURN { BATCH } else { SMALL_BATCH };
    (base + requests / REQUESTS_PER_CONNECTION).min(MAX_BATCH)
}

impl Backlog {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            length: BACKLOG,
            period: (now, Totals::default()),
            queued: 0,
            was_empty: true,
            lossy_periods: 0,
        }
    }

    pub(super) fn is_short(&self) -> bool {
        self.length < BACKLOG
    }

    /// Records that the queue is empty. That does not end an overload: a throttled worker empties
    /// a short queue in one burst, and refilling it takes a round trip.
    pub(super) fn on_empty(&mut self) {
        self.was_empty = true;
    }

    /// Restores the whole length, because clients no longer wait for this worker's CPU time.
    pub(super) fn restore(&mut self) -> Option<Resize> {
        self.on_empty();
        self.grow_to(BACKLOG)
    }

    /// Adjusts the length if a period has passed. `queued` returns the connections in the queue.
    pub(super) fn update(
        &mut self,
        totals: Totals,
        queued: impl FnOnce() -> u32,
        now: Instant,
    ) -> Option<Resize> {
        let (since, earlier) = self.period;
        let period = now - since;
        if period < PERIOD {
            return None;
        }
        self.period = (now, totals);
        let was_empty = std::mem::take(&mut self.was_empty);
        let accepted = totals.accepted - earlier.accepted;
        let departed = totals.departed - earlier.departed;
        // A queue that has just been shortened loses its excess even in a flood.
        let queued_before = self.queued.min(self.length);
        self.queued = queued();
        let is_draining = (self.queued as f32) < queued_before as f32 * DRAINING_SHARE;
        if was_empty || is_draining || departed * MAX_ACCEPTED_PER_DEPARTURE < accepted {
            self.lossy_periods = 0;
            // Only a longer queue can show whether the clients have become patient.
            return self.grow_to(2 * self.length);
        }
        self.lossy_periods += 1;
        if self.lossy_periods < MIN_LOSSY_PERIODS {
            return None;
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

#[cfg(test)]
mod tests {
    use rustix::time::{ClockId, clock_gettime};
    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    /// Returns the size of the batch after a turn with requests that each need this CPU time.
    async fn batch_after_serving(requests: u32, cost: Duration) -> u32 {
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let serve = async move {
            let end = cpu_time() + requests * cost;
            (0..requests).for_each(|_| per_worker::count_request());
            while cpu_time() < end {}
        };
        let accept = async {
            let mut batches = Batches::new();
            spawn_local(serve);
            batches.next_turn().await;
            batches.size
        };
        LocalSet::new().run_until(accept).await
    }

    #[tokio::test]
    async fn batches_grow_with_the_number_of_requests_and_not_with_their_cost() {
        assert_eq!(batch_after(LONG_TURN / 2, BATCH), BATCH);
        assert_eq!(batch_after_serving(BATCH, Duration::from_millis(5)).await, SMALL_BATCH);
        assert_eq!(batch_after_serving(10_000, Duration::ZERO).await, MAX_BATCH);
    }

    /// A worker that is behind.
    struct Worker {
        backlog: Backlog,
        totals: Totals,
        queued: u32,
        now: Instant,
    }

    impl Worker {
        fn new() -> Self {
            let now = Instant::now();
            let backlog = Backlog::new(now);
            let mut worker = Self { backlog, totals: Totals::default(), queued: 3000, now };
            assert_eq!(worker.accept_for(PERIOD, 8, 0), None);
            worker
        }

        fn accept_for(&mut self, time: Duration, served: u64, departed: u64) -> Option<Resize> {
            self.totals.accepted += served + departed;
            self.totals.departed += departed;
            self.now += time;
            self.backlog.update(self.totals, || self.queued, self.now)
        }
    }

    #[test]
    fn patient_clients_keep_the_whole_queue() {
        let mut worker = Worker::new();
        for _ in 0..100 {
            assert_eq!(worker.accept_for(PERIOD, 500, 20), None);
        }
        assert!(!worker.backlog.is_short());
    }

    #[test]
    fn a_burst_of_scanners_does_not_shorten_the_queue() {
        let mut worker = Worker::new();
        for _ in 0..10 {
            assert_eq!(worker.accept_for(PERIOD / 2, 0, 4000), None);
            worker.backlog.on_empty();
        }
        assert_eq!(worker.accept_for(PERIOD, 500, 0), None);
    }

    #[test]
    fn a_queue_that_drains_after_a_flood_is_not_shortened() {
        let mut worker = Worker::new();
        for _ in 0..6 {
            worker.queued -= 400;
            assert_eq!(worker.accept_for(PERIOD, 130, 430), None);
        }
    }

    #[test]
    fn the_queue_is_short_only_while_clients_leave() {
        let mut worker = Worker::new();
        for expected in [None, Some(Resize::Shrink(MIN_LENGTH))] {
            assert_eq!(worker.accept_for(PERIOD, 0, 900), expected);
        }
        assert_eq!(worker.accept_for(PERIOD, 500, 200), Some(Resize::Shrink(500)));
        let growth: Vec<_> = std::iter::from_fn(|| worker.accept_for(PERIOD, 500, 0)).collect();
        assert_eq!(growth.len(), 4);
        assert_eq!(growth.last(), Some(&Resize::Grow(BACKLOG)));

        for expected in [None, Some(Resize::Shrink(500))] {
            assert_eq!(worker.accept_for(PERIOD, 500, 200), expected);
        }
        worker.backlog.on_empty();
        assert_eq!(worker.accept_for(PERIOD, 0, 0), Some(Resize::Grow(1000)));
        assert_eq!(worker.backlog.restore(), Some(Resize::Grow(BACKLOG)));
    }
}
