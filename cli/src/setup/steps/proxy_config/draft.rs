//! Has `hsm-proxy check` examine a configuration that is not installed yet.

use std::path::Path;

use crate::error::CliError;
use crate::file;
use crate::setup::host::files;
use crate::setup::host::program::command;
use crate::setup::host::trust::{Kind, Owners};

const DRAFT: &str = "/run/hsm-setup-draft.toml";

/// The proxy's exit code for an invalid configuration.
const EX_USAGE: i32 = 64;

/// Calls `work` with the path of a temporary file that contains `text`.
pub(crate) fn with_file<T>(
    text: &str,
    work: impl FnOnce(&Path) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let draft = Path::new(DRAFT);
    Owners::operators().check(draft, Kind::File)?;
    file::write(draft, text.as_bytes(), files::PUBLIC, true)?;
    let outcome = work(draft);
    // A leftover draft is harmless, because the next run replaces it.
    let _ = std::fs::remove_file(draft);
    outcome
}

/// Returns the reason why `proxy` rejects the configuration `text`, or `None` if it is valid.
/// Requires no engine or certificate, so it can run before anything is created.
pub(crate) fn rejection(proxy: &Path, text: &str) -> Result<Option<String>, CliError> {
    let failed = |reason: String| {
        CliError::setup(
            CliError::REFUSED,
            format!("{} check failed: {}", proxy.display(), reason.trim_end()),
            "install the same version of hsm and hsm-proxy",
        )
    };
    let output = with_file(text, |draft| {
        let output =
            command(proxy).args(["check", "--syntax-only", "--config"]).arg(draft).output();
        output.map_err(|error| failed(error.to_string()))
    })?;
    if output.status.success() {
        return Ok(None);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    match without_position(&message) {
        Some(reason) if output.status.code() == Some(EX_USAGE) => Ok(Some(reason.to_owned())),
        _ => Err(failed(format!("{}\n{message}", output.status))),
    }
}

/// Removes `FILE:LINE:COLUMN: ` from an error, because the operator never sees the draft.
fn without_position(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once(DRAFT)?;
    rest.split_once(": ").map(|(_, reason)| reason.trim_end())
}
