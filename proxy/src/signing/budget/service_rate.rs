//! Estimates the wait in a queue from the rate at which its entries were served recently.

use std::time::Duration;

use tokio::time::Instant;

/// The period after which the older half of the samples is discarded.
const WINDOW: Duration = Duration::from_secs(4);

/// The minimum number of samples for an estimate. Slots are released in batches.
const MIN_SAMPLES: u32 = 32;

/// The number of entries that were served since some point in time.
#[derive(Default)]
pub(super) struct ServiceRate {
    served: u32,
    since: Option<Instant>,
}

impl ServiceRate {
    /// Discards all samples. Time during which the queue was empty says nothing about its rate.
    pub(super) fn restart(&mut self, now: Instant) {
        *self = Self { served: 0, since: Some(now) };
    }

    /// Records that an entry was served.
    pub(super) fn record(&mut self, now: Instant) {
        self.served += 1;
        let since = self.since.get_or_insert(now);
        let elapsed = now - *since;
        if elapsed >= WINDOW && self.served >= 2 * MIN_SAMPLES && self.served.is_multiple_of(2) {
            self.served /= 2;
            *since += elapsed / 2;
        }
    }

    /// Returns the expected time to serve this many entries, or zero without enough samples.
    pub(super) fn time_for(&self, entries: usize, now: Instant) -> Duration {
        let Some(since) = self.since.filter(|_| self.served >= MIN_SAMPLES) else {
            return Duration::ZERO;
        };
        ((now - since) / self.served).saturating_mul(u32::try_from(entries).unwrap_or(u32::MAX))
    }
}
