//! Rate limits for clients and for sites.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::config::Rate;

/// How many bursts a bucket can owe: one for each proxy of the largest pool.
const MOST_DEBT: u32 = 64;

/// How much of a rate is used up, as in the generic cell rate algorithm: `paid` is the time until
/// which the events so far use up the rate.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    pub(crate) paid: Duration,
}

/// A rate for all clients together.
pub(crate) struct SharedBucket {
    rate: Rate,
    start: Instant,
    bucket: Mutex<Bucket>,
}

impl Bucket {
    /// Counts one event at `now`, a time since any fixed moment. If the rate is used up, returns
    /// how long it takes until the next event is allowed.
    pub(crate) fn take(&mut self, rate: Rate, now: Duration) -> Result<(), Duration> {
        let paid = self.paid.max(now) + rate.period();
        match paid.checked_sub(now + rate.burst()) {
            Some(early) if !early.is_zero() => Err(early),
            _ => {
                self.paid = paid;
                Ok(())
            }
        }
    }

    /// Counts events that were allowed elsewhere. What exceeds the rate delays the next ones.
    pub(crate) fn charge(&mut self, rate: Rate, now: Duration, events: u32) {
        let paid = self.paid.max(now).saturating_add(rate.period().saturating_mul(events));
        self.paid = paid.min(now + rate.burst() * MOST_DEBT);
    }
}

impl SharedBucket {
    pub(crate) fn new(rate: Rate) -> Self {
        Self { rate, start: Instant::now(), bucket: Mutex::default() }
    }

    /// Whether the bucket has this rate.
    pub(crate) fn is_at(&self, rate: Rate) -> bool {
        self.rate == rate
    }

    /// Counts one event. If the rate is used up, returns how long it takes until the next one is
    /// allowed.
    pub(crate) fn take(&self) -> Result<(), Duration> {
        let mut bucket = self.bucket.lock().unwrap_or_else(PoisonError::into_inner);
        bucket.take(self.rate, self.start.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_lets_a_burst_pass_and_then_one_in_each_period() {
        let rate: Rate = "10/s".parse().unwrap();
        let mut bucket = Bucket::default();
        let mut at = |millis| bucket.take(rate, Duration::from_millis(millis));
        assert_eq!((0..20).filter(|_| at(5000).is_ok()).count(), 10);
        assert_eq!(at(5000), Err(Duration::from_millis(100)));
        assert_eq!(at(5099), Err(Duration::from_millis(1)));
        assert_eq!((at(5100), at(5100)), (Ok(()), Err(Duration::from_millis(100))));
        assert_eq!(
            (0..20).filter(|_| at(90_000).is_ok()).count(),
            10,
            "a silence pays for no more"
        );
    }
}
