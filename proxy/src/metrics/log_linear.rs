//! A log-linear latency histogram for computing quantiles.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Buckets per power of two.
const SUB_BUCKETS: u32 = 8;

/// The buckets cover 1 µs to about a minute. Longer durations go into the last one.
const BUCKETS: usize = 26 * SUB_BUCKETS as usize;

/// A histogram of durations with a relative error of at most 1/8.
pub(crate) struct LogLinearHistogram([AtomicU64; BUCKETS]);

/// The cumulative counts of a [`LogLinearHistogram`] at one point in time.
#[derive(Clone)]
pub(crate) struct HistogramSnapshot([u64; BUCKETS]);

impl Default for LogLinearHistogram {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; BUCKETS])
    }
}

impl LogLinearHistogram {
    pub(super) fn observe(&self, microseconds: u64) {
        self.0[bucket(microseconds)].fetch_add(1, Relaxed);
    }

    pub(crate) fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot(std::array::from_fn(|index| self.0[index].load(Relaxed)))
    }
}

impl HistogramSnapshot {
    /// Returns the counts added since `before`.
    pub(crate) fn since(&self, before: &Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index].saturating_sub(before.0[index])))
    }

    /// Returns the `per_mille`/1000 quantile, or `None` if the histogram is empty.
    pub(crate) fn quantile(&self, per_mille: u64) -> Option<Duration> {
        let total: u64 = self.0.iter().sum();
        // The 1-based rank of the quantile.
        let rank = (total * per_mille).div_ceil(1000).max(1);
        let mut cumulative = 0;
        self.0
            .iter()
            .position(|&count| {
                cumulative += count;
                cumulative >= rank
            })
            .map(midpoint)
    }
}

/// Returns a duration's bucket index, encoded like a float: the exponent, followed by the top three
/// bits of the mantissa.
fn bucket(microseconds: u64) -> usize {
    let microseconds = microseconds.max(1);
    let exponent = microseconds.ilog2();
    let fraction = match exponent {
        0..=2 => (microseconds << (3 - exponent)) & 7,
        _ => (microseconds >> (exponent - 3)) & 7,
    };
    ((exponent * SUB_BUCKETS) as usize + fraction as usize).min(BUCKETS - 1)
}

fn midpoint(bucket: usize) -> Duration {
    let exponent = bucket as u32 / SUB_BUCKETS;
    let fraction = u64::from(bucket as u32 % SUB_BUCKETS);
    // The middle of the interval from (8 + fraction) / 8 to (9 + fraction) / 8, times the power of
    // two, in microseconds.
    Duration::from_nanos((((17 + 2 * fraction) * 1000) << exponent) / 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_between_snapshots_are_accurate_to_an_eighth() {
        let log_linear = LogLinearHistogram::default();
        assert_eq!(log_linear.snapshot().quantile(500), None);
        log_linear.observe(5);
        let before = log_linear.snapshot();
        for microseconds in 1..=10_000 {
            log_linear.observe(microseconds);
        }
        let snapshot = log_linear.snapshot().since(&before);
        for (per_mille, microseconds) in
            [(10, 100.0), (500, 5_000.0), (990, 9_900.0), (1000, 10_000.0)]
        {
            let actual = snapshot.quantile(per_mille).unwrap().as_secs_f64() * 1e6;
            assert!((actual / microseconds - 1.0).abs() <= 0.125, "{per_mille}: {actual}");
        }
    }

    #[test]
    fn each_bucket_contains_its_midpoint() {
        for microseconds in [0, 1, 2, 3, 7, 8, 9, 15, 16, 1_000_000, u64::MAX] {
            assert!(bucket(microseconds) < BUCKETS, "{microseconds}");
        }
        for index in 8 * 3..BUCKETS - 1 {
            let micros = u64::try_from(midpoint(index).as_nanos().div_ceil(1000)).unwrap();
            assert!(bucket(micros) == index || bucket(micros) == index + 1, "{index}: {micros}");
        }
    }
}
