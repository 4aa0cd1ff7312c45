//! A lock-free histogram of durations.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::page::Family;

/// The bucket layout of a [`Histogram`].
pub trait Buckets<const N: usize> {
    /// Inclusive upper bounds in microseconds, ascending. The `+Inf` bucket is implied.
    const BOUNDS: &'static [u64; N];
}

/// A Prometheus histogram of durations, with the `N` buckets that `B` defines.
pub struct Histogram<B, const N: usize> {
    /// Counts per bucket. Unlike the exported values, they are not cumulative.
    counts: [AtomicU64; N],
    /// The count of durations above the last bound.
    overflow: AtomicU64,
    sum_micros: AtomicU64,
    buckets: PhantomData<B>,
}

impl<B: Buckets<N>, const N: usize> Histogram<B, N> {
    /// Records a duration.
    pub fn observe(&self, duration: Duration) {
        self.observe_micros(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    }

    /// Records a duration given in microseconds.
    pub fn observe_micros(&self, micros: u64) {
        let index = B::BOUNDS.partition_point(|&bound| bound < micros);
        self.counts.get(index).unwrap_or(&self.overflow).fetch_add(1, Relaxed);
        self.sum_micros.fetch_add(micros, Relaxed);
    }

    /// Adds the durations that `other` has recorded.
    pub fn merge(&self, other: &Self) {
        for (total, count) in self.counts.iter().zip(&other.counts) {
            total.fetch_add(count.load(Relaxed), Relaxed);
        }
        self.overflow.fetch_add(other.overflow.load(Relaxed), Relaxed);
        self.sum_micros.fetch_add(other.sum_micros.load(Relaxed), Relaxed);
    }

    /// Returns whether nothing has been recorded.
    pub fn is_empty(&self) -> bool {
        self.counts.iter().chain([&self.overflow]).all(|count| count.load(Relaxed) == 0)
    }

    /// Writes the `_bucket`, `_sum` and `_count` series with these labels.
    pub fn write(&self, labels: &[(&str, &str)], family: &mut Family<'_>) {
        let mut write_bucket = |bound: &str, count: u64| {
            let labels: Vec<_> = labels.iter().copied().chain([("le", bound)]).collect();
            family.suffixed("_bucket", &labels, count);
        };
        let mut cumulative = 0;
        for (count, &bound) in self.counts.iter().zip(B::BOUNDS) {
            cumulative += count.load(Relaxed);
            write_bucket(&Duration::from_micros(bound).as_secs_f64().to_string(), cumulative);
        }
        // Other threads may be recording. The total is derived from the values written above, so
        // it is never less than a bucket.
        let total = cumulative + self.overflow.load(Relaxed);
        write_bucket("+Inf", total);
        let sum = Duration::from_micros(self.sum_micros.load(Relaxed)).as_secs_f64();
        family.suffixed("_sum", labels, sum);
        family.suffixed("_count", labels, total);
    }
}

impl<B, const N: usize> Default for Histogram<B, N> {
    fn default() -> Self {
        Self {
            counts: [const { AtomicU64::new(0) }; N],
            overflow: AtomicU64::new(0),
            sum_micros: AtomicU64::new(0),
            buckets: PhantomData,
        }
    }
}
