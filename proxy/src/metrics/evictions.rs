//! The counter of keys that `rate-limits` forgot too early.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Collector, Page};

/// Keys that a full zone evicted while their requests still counted.
#[derive(Default)]
pub(crate) struct Evictions(AtomicU64);

impl Evictions {
    pub(crate) fn count(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Collector for Evictions {
    fn write(&self, page: &mut Page) {
        page.counter(
            "hsm_proxy_rate_limit_evictions_total",
            "Keys that a full zone of rate-limits forgot while their requests still counted.",
        )
        .value(self.get());
    }
}
