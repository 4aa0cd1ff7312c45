use std::time::Duration;

use super::histogram::Histogram;
use super::{Area, Page};

/// How long an engine took for a signature, as the engine reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EngineTime {
    /// How long the request waited in the engine.
    pub(crate) queued: Duration,
    /// How long the engine took to make the signature.
    pub(crate) computing: Duration,
}

/// How long handshakes and their parts take.
#[derive(Default)]
pub(crate) struct Timings {
    pub(crate) full: Histogram,
    pub(crate) resumed: Histogram,
    /// The time that handshakes wait for `limits.handshakes`.
    pub(crate) queue: Histogram,
    /// The time from the request for a signature to the answer: the worker's queue, the socket and
    /// the engine, a hedge or a failover included.
    pub(crate) signature: Histogram,
    /// The parts of that time, if the engine reports its own.
    socket: Histogram,
    engine_queue: Histogram,
    engine: Histogram,
}

impl Timings {
    /// Counts the time until a requested signature was there, or had failed. `engine` is the part
    /// of it that the engine reports.
    pub(crate) fn answered(&self, took: Duration, engine: Option<EngineTime>) {
        self.signature.observe(took);
        if let Some(EngineTime { queued, computing }) = engine {
            // Another machine's clock may run a little faster.
            self.socket.observe(took.saturating_sub(queued + computing));
            self.engine_queue.observe(queued);
            self.engine.observe(computing);
        }
    }
}

impl Area for Timings {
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
    fn an_answer_is_split_in_parts_that_sum_up_to_it_if_the_engine_says_what_it_took() {
        let timings = Timings::default();
        let micros = Duration::from_micros;
        timings.answered(
            micros(900),
            Some(EngineTime { queued: micros(150), computing: micros(250) }),
        );
        timings.answered(micros(100), None);
        // The engine's clock runs faster than this machine's.
        timings.answered(micros(10), Some(EngineTime { queued: micros(5), computing: micros(6) }));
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
