//! Bounds the work in the engines by time.

use std::time::Duration;

/// An adaptive limit on concurrent signatures, like the congestion window of TCP Vegas.
///
/// The engines report how long each signature was queued. Unlike its latency, that excludes the
/// network and the proxy, so a distant engine or a busy worker does not shrink the window.
pub(super) struct Window {
    size: usize,
    initial: usize,
    min: usize,
    /// The queueing time that a full window should cause.
    target: Duration,
}

/// The timing of one signature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::signing) struct Sample {
    /// The part of the latency that it has spent in an engine's queue.
    pub(in crate::signing) queued: Duration,
    pub(in crate::signing) latency: Duration,
}

impl Sample {
    /// A signature for which the engines had no time.
    pub(in crate::signing) const UNSIGNED: Self =
        Self { queued: Duration::MAX, latency: Duration::MAX };
}

impl Window {
    /// The window of one site. It starts small, because the key may be in a slow device.
    pub(super) const SITE: Self = Self::new(8, 4, Duration::from_millis(200));

    /// The window of all sites. It shrinks only if many of them are busy at once.
    pub(super) const TOTAL: Self = Self::new(256, 64, Duration::from_secs(1));

    const fn new(initial: usize, min: usize, target: Duration) -> Self {
        Self { size: initial, initial, min, target }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Records a signature that started as one of `concurrent`. `in_use` are in progress now.
    pub(super) fn update(&mut self, sample: Sample, concurrent: usize, in_use: usize) {
        let ratio = if sample.queued <= self.target {
            self.target.div_duration_f32(sample.queued)
        } else {
            // Only the queue must shrink, and not the number of signatures in transit.
            let transit = sample.latency.saturating_sub(sample.queued);
            (transit + self.target).div_duration_f32(transit + sample.queued)
        };
        // Little's law. The cast saturates if the signature was not queued.
        let ideal = (ratio * concurrent as f32) as usize;
        if ideal < in_use {
            // In proportion, so that many quick signatures don't hide the queue of a slow key.
            let size = in_use - (in_use - ideal).div_ceil(4);
            self.size = size.clamp(self.min, self.size);
        } else if ideal > self.size {
            // An unused window proves nothing about the engines (RFC 7661).
            self.size = (self.size + 1).min(self.initial.max(2 * in_use));
        }
    }
}
