//! Installs and enables systemd units.

use std::path::Path;

use super::files;
use super::program::{RETRY_ADVICE, command, query, run};
use crate::error::CliError;
use crate::setup::context::Context;

/// Writes the unit file `name`, unless systemd has one, such as a package's.
pub(crate) fn install(name: &str, text: &str, context: &Context) -> Result<(), CliError> {
    // systemd loads only instances of a template.
    let unit = name.replace("@.", "@setup.");
    let state = query("systemctl", &["show", "--property=LoadState", &unit]);
    if !state.is_some_and(|state| state.ends_with("=not-found")) {
        return Ok(());
    }
    // All instances share the file of their template.
    let file = match (name.split_once('@'), name.rsplit_once('.')) {
        (Some((template, _)), Some((_, kind))) => format!("{template}@.{kind}"),
        _ => name.to_owned(),
    };
    files::ensure(&Path::new("/etc/systemd/system").join(file), files::PUBLIC, context, || Ok(text))
}

/// Makes the unit start at boot.
pub(crate) fn enable(name: &str, context: &Context) -> Result<(), CliError> {
    if query("systemctl", &["is-enabled", name]).is_none() {
        run(command("systemctl").args(["enable", name]), RETRY_ADVICE)?;
        context.created(format_args!("autostart entry for {name}"));
    }
    Ok(())
}

/// Enables the unit, and starts it unless it is active.
pub(crate) fn enable_now(name: &str, context: &Context) -> Result<(), CliError> {
    enable(name, context)?;
    run(command("systemctl").args(["start", name]), RETRY_ADVICE).map(drop)
}
