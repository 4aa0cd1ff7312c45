//! The operator's access to the account: `hsm-proxy acme`, and its part of `hsm-proxy check`. None
//! of this needs a running proxy.

mod inspection;

use std::collections::BTreeSet;
use std::sync::Arc;

use hsm_certs::DnsName;

use super::account::{Account, Registrar};
use super::account_key::AccountKey;
use super::account_record::AccountRecord;
use super::caa::CaaAccount;
use super::cluster::ClusterHosts;
use super::directory::Directory;
use super::error::AcmeError;
use super::https::HttpsClient;
use super::warnings::stored_sites;
use super::{block_on, on_blocking_thread};
use crate::config::{Config, HostPattern, SiteAcmeSettings};
use crate::signing::SharedObjects;
use crate::signing::keys::KeySource;
pub(crate) use inspection::inspect;

/// A reason for revocation (RFC 5280, 5.3.1).
const KEY_COMPROMISE: u8 = 1;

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

/// The failure of an [`AccountCommand`].
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct AccountError(Box<AcmeError>);

impl AccountCommand {
    /// Runs the command, and returns the lines to print. Blocks.
    pub(crate) fn run(
        self,
        config: &Config,
        keys: &dyn KeySource,
    ) -> Result<Vec<String>, AccountError> {
        let lines = Operator::run(config, keys, None, async move |operator| match self {
            Self::Show { accept } => operator.describe(&operator.open(accept).await?).await,
            Self::Restrict => operator.restrict().await,
            Self::Revoke { certificate, reason } => operator.revoke(certificate, reason).await,
        });
        lines.map_err(|error| AccountError(Box::new(error)))
    }
}

/// The CA and the engines, for the duration of one command.
struct Operator<'a> {
    config: &'a Config,
    registrar: Registrar<'a>,
    objects: Arc<dyn SharedObjects>,
}

impl Operator<'_> {
    /// Runs `work`, after fetching the CA's `directory` unless the caller has it. Blocks.
    fn run<T>(
        config: &Config,
        keys: &dyn KeySource,
        directory: Option<Directory>,
        work: impl AsyncFnOnce(&Operator<'_>) -> Result<T, AcmeError>,
    ) -> Result<T, AcmeError> {
        let settings = &config.acme;
        let (Some(keys), Some(objects)) = (keys.certificate_keys(), keys.objects()) else {
            return Err(AcmeError::NoAccount);
        };
        let https = &Arc::new(HttpsClient::new(settings.ca.as_deref(), &settings.directory));
        block_on(async {
            let directory = Arc::new(match directory {
                Some(directory) => directory,
                None => Directory::fetch(https, &settings.directory).await?,
            });
            let registrar = Registrar { settings, https, directory, keys: &keys };
            work(&Operator { config, registrar, objects }).await
        })
    }

    /// Finds the account and remembers it. Registers the first one, or any if `accept` is set.
    async fn open(&self, accept: bool) -> Result<Account, AcmeError> {
        let stored = self.record().await?;
        let previous = stored.as_ref().filter(|_| !accept);
        let account = match (self.registrar.find().await?, previous) {
            (Some(account), _) => account,
            (None, Some(record)) => {
                return Err(AcmeError::AccountLost(record.accepted_url.clone()));
            }
            (None, None) => self.registrar.register().await?,
        };
        let record = AccountRecord::new(&account, previous);
        record.write(&self.objects, &self.config.acme, stored.as_ref()).await?;
        Ok(account)
    }

    /// Moves the account to the restricted key. It can be interrupted at any point: both keys are
    /// kept, and each order asks the CA which of them has the account.
    async fn restrict(&self) -> Result<Vec<String>, AcmeError> {
        let old = self.open(false).await?;
        if old.key().is_restricted {
            return self.describe(&old).await;
        }
        let url = self.registrar.directory.key_change()?;
        let keys = Arc::clone(self.registrar.keys);
        let label = self.config.acme.account_key.clone();
        let key = on_blocking_thread(move || AccountKey::generate_restricted(&*keys, &label));
        let outcome = self.registrar.roll_over(&url, &old, key.await?).await;
        // The response may have been lost, or another process may have been first.
        let new = self.open(false).await?;
        if !new.key().is_restricted || new.url != old.url {
            outcome?;
            return Err(AcmeError::Malformed("the new key does not have the account"));
        }
        self.describe(&new).await
    }

    async fn revoke(
        &self,
        certificate: Vec<u8>,
        reason: Option<u8>,
    ) -> Result<Vec<String>, AcmeError> {
        let account = self.registrar.find().await?.ok_or(AcmeError::NoAccount)?;
        let outcome = match account.revoke(certificate, reason).await {
            Err(failure) if failure.is("alreadyRevoked") => "was already revoked",
            outcome => outcome.map(|()| "is revoked")?,
        };
        // A renewal keeps the key.
        let first = if reason == Some(KEY_COMPROMISE) {
            "hsm key rotate for its key, and then "
        } else {
            ""
        };
        Ok(vec![format!(
            "the certificate {outcome}; if a site uses it, run {first}hsm-proxy renew HOST"
        )])
    }

    async fn describe(&self, account: &Account) -> Result<Vec<String>, AcmeError> {
        let AccountKey { label, is_restricted, .. } = account.key();
        let kind = if *is_restricted { "restricted" } else { "unrestricted" };
        let mut lines =
            vec![format!("ACME account: {}", account.url), format!("key: {label} ({kind})")];
        lines.extend(self.warnings(account).await?.iter().map(|text| format!("warning: {text}")));
        let Some(caa) = self.caa_account(account) else {
            lines.push(NO_CAA_IDENTITY.to_owned());
            return Ok(lines);
        };
        let names = self.names()?;
        let mut domains: BTreeSet<_> =
            names.iter().map(|(name, _)| name.as_str().trim_start_matches("*.")).collect();
        if domains.is_empty() {
            domains.insert("DOMAIN");
        }
        lines
            .push("To forbid all other accounts and CAs, also for subdomains, publish:".to_owned());
        let is_covered =
            |name: &str| HostPattern::parent_domains(name).any(|it| domains.contains(it));
        lines.extend(domains.iter().filter(|it| !is_covered(it)).map(|it| caa.record(it)));
        Ok(lines)
    }

    async fn warnings(&self, account: &Account) -> Result<Vec<String>, AcmeError> {
        let record = AccountRecord::new(account, self.record().await?.as_ref());
        let warnings = [
            record.replacement_warning(),
            record.contact_warning(&self.config.acme),
            account.key().unrestricted_warning(),
        ];
        Ok(warnings.into_iter().flatten().collect())
    }

    async fn record(&self) -> Result<Option<AccountRecord>, AcmeError> {
        AccountRecord::read(&self.objects, &self.config.acme).await
    }

    fn caa_account(&self, account: &Account) -> Option<CaaAccount> {
        CaaAccount::new(self.registrar.directory.caa_identities(), account.url.clone())
    }

    /// Returns the DNS names that the proxy orders certificates for, with their sites' settings.
    fn names(&self) -> Result<Vec<(DnsName, SiteAcmeSettings)>, AcmeError> {
        let mut names = Vec::new();
        for site in self.config.acme_sites() {
            let hosts = site.host.iter().filter_map(|host| host.certified_name().parse().ok());
            names.extend(hosts.map(|name| (name, site.acme.clone())));
        }
        let hosts = ClusterHosts::from_config(self.config);
        if !hosts.is_empty() {
            for site in stored_sites(&*self.objects)? {
                let settings = site.renewal.and(hosts.find(site.name.as_str()));
                names.extend(settings.map(|it| (site.name, SiteAcmeSettings::clone(it))));
            }
        }
        Ok(names)
    }
}

const NO_CAA_IDENTITY: &str =
    "the CA's directory has no caaIdentities, so CAA records may not keep other accounts out";
