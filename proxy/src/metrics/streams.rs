//! Per-stream connection counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::by_site::BySite;
use super::{Collector, Counters, Page};
use crate::labels::labels;

labels! {
    /// The outcome of a stream's connection.
    pub(crate) enum StreamResult {
        /// Both sides have closed.
        Ok = "ok",
        /// No server accepted the connection.
        Unreachable = "unreachable",
        /// One side failed.
        Broken = "broken",
        /// The connection was idle for too long, or outlasted the drain.
        Timeout = "timeout",
        /// `allow` or `deny` refused the client.
        Denied = "denied",
        /// A PostgreSQL `CancelRequest` exceeded the rate limit.
        Limited = "limited",
    }
}

/// Connections, by stream.
#[derive(Default)]
pub(crate) struct Streams(BySite<StreamCounters>);

/// Connections of one stream.
#[derive(Default)]
pub(crate) struct StreamCounters {
    open: AtomicU64,
    results: Counters<StreamResult, { StreamResult::ALL.len() }>,
    from_clients: AtomicU64,
    to_clients: AtomicU64,
}

impl Streams {
    /// Returns a stream's counters, which persist across reloads.
    pub(crate) fn for_stream(&self, name: &str) -> Arc<StreamCounters> {
        self.0.get(name)
    }

    pub(super) fn prune(&self) {
        self.0.prune(|_| {});
    }
}

impl StreamCounters {
    pub(crate) fn opened(&self) {
        self.open.fetch_add(1, Relaxed);
    }

    pub(crate) fn closed(&self, result: StreamResult, from_client: u64, to_client: u64) {
        self.from_clients.fetch_add(from_client, Relaxed);
        self.to_clients.fetch_add(to_client, Relaxed);
        self.open.fetch_sub(1, Relaxed);
        self.results.count(result);
    }

    pub(crate) fn denied(&self) {
        self.results.count(StreamResult::Denied);
    }

    pub(crate) fn limited(&self) {
        self.results.count(StreamResult::Limited);
    }

    /// Returns the number of open connections.
    pub(crate) fn open(&self) -> u64 {
        self.open.load(Relaxed)
    }

    /// Returns the number of all connections, open or closed.
    pub(crate) fn all(&self) -> u64 {
        self.open() + self.results.all().iter().sum::<u64>()
    }
}

impl Collector for Streams {
    fn write(&self, page: &mut Page) {
        self.prune();
        let streams = self.0.lock();
        let mut results = page.counter(
            "hsm_proxy_stream_connections_total",
            "Connections of streams, by how they ended.",
        );
        for (name, counters) in &*streams {
            for result in StreamResult::ALL {
                let labels = [("stream", &**name), ("result", result.label())];
                results.series(&labels, counters.results.get(result));
            }
        }
        let mut open = page.gauge("hsm_proxy_stream_connections", "Open connections of streams.");
        for (name, counters) in &*streams {
            open.series(&[("stream", &**name)], counters.open());
        }
        let mut bytes = page.counter(
            "hsm_proxy_stream_bytes_total",
            "Bytes transferred by closed connections of streams.",
        );
        for (name, counters) in &*streams {
            for (direction, count) in
                [("received", &counters.from_clients), ("sent", &counters.to_clients)]
            {
                bytes.series(&[("stream", &**name), ("direction", direction)], count.load(Relaxed));
            }
        }
    }
}
