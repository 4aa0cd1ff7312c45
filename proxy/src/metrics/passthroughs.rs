use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Area, Counters, Page};
use crate::labels::labels;

labels! {
    /// How a connection ended that was passed on.
    pub(crate) enum Passed {
        /// Both sides have closed.
        Ok = "ok",
        /// The server took no connection.
        Unreachable = "unreachable",
        /// One side broke, or nothing moved for too long.
        Broken = "broken",
    }
}

/// Connections that were passed on.
#[derive(Default)]
pub(crate) struct PassedConnections {
    ended: Counters<Passed, { Passed::ALL.len() }>,
    from_clients: AtomicU64,
    to_clients: AtomicU64,
}

impl PassedConnections {
    pub(crate) fn count(&self, passed: Passed, from_client: u64, to_client: u64) {
        self.ended.count(passed);
        self.from_clients.fetch_add(from_client, Relaxed);
        self.to_clients.fetch_add(to_client, Relaxed);
    }
}

impl Area for PassedConnections {
    fn write(&self, page: &mut Page) {
        let family = page.counter(
            "hsm_proxy_passthrough_connections_total",
            "Passthrough connections, by how they ended.",
        );
        self.ended.write_series("result", family);
        let mut bytes = page.counter(
            "hsm_proxy_passthrough_bytes_total",
            "Bytes transferred by closed passthrough connections.",
        );
        bytes.series(&[("direction", "received")], self.from_clients.load(Relaxed));
        bytes.series(&[("direction", "sent")], self.to_clients.load(Relaxed));
    }
}
