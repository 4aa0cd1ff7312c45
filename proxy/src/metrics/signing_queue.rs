//! Metrics of the signature queue.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Collector, Page};

/// Counts of handshakes queued by `limits.signatures`.
#[derive(Default)]
pub(crate) struct SigningQueue {
    enqueued: AtomicU64,
    dequeued: AtomicU64,
}

/// Counts a handshake as queued until dropped.
pub(crate) struct QueuedHandshake<'a>(&'a SigningQueue);

impl SigningQueue {
    /// Returns the current queue length.
    pub(crate) fn waiting(&self) -> u64 {
        let dequeued = self.dequeued.load(Relaxed);
        self.enqueued.load(Relaxed).saturating_sub(dequeued)
    }
}

impl Collector for SigningQueue {
    fn write(&self, page: &mut Page) {
        page.gauge(
            "hsm_proxy_signing_queue",
            "Full handshakes currently queued by limits.signatures.",
        )
        .value(self.waiting());
        page.counter(
            "hsm_proxy_signing_queue_waits_total",
            "Full handshakes that had to wait for limits.signatures.",
        )
        .value(self.enqueued.load(Relaxed));
    }
}

impl<'a> QueuedHandshake<'a> {
    pub(crate) fn begin(queue: &'a SigningQueue) -> Self {
        queue.enqueued.fetch_add(1, Relaxed);
        Self(queue)
    }
}

impl Drop for QueuedHandshake<'_> {
    fn drop(&mut self) {
        self.0.dequeued.fetch_add(1, Relaxed);
    }
}
