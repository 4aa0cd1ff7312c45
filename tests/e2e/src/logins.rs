//! The sessions that spare a fixture's commands their password hash.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use crate::run;

/// A saved session for each user. They are apart from those of a test's own `hsm login`.
#[derive(Debug)]
pub(crate) struct Logins(TempDir);

impl Logins {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    /// Returns a command that runs in the user's session, or `None` if the login fails.
    ///
    /// `hsm` names the user. `with_password` has the user and the password but no subcommand, and
    /// runs only if there is no saved session.
    pub(crate) fn resume(
        &self,
        user: &str,
        mut hsm: Command,
        mut with_password: Command,
    ) -> Option<Command> {
        let directory = self.0.path().join(user);
        // `hsm` deletes the file of a session that has ended.
        let is_saved = match fs::read_dir(directory.join("hsm")) {
            Ok(mut files) => files.next().is_some(),
            Err(_) => false,
        };
        if !is_saved {
            let login = run(with_password.env("XDG_RUNTIME_DIR", &directory).arg("login"));
            if login.code != Some(0) {
                return None;
            }
        }
        hsm.env("XDG_RUNTIME_DIR", directory);
        Some(hsm)
    }
}
