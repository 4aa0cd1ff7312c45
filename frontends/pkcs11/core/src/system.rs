//! Platform-specific code: log destinations, user ids and file permissions.

use std::path::{Path, PathBuf};

use serde::Deserialize;

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use unix as platform;
#[cfg(windows)]
use windows as platform;

pub(crate) use platform::{
    DEFAULT_LOG, SYSTEM_LOG, open_log, remedy_if_world_writable, to_standard_error, to_system_log,
    uid,
};

/// A log destination.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) enum Destination {
    StandardError,
    /// On Windows, the event log.
    SystemLog,
    File(PathBuf),
}

impl TryFrom<String> for Destination {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.as_str() {
            "stderr" => Ok(Self::StandardError),
            SYSTEM_LOG => Ok(Self::SystemLog),
            path if Path::new(path).is_absolute() => Ok(Self::File(text.into())),
            _ => Err(format!(
                "the log destination must be \"stderr\", {SYSTEM_LOG:?} or an absolute file path, \
                 not {text:?}"
            )),
        }
    }
}
