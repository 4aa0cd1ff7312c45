//! Handshake and signature latency histograms.

use std::time::Duration;

use super::histogram::Histogram;
use super::{Collector, Page};

/// Signature timing as reported by the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EngineTime {
    /// How long the request waited in the engine.
    pub(crate) queued: Duration,
    /// How long the engine took to make the signature.
    pub(crate) computing: Duration,
}

/// Durations of handshakes and their stages.
#[derive(Default)]
pub(crate) struct Timings {
    pub(crate) full: Histogram,
    pub(crate) resumed: Histogram,
    /// The time that handshakes wait for a permit. `limits.handshakes` sets the number of permits.
    pub(crate) queue: Histogram,
    /// Signature latency as seen by the proxy: the worker's queue, the socket and the engine,
    /// including any hedge or failover.
    pub(crate) signature: Histogram,
    /// This and the next two are the components of `signature`, if the engine reports timing.
    socket: Histogram,
    engine_queue: Histogram,
    engine: Histogram,
}

impl Timings {
    /// Records the latency of a signing request, successful or not. `engine` is the part reported
    /// by the engine.
    pub(crate) fn record_signature(&self, latency: Duration, engine: Option<EngineTime>) {
        self.signature.observe(latency);
        if let Some(EngineTime { queued, computing }) = engine {
            // Saturate, because a remote engine's clock may run slightly faster.
            self.socket.observe(latency.saturating_sub(queued + computing));
            self.engine_queue.observe(queued);
            self.engine.observe(computing);
        }
    }
}

impl Collector for Timings {
    fn write(&self, page: &mut Page) {
        let mut handshakes = page.histogram(
            "hsm_proxy_handshake_seconds",
            "Time from accepting a connection to the end of its handshake.",
        );
        self.full.write(&[("result", "full")], &mut handshakes);
        self.resumed.write(&[("result", "resumed")], &mut handshakes);
        let mut signatures = page.histogram(
            "hsm_proxy_signature_seconds",
            "Signature latency by stage: waiting for a slot in the proxy (queue), then for the \
             engine's response (answer), which is the sum of socket, engine-queue and engine.",
        );
        for (stage, times) in [
            ("queue", &self.queue),
            ("answer", &self.signature),
            ("socket", &self.socket),
            ("engine-queue", &self.engine_queue),
            ("engine", &self.engine),
        ] {
            times.write(&[("stage", stage)], &mut signatures);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_latency_is_split_into_stages_if_the_engine_reports_timing() {
        let timings = Timings::default();
        let micros = Duration::from_micros;
        timings.record_signature(
            micros(900),
            Some(EngineTime { queued: micros(150), computing: micros(250) }),
        );
        timings.record_signature(micros(100), None);
        // The engine's clock runs faster than this machine's.
        timings.record_signature(
            micros(10),
            Some(EngineTime { queued: micros(5), computing: micros(6) }),
        );
        let mut page = Page::default();
        timings.write(&mut page);
        let text = page.into_text();
        for (stage, sum, count) in [
            ("answer", "0.00101", 3),
            ("socket", "0.0005", 2),
            ("engine-queue", "0.000155", 2),
            ("engine", "0.000256", 2),
            ("queue", "0", 0),
        ] {
            let lines = format!(
                "hsm_proxy_signature_seconds_sum{{stage=\"{stage}\"}} {sum}\n\
                 hsm_proxy_signature_seconds_count{{stage=\"{stage}\"}} {count}\n"
            );
            assert!(text.contains(&lines), "{lines}{text}");
        }
    }
}
