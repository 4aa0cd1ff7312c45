//! Backoff for reconnecting to an engine. Restarting a dead engine is the job of the `hsm-engine`
//! supervisor.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The first delay after the immediate retry.
const MIN_DELAY: Duration = Duration::from_millis(10);

/// The maximum delay while the engine may just be restarting. This bounds how long a restarted
/// engine stays unused.
const MAX_RESTART_DELAY: Duration = Duration::from_millis(150);

/// The maximum delay once the engine has been down for [`RESTART_WINDOW`].
const MAX_DELAY: Duration = Duration::from_secs(1);

/// How long an outage is assumed to be a restart.
const RESTART_WINDOW: Duration = Duration::from_secs(30);

/// Exponential backoff between connection attempts.
pub(super) struct Backoff {
    next: Duration,
    total: Duration,
}

impl Backoff {
    pub(super) fn new() -> Self {
        Self { next: Duration::ZERO, total: Duration::ZERO }
    }

    /// Returns the delay before the next attempt: zero at first, then doubling. A jitter of ±25 %
    /// keeps clients from reconnecting at the same moment.
    pub(super) fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        let max = if self.total < RESTART_WINDOW { MAX_RESTART_DELAY } else { MAX_DELAY };
        self.next = (delay * 2).clamp(MIN_DELAY, max);
        self.total += delay;
        let random = RandomState::new().hash_one(0_u8) % 512;
        delay.mul_f64(0.75 + random as f64 / 1024.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_at_once_then_within_200_ms_and_later_every_second() {
        let mut backoff = Backoff::new();
        assert_eq!(backoff.next_delay(), Duration::ZERO);
        let mut slept = Duration::ZERO;
        while slept < Duration::from_secs(20) {
            let delay = backoff.next_delay();
            assert!(delay <= Duration::from_millis(200), "{delay:?} after {slept:?}");
            assert!(delay >= Duration::from_millis(7));
            slept += delay;
        }
        let late = (0..300).map(|_| backoff.next_delay()).last().unwrap();
        assert!((750..=1250).contains(&late.as_millis()), "{late:?}");
    }
}
