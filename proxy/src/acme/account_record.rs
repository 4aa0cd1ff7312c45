//! Remembers the account in an object in the engines, so that all proxies notice when it is
//! replaced or gets another key.

use std::collections::BTreeSet;
use std::sync::Arc;

use keycore_wire::{AcmeText, GivenId, GivenLabel, ObjectClass, ObjectContent};
use serde::{Deserialize, Serialize};

use super::account::{Account, KnownUrls, configured_contacts};
use super::account_key::KeyKind;
use super::error::{AcmeError, sanitize};
use super::{fingerprint, on_blocking_thread};
use crate::config::AcmeSettings;
use crate::signing::SharedObjects;

/// The last known account for one `directory` and `account-key`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AccountRecord {
    pub(super) url: AcmeText,
    /// The first account, or the one that the operator has accepted since. CAA records may name it.
    pub(super) accepted_url: AcmeText,
    is_restricted: bool,
    /// Absent from the records of 0.7.0.
    #[serde(default)]
    is_successor: bool,
    /// `None` if they are unknown.
    contacts: Option<BTreeSet<String>>,
}

impl AccountRecord {
    /// Describes `account` as the successor of the `previous` record.
    pub(super) fn new(account: &Account, previous: Option<&Self>) -> Self {
        let known = || previous.filter(|it| it.url == account.url)?.contacts.clone();
        Self {
            url: account.url.clone(),
            accepted_url: previous.map_or(&account.url, |record| &record.accepted_url).clone(),
            is_restricted: account.key().is_restricted(),
            is_successor: account.key().kind == KeyKind::Successor,
            contacts: account.contacts.clone().or_else(known),
        }
    }

    pub(super) fn urls(&self) -> KnownUrls<'_> {
        KnownUrls { last: &self.url, accepted: &self.accepted_url }
    }

    pub(super) fn key_kind(&self) -> KeyKind {
        match (self.is_restricted, self.is_successor) {
            (false, _) => KeyKind::Unrestricted,
            (true, false) => KeyKind::Restricted,
            (true, true) => KeyKind::Successor,
        }
    }

    pub(super) async fn read(
        objects: &Arc<dyn SharedObjects>,
        settings: &AcmeSettings,
    ) -> Result<Option<Self>, AcmeError> {
        let objects = Arc::clone(objects);
        let label = label(settings);
        let found = on_blocking_thread(move || Ok(objects.all_labelled(&label)?)).await?;
        Ok(found.iter().find_map(|object| serde_json::from_slice(&object.content.value).ok()))
    }

    /// Stores the record, unless it equals the `stored` one.
    pub(super) async fn write(
        &self,
        objects: &Arc<dyn SharedObjects>,
        settings: &AcmeSettings,
        stored: Option<&Self>,
    ) -> Result<(), AcmeError> {
        if stored == Some(self) {
            return Ok(());
        }
        let content = ObjectContent {
            class: ObjectClass::Data,
            id: GivenId::default(),
            label: label(settings),
            value: serde_json::json!(self).to_string().into_bytes(),
            attributes: Vec::new(),
        };
        let objects = Arc::clone(objects);
        on_blocking_thread(move || Ok(objects.put(&content).map(drop)?)).await
    }

    /// Returns a warning if `acme.contact` differs from the account's contacts.
    pub(super) fn contact_warning(&self, settings: &AcmeSettings) -> Option<String> {
        let contacts = self.contacts.as_ref().filter(|it| **it != configured_contacts(settings))?;
        Some(format!(
            "acme.contact is not applied: the account was registered with {}, which the proxy \
             can't change. Set that value, or register a new account with another account-key and \
             update the CAA records",
            sanitize(&serde_json::json!(contacts).to_string())
        ))
    }

    /// Returns a warning if the account was replaced, until the operator accepts the new one.
    pub(super) fn replacement_warning(&self) -> Option<String> {
        let Self { url, accepted_url, .. } = self;
        (url != accepted_url).then(|| {
            format!(
                "acme: the account {accepted_url} was replaced by {url}: its key was deleted, the \
                 CA has lost it, or an intruder has taken it over. Find the cause, update the CAA \
                 records, and run hsm-proxy acme account --accept"
            )
        })
    }
}

fn label(settings: &AcmeSettings) -> GivenLabel {
    let account = format!("{} {}", settings.directory, settings.account_key);
    let label = format!("acme-account:{}", fingerprint(account.as_bytes()));
    label.try_into().expect("45 characters fit in a label")
}
