//! Trace export counters.

use super::{Collector, Counters, Page};
use crate::labels::labels;

labels! {
    /// The outcome of exporting a span.
    pub(crate) enum SpanResult {
        Exported = "exported",
        /// The queue was full.
        Dropped = "dropped",
        /// The collector did not accept it.
        Failed = "failed",
    }
}

/// Spans by export outcome.
pub(crate) type Spans = Counters<SpanResult, { SpanResult::ALL.len() }>;

impl Collector for Spans {
    fn write(&self, page: &mut Page) {
        let family = page.counter("hsm_proxy_spans_total", "Spans for the collector of traces.");
        self.write_series("result", family);
    }
}
