//! Rotates the proxy's access logs, because a full disk stops signing.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::service::{LOGROTATE_DIRECTORY, warn_without_logrotate};

const DIRECTORY: &str = "/var/log/hsm-proxy";

/// Installs the packages' rule, also for logs that are added later, and lists those of `logs` that
/// it does not cover.
pub(crate) fn ensure_rotation(
    logs: &BTreeSet<&Path>,
    proxy: &Account,
    context: &Context,
) -> Result<(), CliError> {
    let directory = Path::new(DIRECTORY);
    let (covered, others): (Vec<&Path>, _) = logs.iter().copied().partition(|log| {
        log.parent() == Some(directory) && log.extension().is_some_and(|it| it == "log")
    });
    for log in others {
        context.note(format_args!("setup does not rotate {}: see docs/setup.md", log.display()));
    }
    if !files::exists(directory) {
        proxy.ensure_directory(directory, 0o750)?;
    }
    if !covered.is_empty() {
        warn_without_logrotate(DIRECTORY, context);
    }
    // logrotate rejects a second rule for the same file.
    let mut rules = fs::read_dir(LOGROTATE_DIRECTORY).into_iter().flatten().flatten();
    let prefix = format!("{DIRECTORY}/");
    if rules.any(|rule| files::read_text(&rule.path()).is_ok_and(|text| text.contains(&prefix))) {
        return Ok(());
    }
    files::ensure(&Path::new(LOGROTATE_DIRECTORY).join(proxy.name), files::PUBLIC, context, || {
        Ok(include_str!("../../../../../deploy/packaging/hsm-proxy/logrotate"))
    })
}
