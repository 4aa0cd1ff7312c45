//! The engine's rate limit for log lines, so that no peer can flood the log.

use std::time::Duration;

use keycore_service::Throttle;

/// Allows one line every five seconds, measured by the engine's clock.
#[derive(Debug)]
pub(crate) struct RateLimit(Throttle);

impl RateLimit {
    const PERIOD: Duration = Duration::from_secs(5);

    /// If a line may be logged at `now`, returns the number suppressed since the last one.
    pub(crate) fn admit(&mut self, now: Duration) -> Option<u64> {
        self.0.admit_at(now)
    }
}

impl Default for RateLimit {
    fn default() -> Self {
        Self(Throttle::with_burst(1, Self::PERIOD))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_event_per_period_is_logged_with_the_suppressed_count() {
        let mut limit = RateLimit::default();
        assert_eq!(limit.admit(Duration::ZERO), Some(0));
        assert_eq!(limit.admit(Duration::from_secs(1)), None);
        assert_eq!(limit.admit(Duration::from_secs(4)), None);
        assert_eq!(limit.admit(Duration::from_secs(5)), Some(2));
        assert_eq!(limit.admit(Duration::from_secs(10)), Some(0));
    }
}
