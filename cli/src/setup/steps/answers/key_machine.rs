//! The answers of `hsm setup --engines-only`.

use std::path::{Path, PathBuf};

use keycore_wire::{TRUST_ANCHOR_USER, UserName};
use serde::Deserialize;
use toml::Table;

use super::address::Address;
use super::interview;
use super::password_user::PasswordUser;
use super::site::{CA_USER, DEFAULT_ADMIN, UnsealAnswer};
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::SAVED_KEY_ANSWERS;
use crate::setup::host::terminal::{self, Retry, question, yes_or_no};
use crate::setup::steps::engines::backups::{self, BackupRecipient};
use crate::setup::steps::engines::settings::Settings;
use crate::setup::steps::proxy_config;

const HEADING: &str = "# Answers to hsm setup --engines-only. New join files get this address.\n";

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) struct KeyAnswers {
    pub(crate) address: Address,
    pub(crate) admin: Option<UserName>,
    admin_password_file: Option<PathBuf>,
    /// Whether sites may use `certificate = "own-ca"`, which needs the user `ca`.
    #[serde(default)]
    own_ca: bool,
    ca_password_file: Option<PathBuf>,
    pub(crate) unseal: Option<UnsealAnswer>,
    pub(crate) backup_recipient: Option<BackupRecipient>,
}

impl KeyAnswers {
    /// Reads `file`, or else the saved answers. Prompts if there are none.
    pub(crate) fn obtain(
        file: Option<&Path>,
        offers_tpm: bool,
        context: &Context,
    ) -> Result<Self, CliError> {
        let saved = Path::new(SAVED_KEY_ANSWERS);
        let Some(file) = file else {
            files::ensure(saved, files::PUBLIC, context, || ask(offers_tpm))?;
            return Self::read(saved);
        };
        let answers = Self::read(file)?;
        Self::save(&answers.address, &answers.admin().name, context)?;
        if Self::read(saved)?.address != answers.address {
            let problem = format!("{SAVED_KEY_ANSWERS} has another `address`, and was left alone");
            let advice = "correct it there, and run this command again";
            return Err(CliError::setup(CliError::WRITE, problem, advice));
        }
        Ok(answers)
    }

    /// Saves the answers that later commands need, unless there are saved ones.
    pub(crate) fn save(
        address: &Address,
        admin: &UserName,
        context: &Context,
    ) -> Result<(), CliError> {
        files::ensure(SAVED_KEY_ANSWERS.as_ref(), files::PUBLIC, context, || {
            Ok(format!("{HEADING}address = \"{address}\"\nadmin = \"{admin}\"\n"))
        })
    }

    pub(crate) fn read(path: &Path) -> Result<Self, CliError> {
        let invalid = |problem: String| CliError::Content {
            path: path.to_owned(),
            problem,
            advice: Some(
                "fix it (see docs/key-machine-reference.md), and rerun hsm setup".to_owned(),
            ),
        };
        let mut answers: Self = files::read_toml(path).map_err(|error| match error {
            CliError::Content { problem, .. } => invalid(problem),
            other => other,
        })?;
        check_admin(&answers.admin().name).map_err(invalid)?;
        let absolute = std::path::absolute(path)
            .map_err(|source| CliError::Read { path: path.to_owned(), source })?;
        for file in [&mut answers.admin_password_file, &mut answers.ca_password_file] {
            *file = file.take().map(|it| absolute.with_file_name(it));
        }
        Ok(answers)
    }

    pub(crate) fn admin(&self) -> PasswordUser<'_> {
        let default = || DEFAULT_ADMIN.parse().expect("a valid name");
        let name = self.admin.clone().unwrap_or_else(default);
        PasswordUser::new(name, self.admin_password_file.as_deref(), "admin-password-file")
    }

    pub(crate) fn ca(&self) -> Option<PasswordUser<'_>> {
        let file = self.ca_password_file.as_deref();
        (self.own_ca || file.is_some()).then(|| PasswordUser::ca_with_file(file))
    }

    /// Returns the address of each replica.
    pub(crate) fn engines(&self, settings: &Settings) -> Vec<String> {
        let Address(host) = &self.address;
        settings.listen_tcp.iter().map(|it| format!("tcp://{host}:{}", it.port())).collect()
    }
}

/// Prompts for the answers, and returns the content of their file.
fn ask(offers_tpm: bool) -> Result<String, CliError> {
    terminal::require_terminal("docs/key-machine-reference.md")?;
    let address = question("Name or address at which web machines reach this one", "", |line| {
        Address::try_from(line.to_owned()).map_err(Retry::because)
    })?;
    let own_ca = question("Will a site use a new CA of your own (yes or no)", "no", yes_or_no)?;
    let admin = question("Name of the admin", DEFAULT_ADMIN, |line| {
        let name: UserName = line.parse().map_err(Retry::because)?;
        check_admin(&name).map(|()| name).map_err(Retry::because)
    })?;
    let mut answers = Table::from_iter([
        ("address".to_owned(), address.0.into()),
        ("admin".to_owned(), admin.as_str().into()),
        ("own-ca".to_owned(), own_ca.into()),
    ]);
    backups::offer(&mut answers)?;
    if offers_tpm {
        interview::offer_tpm(&mut answers)?;
    }
    Ok(format!("{HEADING}{answers}"))
}

fn check_admin(name: &UserName) -> Result<(), String> {
    let is_proxy = proxy_config::configured_user().is_ok_and(|user| user == *name);
    if is_proxy || [TRUST_ANCHOR_USER, CA_USER].contains(&name.as_str()) {
        return Err(format!("the admin can't be {name}, which is the name of a crypto user"));
    }
    Ok(())
}
