//! Latency statistics and the budget for hedged requests.

use std::time::Duration;

use super::options::Hedging;

/// The number of histogram buckets: four per power of two, from 1 µs to about 18 minutes.
const BUCKETS: usize = 120;

/// The number of samples at which all counts are halved, so that old samples lose weight.
const HALVE_AFTER: u32 = 1024;

/// The minimum number of samples for an estimate.
const MIN_SAMPLES: u32 = 64;

/// The number of samples between updates of the percentile.
const RECOMPUTE_AFTER: u32 = 32;

/// The hedge delay until there are enough samples.
const INITIAL_DELAY: Duration = Duration::from_millis(20);

/// A histogram of the recent latencies of quick operations.
pub(super) struct LatencyHistogram {
    counts: [u32; BUCKETS],
    total: u32,
    since_update: u32,
    p99: Option<Duration>,
}

impl LatencyHistogram {
    pub(super) fn new() -> Self {
        Self { counts: [0; BUCKETS], total: 0, since_update: 0, p99: None }
    }

    /// Records a sample.
    pub(super) fn add(&mut self, latency: Duration) {
        self.counts[bucket(latency)] += 1;
        self.total += 1;
        self.since_update += 1;
        if self.since_update >= RECOMPUTE_AFTER && self.total >= MIN_SAMPLES {
            self.since_update = 0;
            self.p99 = Some(self.quantile());
        }
        if self.total >= HALVE_AFTER {
            self.total = 0;
            for count in &mut self.counts {
                *count /= 2;
                self.total += *count;
            }
        }
    }

    /// Returns the 99th percentile, once there are enough samples.
    pub(super) fn p99(&self) -> Option<Duration> {
        self.p99
    }

    /// Returns how long to wait for a reply before hedging.
    pub(super) fn hedge_delay(&self, hedging: &Hedging) -> Duration {
        let delay = self.p99.map_or(INITIAL_DELAY, |p99| p99 * 2);
        delay.min(hedging.ceiling).max(hedging.floor)
    }

    fn quantile(&self) -> Duration {
        let mut above = self.total / 100;
        for (index, &count) in self.counts.iter().enumerate().rev() {
            if count > above {
                return upper_bound(index);
            }
            above -= count;
        }
        Duration::ZERO
    }
}

/// Returns the bucket for a latency. As in a floating-point number, the index consists of the
/// exponent and the two leading bits of the mantissa.
fn bucket(latency: Duration) -> usize {
    let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1);
    let exponent = micros.ilog2();
    let fraction =
        if exponent >= 2 { (micros >> (exponent - 2)) & 3 } else { (micros << (2 - exponent)) & 3 };
    (exponent as usize * 4 + fraction as usize).min(BUCKETS - 1)
}

fn upper_bound(bucket: usize) -> Duration {
    let exponent = bucket / 4;
    let fraction = bucket as u64 % 4;
    Duration::from_nanos((((5 + fraction) * 1000) << exponent) / 4)
}

/// A token bucket for hedges. Each call adds a fraction of a hedge, up to the burst size.
pub(super) struct HedgeBudget {
    /// In hundredths of a hedge.
    balance: u32,
    capacity: u32,
    refill: u32,
}

/// One hedge, in the budget's unit.
const HEDGE_COST: u32 = 100;

impl HedgeBudget {
    pub(super) fn new(hedging: &Hedging) -> Self {
        let capacity = u32::from(hedging.burst) * HEDGE_COST;
        Self { balance: capacity, capacity, refill: u32::from(hedging.percent) }
    }

    /// Credits the budget for a new call.
    pub(super) fn deposit(&mut self) {
        self.balance = (self.balance + self.refill).min(self.capacity);
    }

    /// Withdraws one hedge. Returns `false` if the budget is too small.
    pub(super) fn try_withdraw(&mut self) -> bool {
        match self.balance.checked_sub(HEDGE_COST) {
            Some(balance) => {
                self.balance = balance;
                true
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_are_within_25_percent() {
        for micros in (1..5_000).chain([123_456, 9_999_999]) {
            let latency = Duration::from_micros(micros);
            let bound = upper_bound(bucket(latency));
            assert!(
                bound > latency && bound <= latency * 5 / 4 + Duration::from_micros(1),
                "{latency:?} {bound:?}"
            );
        }
        assert_eq!(bucket(Duration::MAX), BUCKETS - 1);
    }

    #[test]
    fn the_percentile_follows_the_recent_latencies() {
        let hedging = Hedging::default();
        let mut latency = LatencyHistogram::new();
        assert_eq!(latency.hedge_delay(&hedging), INITIAL_DELAY);
        for n in 0..2_000 {
            latency.add(Duration::from_micros(if n % 50 == 0 { 3_000 } else { 100 }));
        }
        let p99 = latency.p99().unwrap();
        assert!((3_000..=3_750).contains(&p99.as_micros()), "one in fifty is slow: {p99:?}");
        for _ in 0..20_000 {
            latency.add(Duration::from_micros(100));
        }
        assert!(latency.p99().unwrap() < Duration::from_micros(200), "old samples decay");
        assert_eq!(latency.hedge_delay(&hedging), hedging.floor);
        for _ in 0..5_000 {
            latency.add(Duration::from_secs(2));
        }
        assert_eq!(latency.hedge_delay(&hedging), hedging.ceiling);
    }

    #[test]
    fn budget_allows_a_burst_and_then_the_configured_rate() {
        let mut budget = HedgeBudget::new(&Hedging { burst: 4, percent: 10, ..Hedging::default() });
        assert_eq!((0..10).filter(|_| budget.try_withdraw()).count(), 4);
        let hedged = (0..1_000)
            .filter(|_| {
                budget.deposit();
                budget.try_withdraw()
            })
            .count();
        assert_eq!(hedged, 100);
    }
}
