//! Counters of the access log and of the log on standard error.

use super::{Collector, Counters, Page};
use crate::labels::labels;

labels! {
    /// The outcome of writing an access log line.
    pub(crate) enum LogLine {
        Written = "written",
        /// The queue was full, or the file could not be written.
        Dropped = "dropped",
    }
}

/// Lines of the access log.
pub(crate) type LogLines = Counters<LogLine, { LogLine::ALL.len() }>;

impl Collector for LogLines {
    fn write(&self, page: &mut Page) {
        let family = page.counter("hsm_proxy_access_log_lines_total", "Lines of the access log.");
        self.write_series("result", family);
        page.counter(
            "hsm_proxy_log_lines_dropped_total",
            "Log lines that were dropped because standard error failed or was too slow.",
        )
        .value(keycore_service::log::dropped_lines());
    }
}
