//! The table `[backup]`: directory, recipients and schedule of backups.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use keycore_engine::{BackupError, BackupRecipient, IdentityType};
use serde::de::{Deserialize, Deserializer, Error};

use super::value;

/// Backup settings. Without a directory and recipients, backups are disabled, even on demand.
#[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct BackupConfig {
    /// Directory for backups of all replicas. Created with mode 0700 if it doesn't exist.
    #[serde(deserialize_with = "value::some_path")]
    pub directory: Option<PathBuf>,
    /// Recipients to which backups are encrypted: `"age1…"`, at most 32, all of the same type. The
    /// identity of any one of them can decrypt a backup.
    #[serde(deserialize_with = "recipients")]
    pub recipients: Vec<BackupRecipient>,
    /// Interval between automatic backups: `"1m"` to `"30d"`, or `"never"`.
    #[serde(deserialize_with = "every")]
    pub every: Option<Duration>,
    /// Number of backups of this cluster that are kept; 1 to 10,000. Older ones are deleted after
    /// each new backup.
    #[serde(deserialize_with = "keycore_files::whole_number::<1, 10_000, _, _>")]
    pub keep: NonZeroUsize,
}

impl BackupConfig {
    /// Returns a warning if backups are encrypted with X25519 alone.
    pub(crate) fn recipient_warning(&self) -> Option<&'static str> {
        match self.recipients.first()?.identity_type() {
            IdentityType::Hybrid => None,
            IdentityType::X25519 => Some(
                "backups are encrypted with X25519 alone, which is no longer recommended: replace \
                 backup.recipients with post-quantum ones from `hsm backup keygen --out FILE`, as \
                 in docs/older-data.md",
            ),
        }
    }
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self {
            directory: None,
            recipients: Vec::new(),
            every: Some(Duration::from_hours(24)),
            keep: NonZeroUsize::MIN.saturating_add(89),
        }
    }
}

fn recipients<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<BackupRecipient>, D::Error> {
    const MAX_RECIPIENTS: usize = 32;
    let texts = Vec::<String>::deserialize(deserializer)?;
    if texts.len() > MAX_RECIPIENTS {
        return Err(D::Error::custom(format_args!(
            "expected at most {MAX_RECIPIENTS} recipients, got {}",
            texts.len()
        )));
    }
    let mut recipients = Vec::new();
    // A recipient is too long to quote, and the text may be an identity by mistake.
    for (number, text) in (1..).zip(&texts) {
        let invalid = |error| D::Error::custom(format_args!("recipient {number} is {error}"));
        recipients.push(text.parse().map_err(invalid)?);
    }
    if BackupRecipient::are_mixed(&recipients) {
        return Err(D::Error::custom(BackupError::MixedRecipients));
    }
    Ok(recipients)
}

fn every<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    if text == "never" {
        return Ok(None);
    }
    value::duration_between::<60, 2_592_000, _>(serde::de::value::StringDeserializer::new(text))
        .map(Some)
}
