//! Client connection counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Collector, Page};

/// Counts of accepted and closed client connections.
#[derive(Default)]
pub(crate) struct Connections {
    accepted: AtomicU64,
    closed: AtomicU64,
}

impl Connections {
    pub(crate) fn accepted(&self) {
        self.accepted.fetch_add(1, Relaxed);
    }

    pub(crate) fn closed(&self) {
        self.closed.fetch_add(1, Relaxed);
    }

    /// Returns the number of open connections.
    pub(crate) fn open(&self) -> u64 {
        let closed = self.closed.load(Relaxed);
        self.accepted.load(Relaxed).saturating_sub(closed)
    }
}

impl Collector for Connections {
    fn write(&self, page: &mut Page) {
        page.gauge("hsm_proxy_connections", "Open client connections.").value(self.open());
        page.counter("hsm_proxy_connections_total", "Client connections accepted.")
            .value(self.accepted.load(Relaxed));
    }
}
