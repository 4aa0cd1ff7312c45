//! Log levels.

use serde::Deserialize;

/// A log level. Each level includes the more severe ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub enum Level {
    /// Nothing.
    Off,
    /// The library can't work.
    Error,
    /// A call has failed.
    Warn,
    /// A call behaved differently than its caller may expect.
    Info,
    /// Routine errors, which applications handle.
    Debug,
}

impl TryFrom<String> for Level {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match keycore_files::log_filter(&text).map_err(|error| error.to_string())?.as_str() {
            "off" => Ok(Self::Off),
            "error" => Ok(Self::Error),
            "warn" => Ok(Self::Warn),
            "info" => Ok(Self::Info),
            "debug" | "trace" => Ok(Self::Debug),
            _ => Err(format!("{text:?} is not a log level: use off, error, warn, info or debug")),
        }
    }
}

impl Level {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Off | Self::Error => "error",
            Self::Warn => "warning",
            Self::Info => "info",
            Self::Debug => "debug",
        }
    }
}
