//! A one-line progress display, shown only if stderr is a terminal.

use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

use crate::load::LoadHandle;
use crate::time::format_count;

/// The progress line. It is erased when this is dropped.
pub(crate) struct Progress {
    title: String,
    is_terminal: bool,
    last_sample: (Instant, u64),
}

impl Progress {
    /// How often [`Self::show`] should be called.
    pub(crate) const INTERVAL: Duration = Duration::from_millis(250);

    pub(crate) fn new(title: String) -> Self {
        Self { title, is_terminal: stderr().is_terminal(), last_sample: (Instant::now(), 0) }
    }

    pub(crate) fn show(&mut self, load: &LoadHandle) {
        if !self.is_terminal {
            return;
        }
        let (handshakes, failed) = load.counts();
        let now = Instant::now();
        let (last_time, last_count) = self.last_sample;
        self.last_sample = (now, handshakes);
        #[allow(clippy::cast_precision_loss)] // only for display
        let rate = (handshakes - last_count) as f64 / (now - last_time).as_secs_f64().max(1e-3);
        self.write(&format!(
            "\r\x1b[K{}{:.1} s  {} handshakes  {:.0}/s  {} failed",
            self.title,
            load.started().elapsed().as_secs_f64(),
            format_count(handshakes),
            rate,
            format_count(failed)
        ));
    }

    fn write(&self, text: &str) {
        // A closed terminal must not abort the measurement.
        let _ = stderr().write_all(text.as_bytes());
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal {
            self.write("\r\x1b[K");
        }
    }
}
