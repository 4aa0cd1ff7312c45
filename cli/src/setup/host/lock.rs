//! Requires root, and lets only one command change this machine at a time.

use std::fs::File;
use std::path::Path;

use super::files;
use super::trust::Owners;
use crate::error::CliError;

const LOCK: &str = "/run/hsm-setup.lock";

/// Prepares a command that changes this machine. Other such commands are excluded until the
/// returned file is closed.
pub(crate) fn begin(command: &str) -> Result<File, CliError> {
    require_root(command)?;
    // The services' users must be able to read what root writes.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let file = Owners::operators().open_append(Path::new(LOCK), files::PRIVATE)?;
    file.try_lock().map_err(|error| {
        CliError::setup(
            CliError::TEMPORARY,
            format!("can't lock {LOCK}: {error}"),
            "wait until the other hsm setup has finished",
        )
    })?;
    Ok(file)
}

pub(crate) fn require_root(command: &str) -> Result<(), CliError> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(CliError::setup(
        CliError::PERMISSION,
        format!("{command} uses system users and files in /etc, which requires root"),
        "run it with sudo; to try the proxy without root, use hsm-proxy dev",
    ))
}
