//! The operator's access to the account: `hsm-proxy acme`, and its part of `hsm-proxy check`. None
//! of this needs a running proxy.

mod inspection;
mod names;
mod rehearsal;
mod revocation;

use std::sync::Arc;

use super::account::{Account, Registrar};
use super::account_key::{AccountKey, Replacement};
use super::account_record::AccountRecord;
use super::caa::CaaAccount;

use super::directory::Directory;
use super::error::AcmeError;
use super::https::HttpsClient;

use super::{block_on, on_blocking_thread};
use crate::config::{AcmeSettings, Config};
use crate::signing::SharedObjects;
use crate::signing::keys::KeySource;
pub(crate) use inspection::inspect;
pub(crate) use rehearsal::Rehearsal;

/// A command of `hsm-proxy acme`.
pub(crate) enum AccountCommand {
    /// Describes the account. `accept` also accepts one that replaces the remembered account.
    Show {
        accept: bool,
    },
    Restrict,
    Revoke {
        certificate: Vec<u8>,
        reason: Option<u8>,
    },
}

/// The output of a command, one line each.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) lines: Vec<String>,
    pub(crate) errors: Vec<String>,
}

impl AccountCommand {
    /// Runs the command for each configured CA. Blocks.
    pub(crate) fn run(self, config: &Config, keys: &dyn KeySource) -> Outcome {
        let mut authorities = config.acme_authorities();
        if authorities.is_empty() {
            authorities.push(config.acme.clone());
        }
        if let Self::Revoke { certificate, reason } = self {
            return revocation::revoke(config, &authorities, keys, &certificate, reason);
        }
        let mut outcome = Outcome::default();
        let mut accounts = Vec::new();
        for settings in &authorities {
            let described = Operator::run(settings, keys, None, async |operator| {
                let (account, p256_reason) = match self {
                    Self::Show { accept } => (operator.open(accept).await?, None),
                    _ => operator.restrict().await?,
                };
                accounts.extend(operator.caa_account(&account).map(|it| (&settings.directory, it)));
                let mut lines = operator.describe(&account).await?;
                lines.extend(match p256_reason {
                    Some(reason) => Some(format!("warning: the key stays P-256: {reason}")),
                    None => account.key().old_type_note().map(|text| format!("note: {text}")),
                });
                Ok(lines)
            });
            match described {
                Ok(lines) => outcome.lines.extend(lines),
                Err(error) => outcome.errors.push(format!("{}: {error}", settings.directory)),
            }
        }
        // Records without one of the accounts could lock it out.
        if outcome.errors.is_empty() && !accounts.is_empty() {
            match names::all(config, keys) {
                Ok(names) => outcome.lines.extend(names::records(&names, &accounts)),
                Err(error) => outcome.errors.push(error.to_string()),
            }
        }
        outcome
    }
}

/// One CA and the engines, for the duration of one command.
struct Operator<'a> {
    registrar: Registrar<'a>,
    objects: Arc<dyn SharedObjects>,
}

impl Operator<'_> {
    /// Runs `work`, after fetching the CA's `directory` unless the caller has it. Blocks.
    fn run<T>(
        settings: &AcmeSettings,
        keys: &dyn KeySource,
        directory: Option<Directory>,
        work: impl AsyncFnOnce(&Operator<'_>) -> Result<T, AcmeError>,
    ) -> Result<T, AcmeError> {
        let (Some(keys), Some(objects)) = (keys.certificate_keys(), keys.objects()) else {
            return Err(AcmeError::NoAccount);
        };
        let https = &Arc::new(HttpsClient::from_settings(settings));
        block_on(async {
            let directory = Arc::new(match directory {
                Some(directory) => directory,
                None => Directory::fetch(https, &settings.directory).await?,
            });
            let registrar = Registrar { settings, https, directory, keys: &keys };
            work(&Operator { registrar, objects }).await
        })
    }

    /// Finds the account and remembers it. Registers the first one, or any if `accept` is set.
    async fn open(&self, accept: bool) -> Result<Account, AcmeError> {
        let stored = self.record().await?;
        let previous = stored.as_ref().filter(|_| !accept);
        let account =
            match (self.registrar.find(previous.map(AccountRecord::urls)).await?, previous) {
                (Some(account), _) => account,
                (None, Some(record)) => {
                    return Err(AcmeError::AccountLost(record.accepted_url.clone()));
                }
                (None, None) => self.registrar.register().await?,
            };
        let record = AccountRecord::new(&account, previous);
        record.write(&self.objects, self.registrar.settings, stored.as_ref()).await?;
        Ok(account)
    }

    /// Moves the account to a restricted P-384 key, or else also returns why its key is P-256.
    /// It can be interrupted at any point: both keys are kept, and each order asks the CA which of
    /// them has the account.
    async fn restrict(&self) -> Result<(Account, Option<String>), AcmeError> {
        let old = self.open(false).await?;
        if old.key().is_final() {
            return Ok((old, None));
        }
        let url = self.registrar.directory.key_change()?;
        let keys = Arc::clone(self.registrar.keys);
        let label = self.registrar.settings.account_key.clone();
        let old_key = old.key().clone();
        let Replacement { key, p256_reason } =
            on_blocking_thread(move || old_key.replacement(&*keys, &label)).await?;
        let Some(key) = key else { return Ok((old, p256_reason)) };
        let id = key.id;
        let outcome = self.registrar.roll_over(&url, &old, key).await;
        // The response may have been lost, or another process may have been first.
        let new = self.open(false).await?;
        if new.key().id != id || new.url != old.url {
            outcome?;
            return Err(AcmeError::Malformed("the new key does not have the account"));
        }
        Ok((new, p256_reason))
    }

    async fn find(&self) -> Result<Option<Account>, AcmeError> {
        self.registrar.find(self.record().await?.as_ref().map(AccountRecord::urls)).await
    }

    async fn describe(&self, account: &Account) -> Result<Vec<String>, AcmeError> {
        let label = &account.key().label;
        let kind = if account.key().is_restricted() { "restricted" } else { "unrestricted" };
        let mut lines =
            vec![format!("ACME account: {}", account.url), format!("key: {label} ({kind})")];
        lines.extend(self.warnings(account).await?.iter().map(|text| format!("warning: {text}")));
        lines.extend(self.caa_account(account).is_none().then(|| NO_CAA_IDENTITY.to_owned()));
        Ok(lines)
    }

    async fn warnings(&self, account: &Account) -> Result<Vec<String>, AcmeError> {
        let record = AccountRecord::new(account, self.record().await?.as_ref());
        let warnings = [
            record.replacement_warning(),
            account.rival_warning.clone(),
            record.contact_warning(self.registrar.settings),
            account.key().unrestricted_warning(),
            (!account.key().is_confined)
                .then(|| AccountKey::imported_or_extractable_warning(&account.key().label)),
        ];
        Ok(warnings.into_iter().flatten().collect())
    }

    async fn record(&self) -> Result<Option<AccountRecord>, AcmeError> {
        AccountRecord::read(&self.objects, self.registrar.settings).await
    }

    fn caa_account(&self, account: &Account) -> Option<CaaAccount> {
        CaaAccount::new(self.registrar.directory.caa_identities(), account.url.clone())
    }
}

const NO_CAA_IDENTITY: &str =
    "the CA's directory has no caaIdentities, so CAA records may not keep other accounts out";
