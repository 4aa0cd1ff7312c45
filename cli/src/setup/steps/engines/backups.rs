//! Offers scheduled backups to new engines.

use std::path::Path;

use keycore_backup::{InvalidKeyText, Recipient};
use serde::Deserialize;
use toml::{Table, Value};

use crate::error::CliError;
use crate::setup::host::files;
use crate::setup::host::paths::ENGINE_CONFIGURATION;
use crate::setup::host::terminal::{Retry, question};

const QUESTION: &str = "\
Without backups, a lost disk loses every key. To get one each day, run this on another machine:
  hsm backup keygen --out identity.txt    (or age-keygen -pq -o identity.txt)
Recipient that it prints, such as age1pq1…";

/// The answer `backup-recipient`: the public key to which backups are encrypted.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct BackupRecipient(Recipient);

impl BackupRecipient {
    /// Returns the engines' settings for daily backups into `directory`. The keys are dotted,
    /// because a table would capture the keys that operators append.
    pub(crate) fn lines(&self, directory: &Path) -> String {
        let directory = Value::from(directory.display().to_string());
        format!("backup.directory = {directory}\nbackup.recipients = [\"{}\"]\n", self.0)
    }
}

impl TryFrom<String> for BackupRecipient {
    type Error = InvalidKeyText;

    fn try_from(text: String) -> Result<Self, InvalidKeyText> {
        text.parse().map(Self)
    }
}

/// Asks for a recipient, unless the engines have a configuration, which setup never edits.
pub(crate) fn offer(answers: &mut Table) -> Result<(), CliError> {
    if files::exists(ENGINE_CONFIGURATION.as_ref()) {
        return Ok(());
    }
    let recipient = question(QUESTION, "none", |line| match line {
        "none" => Ok(None),
        _ => line.parse::<Recipient>().map(Some).map_err(Retry::because),
    })?;
    if let Some(recipient) = recipient {
        answers.insert("backup-recipient".to_owned(), recipient.to_string().into());
    }
    Ok(())
}
