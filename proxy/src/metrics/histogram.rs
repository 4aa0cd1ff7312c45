//! The proxy's latency histograms.

use std::time::Duration;

use keycore_service::metrics::{self, Buckets, Family};

use super::log_linear::{HistogramSnapshot, LogLinearHistogram};

/// A histogram of request durations.
pub(crate) type RequestTimes = metrics::Histogram<RequestBuckets, 12>;

/// Buckets for requests, which take longer than handshakes. There are fewer of them because each
/// site has its own histogram.
pub(crate) struct RequestBuckets;

impl Buckets<12> for RequestBuckets {
    const BOUNDS: &'static [u64; 12] = &[
        1_000, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
        10_000_000, 60_000_000,
    ];
}

/// A histogram of handshake or signature durations that also provides quantiles.
#[derive(Default)]
pub(crate) struct Histogram {
    exported: metrics::Histogram<HandshakeBuckets, 15>,
    /// The same durations at a finer resolution.
    log_linear: LogLinearHistogram,
}

impl Histogram {
    pub(crate) fn observe(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.exported.observe_micros(micros);
        self.log_linear.observe(micros);
    }

    /// Returns the cumulative counts. The difference of two snapshots gives the quantiles for the
    /// interval between them.
    pub(crate) fn snapshot(&self) -> HistogramSnapshot {
        self.log_linear.snapshot()
    }

    /// Writes the series with these labels.
    pub(super) fn write(&self, labels: &[(&str, &str)], family: &mut Family<'_>) {
        self.exported.write(labels, family);
    }
}

struct HandshakeBuckets;

impl Buckets<15> for HandshakeBuckets {
    const BOUNDS: &'static [u64; 15] = &[
        100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
        1_000_000, 2_500_000, 5_000_000,
    ];
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Page;

    #[test]
    fn buckets_are_cumulative() {
        let histogram = Histogram::default();
        for microseconds in [0, 100, 101, 7_000_000] {
            histogram.observe(Duration::from_micros(microseconds));
        }
        let mut page = Page::default();
        histogram.write(&[("a", "b")], &mut page.histogram("x_seconds", "X."));
        let text = page.into_text();
        for line in [
            "x_seconds_bucket{a=\"b\",le=\"0.0001\"} 2\n",
            "x_seconds_bucket{a=\"b\",le=\"0.00025\"} 3\n",
            "x_seconds_bucket{a=\"b\",le=\"5\"} 3\n",
            "x_seconds_bucket{a=\"b\",le=\"+Inf\"} 4\n",
            "x_seconds_sum{a=\"b\"} 7.000201\n",
            "x_seconds_count{a=\"b\"} 4\n",
        ] {
            assert!(text.contains(line), "{line}{text}");
        }
    }
}
