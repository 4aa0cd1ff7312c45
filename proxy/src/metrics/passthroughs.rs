//! Passthrough connection counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Collector, Counters, Page};
use crate::labels::labels;

labels! {
    /// The outcome of a passthrough connection.
    pub(crate) enum PassthroughResult {
        /// Both sides have closed.
        Ok = "ok",
        /// The connection to the server failed.
        Unreachable = "unreachable",
        /// One side failed, or the connection was idle for too long.
        Broken = "broken",
    }
}

/// Counts of closed passthrough connections and their bytes.
#[derive(Default)]
pub(crate) struct Passthroughs {
    results: Counters<PassthroughResult, { PassthroughResult::ALL.len() }>,
    from_clients: AtomicU64,
    to_clients: AtomicU64,
}

impl Passthroughs {
    pub(crate) fn count(&self, result: PassthroughResult, from_client: u64, to_client: u64) {
        self.results.count(result);
        self.from_clients.fetch_add(from_client, Relaxed);
        self.to_clients.fetch_add(to_client, Relaxed);
    }
}

impl Collector for Passthroughs {
    fn write(&self, page: &mut Page) {
        let family = page.counter(
            "hsm_proxy_passthrough_connections_total",
            "Passthrough connections, by how they ended.",
        );
        self.results.write_series("result", family);
        let mut bytes = page.counter(
            "hsm_proxy_passthrough_bytes_total",
            "Bytes transferred by closed passthrough connections.",
        );
        bytes.series(&[("direction", "received")], self.from_clients.load(Relaxed));
        bytes.series(&[("direction", "sent")], self.to_clients.load(Relaxed));
    }
}
