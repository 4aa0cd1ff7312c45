//! A line of progress for each second, shown only if stderr is a terminal.

use std::fmt::Display;
use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::load::{LoadError, LoadHandle, Running};
use crate::time::format_count;

/// The counts of a load at its last line.
pub(crate) struct Progress {
    title: String,
    time: Instant,
    handshakes: u64,
    failed: u64,
}

impl Progress {
    /// How often [`Self::show`] should be called.
    pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

    pub(crate) fn new(title: String) -> Self {
        Self { title, time: Instant::now(), handshakes: 0, failed: 0 }
    }

    /// Prints the rate and the failures since the last call.
    pub(crate) fn show(&mut self, load: &LoadHandle) {
        let (handshakes, failed) = load.counts();
        let millis = u64::try_from(self.time.elapsed().as_millis()).unwrap_or(u64::MAX).max(1);
        let rate = format_count((handshakes - self.handshakes) * 1000 / millis);
        let new_failures = format_count(failed - self.failed);
        print(&self.title, load, format_args!("{rate:>6} handshakes/s, {new_failures} failed"));
        (self.time, self.handshakes, self.failed) = (Instant::now(), handshakes, failed);
    }
}

impl Running {
    /// Like [`Self::finished`], and prints a line that begins with `title` each second.
    ///
    /// # Errors
    ///
    /// The same as [`Self::finished`].
    pub async fn finished_with_progress(&mut self, title: &str) -> Result<(), LoadError> {
        let mut progress = Progress::new(title.to_owned());
        loop {
            match timeout(Progress::INTERVAL, self.finished()).await {
                Ok(result) => return result,
                Err(_elapsed) => progress.show(&self.handle()),
            }
        }
    }
}

/// Prints a line with the time since the start of the load.
pub(crate) fn print(title: &str, load: &LoadHandle, text: impl Display) {
    if stderr().is_terminal() {
        // A closed terminal must not abort the measurement.
        let _ =
            writeln!(stderr(), "{title}{:5.1} s  {text}", load.started().elapsed().as_secs_f64());
    }
}
