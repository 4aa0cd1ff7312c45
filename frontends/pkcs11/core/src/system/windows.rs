//! The log, users and files on Windows.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use keycore_windows::{Right, Severity, broad_group_with, report_event};

use crate::level::Level;
use crate::system::Destination;

/// The name of the system log in the configuration.
pub(crate) const SYSTEM_LOG: &str = "eventlog";

/// Services have no standard error.
pub(crate) const DEFAULT_LOG: Destination = Destination::SystemLog;

pub(crate) fn to_system_log(library: &str, level: Level, text: &str) -> io::Result<()> {
    let severity = match level {
        Level::Off | Level::Error => Severity::Error,
        Level::Warn => Severity::Warning,
        Level::Info | Level::Debug => Severity::Information,
    };
    report_event(library, severity, &format!("process {}: {text}", std::process::id()))
}

pub(crate) fn to_standard_error(line: &str) -> io::Result<()> {
    io::stderr().write_all(line.as_bytes())
}

/// A new file gets the access control list of its directory.
pub(crate) fn open_log(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(path)
}

/// Returns `None`: no engine runs on Windows, so there is no peer authentication.
pub(crate) fn uid() -> Option<u32> {
    None
}

/// If the file is world-writable, returns the command that fixes that.
pub(crate) fn remedy_if_world_writable(file: &File, path: &Path) -> io::Result<Option<String>> {
    let group = broad_group_with(Right::Write, file)?;
    Ok(group.map(|group| {
        format!("icacls \"{}\" /inheritance:d /grant:r \"{group}:R\"", path.display())
    }))
}
