//! Opens the account for an order, and follows the changes that other processes make to it.

use std::sync::Arc;

use tokio::time::sleep;

use super::{AcmeClient, RECHECK_INTERVAL};
use crate::acme::account::{Account, Registrar};
use crate::acme::account_key::{AccountKey, KeyKind};
use crate::acme::account_record::AccountRecord;
use crate::acme::error::AcmeError;
use crate::acme::on_blocking_thread;

/// The store's revision, and the account's record at that revision.
type Seen = (u64, Option<AccountRecord>);

impl AcmeClient {
    /// Finds or registers the account. `has_ordered` says that this CA has issued to the site.
    pub(in crate::acme) async fn open_account(
        &self,
        has_ordered: bool,
    ) -> Result<Account, AcmeError> {
        let Self { settings, https, keys, .. } = self;
        let _guard = self.registration_lock.lock().await;
        let directory = self.directory.get(https, &settings.directory).await?;
        let registrar = Registrar { settings, https, directory, keys };
        let stored = self.account_record().await?;
        let account = match registrar.find(stored.as_ref().map(AccountRecord::urls)).await? {
            Some(account) => account,
            None => {
                let account = registrar.register().await?;
                // Accounts of earlier releases have no record that would show the change.
                if has_ordered && account.is_new {
                    tracing::warn!(account = %account.url, "registered a new ACME account in \
                        place of an earlier one: CAA records must name it");
                }
                account
            }
        };
        self.use_key(account.key()).await;
        if let Some(warning) = account.rival_warning.clone() {
            self.warn_once(warning).await;
        }
        if let Some(objects) = &self.objects {
            let record = AccountRecord::new(&account, stored.as_ref());
            self.report_changes(Some(&record)).await;
            // A renewal matters more, and the next order tries again.
            if let Err(error) = record.write(objects, settings, stored.as_ref()).await {
                tracing::warn!(%error, "can't store the ACME account's URL in the engines");
            }
        }
        Ok(account)
    }

    async fn account_record(&self) -> Result<Option<AccountRecord>, AcmeError> {
        let Some(objects) = &self.objects else { return Ok(None) };
        AccountRecord::read(objects, &self.settings).await
    }

    /// Loads the account key, and again after each rollover. Its thumbprint lets workers answer
    /// HTTP-01 challenges, including those for other proxies' orders.
    pub(in crate::acme) async fn follow_account(self: Arc<Self>) {
        let mut seen = None;
        loop {
            match self.refresh_account(seen.as_ref()).await {
                Ok(current) => seen = Some(current),
                Err(error) => tracing::debug!(%error, "can't load the account key"),
            }
            sleep(RECHECK_INTERVAL).await;
        }
    }

    async fn refresh_account(&self, seen: Option<&Seen>) -> Result<Seen, AcmeError> {
        let mut current = (0, None);
        if let Some(objects) = &self.objects {
            // Unlike reading the object, this writes no audit record.
            let polled = Arc::clone(objects);
            let revision = on_blocking_thread(move || Ok(polled.revision()?)).await?;
            current = match seen {
                Some(seen) if seen.0 == revision => seen.clone(),
                _ => (revision, AccountRecord::read(objects, &self.settings).await?),
            };
        }
        let record = current.1.as_ref();
        if seen.is_none_or(|(_, known)| known.as_ref() != record) {
            self.report_changes(record).await;
            let keys = Arc::clone(&self.keys);
            let label = self.settings.account_key.clone();
            let kind = record.map_or(KeyKind::Successor, AccountRecord::key_kind);
            let find = move || AccountKey::find_or_generate(&*keys, &label, kind);
            self.use_key(&on_blocking_thread(find).await?).await;
        }
        Ok(current)
    }

    async fn use_key(&self, key: &AccountKey) {
        self.challenges.set_account(&self.settings.directory.to_string(), &key.thumbprint);
        // Not an error: importing its key is how an existing account is migrated.
        if !key.is_confined {
            self.warn_once(AccountKey::imported_or_extractable_warning(&key.label)).await;
        }
        if let Some(warning) = key.unrestricted_warning() {
            self.warn_once(warning).await;
        }
    }

    async fn report_changes(&self, record: Option<&AccountRecord>) {
        let warning = record.and_then(AccountRecord::replacement_warning);
        self.metrics.set_account_replaced(&self.settings.directory.to_string(), warning.is_some());
        let url = record.map(|it| it.url.clone());
        self.account_url.send_if_modified(|known| std::mem::replace(known, url) != *known);
        let contact = record.and_then(|it| it.contact_warning(&self.settings));
        for warning in [warning, contact].into_iter().flatten() {
            self.warn_once(warning).await;
        }
    }
}
