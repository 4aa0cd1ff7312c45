//! A rate limit for log lines, so that a peer can't flood the log.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Limits the rate of one kind of log line, and counts the lines that it suppresses.
///
/// This is the generic cell rate algorithm, a token bucket whose state is a single timestamp.
#[derive(Debug)]
pub struct Throttle {
    start: Instant,
    /// When the bucket will be full again, in milliseconds since `start`. Each line adds a period.
    full_at: AtomicU64,
    suppressed: AtomicU64,
    period_ms: u64,
    /// How far `full_at` may be in the future while lines still pass.
    tolerance_ms: u64,
}

impl Throttle {
    /// Allows one line per second.
    pub fn new() -> Self {
        Self::with_burst(1, Duration::from_secs(1))
    }

    /// Allows one line per `period` on average, and up to `burst` lines at once.
    pub fn with_burst(burst: u64, period: Duration) -> Self {
        let period_ms = millis(period);
        Self {
            start: Instant::now(),
            full_at: AtomicU64::new(0),
            suppressed: AtomicU64::new(0),
            period_ms,
            tolerance_ms: burst.saturating_sub(1) * period_ms,
        }
    }

    /// Returns `None` if a line must be suppressed now. Otherwise returns the number of lines
    /// suppressed since the last one that was admitted.
    pub fn admit(&self) -> Option<u64> {
        self.admit_at(self.start.elapsed())
    }

    /// Like [`admit`](Self::admit), with the time of the caller's own monotonic clock. Don't mix
    /// the two methods on one throttle.
    pub fn admit_at(&self, now: Duration) -> Option<u64> {
        let now = millis(now);
        let take_token = |full_at: u64| {
            (full_at <= now + self.tolerance_ms).then(|| full_at.max(now) + self.period_ms)
        };
        if self.full_at.try_update(Ordering::Relaxed, Ordering::Relaxed, take_token).is_err() {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

impl Default for Throttle {
    fn default() -> Self {
        Self::new()
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_per_second_passes_with_the_suppressed_count() {
        let throttle = Throttle::new();
        assert_eq!(throttle.admit_at(Duration::from_millis(5)), Some(0));
        assert_eq!(throttle.admit_at(Duration::from_millis(5)), None);
        assert_eq!(throttle.admit_at(Duration::from_millis(1004)), None);
        assert_eq!(throttle.admit_at(Duration::from_millis(1005)), Some(2));
        assert_eq!(throttle.admit_at(Duration::from_millis(9000)), Some(0));
    }

    #[test]
    fn burst_passes_after_idle_time_then_one_line_per_period() {
        let throttle = Throttle::with_burst(3, Duration::from_millis(500));
        let passed = |now_ms| {
            (0..10).filter(|_| throttle.admit_at(Duration::from_millis(now_ms)).is_some()).count()
        };
        assert_eq!(passed(0), 3);
        assert_eq!(passed(499), 0);
        assert_eq!(passed(500), 1);
        assert_eq!(passed(60_000), 3);
    }
}
