//! Logging to standard error.
//!
//! Both `init` functions also install a panic hook. It logs the location of a panic, but withholds
//! a formatted message, which may contain a secret or request data.
//!
//! A line that can't be written is dropped and counted. A server also calls [`start_writer`], so
//! that it never waits for a full pipe or a hanging disk, and [`flush`] before it exits.

mod panic;
mod queue;

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use tracing_subscriber::EnvFilter;

use crate::Throttle;
use queue::Queue;

/// How long an exiting process waits for its last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUE: Queue = Queue::new();

/// Whether lines go to [`QUEUE`] instead of directly to standard error.
static IS_QUEUED: AtomicBool = AtomicBool::new(false);

/// Format of the log on standard error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// One line of text for each event.
    Text,
    /// One JSON object for each event.
    Json,
}

/// Starts logging as the `log` and `log-format` settings specify. Later calls have no effect.
pub fn init(filter: &str, format: LogFormat) {
    let builder = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(filter))
        .with_writer(|| Output)
        .with_target(false);
    let _already_set = match format {
        LogFormat::Text => builder.with_ansi(false).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    panic::set_hook();
}

/// Starts logging for a program whose filter comes from `RUST_LOG`. Each line shows its target, so
/// that it can be used in a filter, and is colored on a terminal. Later calls have no effect.
pub fn init_with_targets(filter: &str) {
    let _already_set = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(filter))
        .with_writer(|| Output)
        .with_ansi(io::stderr().is_terminal())
        .try_init();
    panic::set_hook();
}

/// Queues lines from now on, without starting a thread. A program whose sandbox must precede its
/// first thread calls this first, and [`start_writer`] once it is confined.
pub fn start_queueing() {
    IS_QUEUED.store(true, Ordering::Relaxed);
}

/// Queues lines from now on, and starts the thread that writes them. Later calls have no effect.
pub fn start_writer() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let writer = std::thread::Builder::new().name("log".to_owned()).spawn(write_lines);
        IS_QUEUED.store(writer.is_ok(), Ordering::Relaxed);
    });
}

/// Waits up to two seconds for the queued lines to be written.
pub fn flush() {
    if IS_QUEUED.load(Ordering::Relaxed) {
        start_writer();
        QUEUE.flush(FLUSH_TIMEOUT);
    }
}

/// Writes a line after those that are queued, whatever the log's filter, and calls [`flush`].
/// Unlike `eprintln!`, this doesn't panic if standard error is full or closed.
pub fn print_error(line: impl Display) {
    write_line(format!("{line}\n").as_bytes());
    flush();
}

/// Returns the number of lines that were dropped, because standard error failed or was too slow.
pub fn dropped_lines() -> u64 {
    QUEUE.dropped()
}

/// Returns a warning for monitoring if a line was dropped in the last 15 minutes.
pub fn warning() -> Option<&'static str> {
    QUEUE.has_dropped_recently().then_some(
        "log lines were dropped in the last 15 minutes: check the disk or program behind standard \
         error",
    )
}

/// Returns whether all directives of `filter` are valid.
pub fn is_valid_filter(filter: &str) -> bool {
    EnvFilter::try_new(filter).is_ok()
}

/// Deserializes the `log` setting. Level names of other programs, such as `warning`, are accepted.
///
/// # Errors
///
/// If a level is unknown or a directive is malformed.
pub fn deserialize_filter<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let filter =
        keycore_files::log_filter(&String::deserialize(deserializer)?).map_err(D::Error::custom)?;
    match EnvFilter::builder().parse(&filter) {
        Ok(_) => Ok(filter),
        Err(error) => Err(D::Error::custom(format_args!("not a log filter: {error}"))),
    }
}

/// The destination of formatted events. tracing-subscriber passes each in one call.
struct Output;

impl Write for Output {
    /// Never fails, because tracing-subscriber would report that with `eprintln!`, which panics.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write_line(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_line(line: &[u8]) {
    if IS_QUEUED.load(Ordering::Relaxed) {
        QUEUE.push(line);
    } else if io::stderr().write_all(line).is_err() {
        QUEUE.count_drop();
    }
}

/// Writes the queued lines, and logs a gap once standard error works again.
fn write_lines() {
    let throttle = Throttle::new();
    let mut reported = 0;
    loop {
        let is_written = QUEUE.write_next(&mut io::stderr());
        let dropped = QUEUE.dropped();
        if is_written && dropped > reported && throttle.admit().is_some() {
            let lines = dropped - std::mem::replace(&mut reported, dropped);
            tracing::warn!(lines, "log lines were dropped: standard error failed or was too slow");
        }
    }
}
