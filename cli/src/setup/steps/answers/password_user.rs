//! The users whose password is in a file that the answers name, or is typed.

use std::path::Path;

use keycore_wire::{Secret, UserName};

use super::site::{Answers, CA_USER, Source};
use crate::error::CliError;
use crate::password::{self, NewPassword};
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::trust::Kind;

/// A user who logs in with a password.
pub(crate) struct PasswordUser<'a> {
    pub(crate) name: UserName,
    pub(crate) file: Option<&'a Path>,
    /// The key in the answers file that names the password file.
    pub(crate) setting: &'static str,
}

impl<'a> PasswordUser<'a> {
    pub(crate) fn new(name: UserName, file: Option<&'a Path>, setting: &'static str) -> Self {
        Self { name, file, setting }
    }

    pub(crate) fn admin(answers: &'a Answers) -> Self {
        let file = answers.admin_password_file.as_deref();
        Self { name: answers.admin.clone(), file, setting: "admin-password-file" }
    }

    /// Returns the owner of the private CA's key, if the site uses that CA.
    pub(crate) fn ca(answers: &'a Answers) -> Option<Self> {
        let Source::OwnCa { password_file } = &answers.source else { return None };
        Some(Self::ca_with_file(password_file.as_deref()))
    }

    pub(crate) fn ca_with_file(file: Option<&'a Path>) -> Self {
        Self::new(CA_USER.parse().expect("a valid name"), file, "ca-password-file")
    }

    pub(crate) fn password(&self) -> Result<Secret, CliError> {
        match password::from_file_or_fd(self.trusted_file()?, None)? {
            Some(password) => Ok(password),
            None => password::prompt(&format!("Password of {}: ", self.name))
                .map_err(|failure| self.with_advice(failure)),
        }
    }

    /// Returns a new password. A generated one is saved before it is used, so that it can't be
    /// lost.
    pub(crate) fn new_password(&self, context: &Context) -> Result<Secret, CliError> {
        if let Some(path) = self.file {
            files::ensure(path, files::PRIVATE, context, files::random_secret)?;
        }
        let read = NewPassword::from_file_or_prompt(self.trusted_file()?).read(self.name.as_str());
        read.map_err(|failure| self.with_advice(failure))
    }

    fn trusted_file(&self) -> Result<Option<&'a Path>, CliError> {
        self.file.map(|path| files::trusted(path, Kind::Secret)).transpose()
    }

    /// Replaces the advice for a missing terminal, which names options of other commands.
    fn with_advice(&self, failure: CliError) -> CliError {
        let CliError::NotLoggedIn { problem, .. } = failure else { return failure };
        CliError::NotLoggedIn { problem, advice: format!("add `{}` to the answers", self.setting) }
    }
}
