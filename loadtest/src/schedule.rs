//! Scheduling of handshakes in an open or closed loop.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The limit at which a load ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LoadLimit {
    /// After this number of handshakes.
    Count(u64),
    /// After this time. Handshakes in progress are allowed to finish.
    Duration(Duration),
}

/// The schedule of handshakes, shared by all tasks on all threads.
#[derive(Debug)]
pub(crate) struct Schedule {
    started: Instant,
    limit: LoadLimit,
    /// Handshakes per second in an open loop, or `None` for a closed loop.
    rate: Option<f64>,
    issued: AtomicU64,
    stopped: AtomicBool,
}

/// The resolution of tokio's timers. A delay up to this is not attributed to the server.
const TIMER_SLACK: Duration = Duration::from_millis(2);

impl Schedule {
    pub(crate) fn new(started: Instant, limit: LoadLimit, rate: Option<f64>) -> Self {
        Self { started, limit, rate, issued: AtomicU64::new(0), stopped: AtomicBool::new(false) }
    }

    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    pub(crate) fn is_open_loop(&self) -> bool {
        self.rate.is_some()
    }

    /// Prevents further handshakes from starting.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Waits until the next handshake is due, and returns the time from which its latency is
    /// measured. Returns `None` at the end of the load.
    ///
    /// In an open loop this is the scheduled time, even if all tasks were busy then. Handshakes
    /// delayed by a stalled server thus count as slow, which avoids coordinated omission.
    pub(crate) async fn next(&self) -> Option<Instant> {
        if self.stopped.load(Ordering::Relaxed) {
            return None;
        }
        let number = self.issued.fetch_add(1, Ordering::Relaxed);
        if matches!(self.limit, LoadLimit::Count(count) if number >= count) {
            return None;
        }
        let Some(rate) = self.rate else {
            let now = Instant::now();
            return (!self.is_expired(now)).then_some(now);
        };
        #[allow(clippy::cast_precision_loss)] // exact up to 2^53 handshakes
        let scheduled = self.started + Duration::from_secs_f64(number as f64 / rate);
        if self.is_expired(scheduled) {
            return None;
        }
        if scheduled <= Instant::now() {
            return Some(scheduled);
        }
        tokio::time::sleep_until(scheduled.into()).await;
        if self.stopped.load(Ordering::Relaxed) {
            return None;
        }
        Some(Instant::now().min(scheduled + TIMER_SLACK))
    }

    /// Returns whether the duration ended at least `grace` ago.
    pub(crate) fn is_overdue(&self, grace: Duration) -> bool {
        Instant::now().checked_sub(grace).is_some_and(|time| self.is_expired(time))
    }

    fn is_expired(&self, time: Instant) -> bool {
        let elapsed = time.duration_since(self.started);
        matches!(self.limit, LoadLimit::Duration(duration) if elapsed >= duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block_on<F: Future>(future: F) -> F::Output {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap()
            .block_on(future)
    }

    #[test]
    fn a_count_limit_is_exact() {
        let schedule = Schedule::new(Instant::now(), LoadLimit::Count(3), None);
        block_on(async {
            for _ in 0..3 {
                assert!(schedule.next().await.is_some());
            }
            assert!(schedule.next().await.is_none());
        });
    }

    #[test]
    fn an_open_loop_measures_from_the_scheduled_time() {
        let started = Instant::now().checked_sub(Duration::from_secs(2)).unwrap();
        let schedule =
            Schedule::new(started, LoadLimit::Duration(Duration::from_secs(1)), Some(10.0));
        block_on(async {
            for number in 0..10u32 {
                assert_eq!(
                    schedule.next().await,
                    Some(started + Duration::from_millis(100) * number)
                );
            }
            assert_eq!(schedule.next().await, None);
        });
    }

    #[test]
    fn no_handshake_starts_after_expiry_or_stop() {
        let started = Instant::now().checked_sub(Duration::from_secs(2)).unwrap();
        let expired = Schedule::new(started, LoadLimit::Duration(Duration::from_secs(1)), None);
        assert_eq!(block_on(expired.next()), None);
        let stopped = Schedule::new(Instant::now(), LoadLimit::Count(10), None);
        stopped.stop();
        assert_eq!(block_on(stopped.next()), None);
    }
}
