//! Logging to standard error.
//!
//! Both `init` functions also install a panic hook. It logs the location of a panic, but withholds
//! a formatted message, which may contain a secret or request data.

use std::io::{self, IsTerminal};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use tracing_subscriber::EnvFilter;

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
        .with_writer(io::stderr)
        .with_target(false);
    let _already_set = match format {
        LogFormat::Text => builder.with_ansi(false).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    crate::panic::set_hook();
}

/// Starts logging for a program whose filter comes from `RUST_LOG`. Each line shows its target, so
/// that it can be used in a filter, and is colored on a terminal. Later calls have no effect.
pub fn init_with_targets(filter: &str) {
    let _already_set = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(filter))
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .try_init();
    crate::panic::set_hook();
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
