//! The objects through which the proxies of one user share the certificates of `cert = "acme"`.
//!
//! Sites with the same names and settings have one object, with their latest certificate and the
//! state of the next order. `state-dir` remains what a proxy serves from.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keycore_client::Error;
use keycore_sync::lock;
use keycore_wire::der::{Reader, SEQUENCE};
use keycore_wire::{
    GivenId, GivenLabel, ObjectAttribute, ObjectClass, ObjectContent, ObjectFilter, ObjectInfo,
};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::error::AcmeError;
use super::fingerprint;
use super::state::Progress;
use crate::certs::chain::Chain;
use crate::signing::{Change, ChangeTracker, SharedObjects};
use crate::unix_time;

/// The id of all these objects, and the first part of their labels.
const ID: &str = "acme-certificate";

/// The code of the attribute that has the [`State`], from the vendor-defined range of PKCS#11.
const STATE: u64 = 0xc853_0006;

/// How often the engines are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often unused objects are deleted.
const SWEEP_INTERVAL: Duration = Duration::from_hours(24);

/// How long an object without a valid certificate outlasts its last change. This exceeds the
/// longest pause between orders.
const RETENTION: Duration = Duration::from_hours(14 * 24);

/// Maximum number of attempts to change an object that other proxies change too.
const MAX_ATTEMPTS: usize = 16;

/// The address of one object. All methods block.
#[derive(Clone)]
pub(super) struct SharedCertificate {
    objects: Arc<dyn SharedObjects>,
    pub(super) label: GivenLabel,
}

/// The content of an object. A missing or damaged one counts as empty.
#[derive(Clone, Default)]
pub(super) struct Entry {
    /// The certificates in DER. Anybody with the user's credentials can have written them.
    chain: Vec<u8>,
    pub(super) state: State,
    /// Changes with every write.
    pub(super) version: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct State {
    /// Its `issued` belongs to the object's chain.
    pub(super) progress: Progress,
    pub(super) is_revoked: bool,
    /// The chain's `CertificatePropertyList`.
    properties: Option<Vec<u8>>,
    /// When the object may be deleted, in Unix time.
    keep_until: u64,
}

/// The versions of all objects, as last polled.
#[derive(Default)]
pub(super) struct Versions(Mutex<HashMap<GivenLabel, u64>>);

impl SharedCertificate {
    /// Addresses the object for the certificates that `description` identifies.
    pub(super) fn new(objects: Arc<dyn SharedObjects>, description: &str) -> Self {
        let label = format!("{ID}:{}", fingerprint(description.as_bytes()));
        Self { objects, label: label.try_into().expect("49 characters fit in a label") }
    }

    pub(super) fn read(&self) -> Result<Entry, AcmeError> {
        Ok(self.objects.all_labelled(&self.label)?.first().map(Entry::parse).unwrap_or_default())
    }

    /// Applies `change`, and stores the result if it returns true. Returns whether it did.
    pub(super) fn modify(&self, change: impl Fn(&mut Entry) -> bool) -> Result<bool, AcmeError> {
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.objects.all_labelled(&self.label)?;
            let mut entry = stored.first().map(Entry::parse).unwrap_or_default();
            if !change(&mut entry) {
                return Ok(false);
            }
            if self.objects.replace_all(&stored, &entry.into_content(&self.label))?.is_some() {
                return Ok(true);
            }
        }
        Err(AcmeError::UnwritableObject(self.label.clone()))
    }
}

impl Entry {
    fn parse(object: &ObjectInfo) -> Self {
        let attribute = object.content.attributes.iter().find(|it| it.code == STATE);
        let state = attribute.and_then(|it| serde_json::from_slice(&it.value).ok());
        Self {
            chain: object.content.value.clone(),
            state: state.unwrap_or_default(),
            version: object.version,
        }
    }

    pub(super) fn chain(&self) -> Result<Chain, AcmeError> {
        let mut reader = Reader::new(&self.chain);
        let mut certificates = Vec::new();
        while let Ok((der, _)) = reader.take_with_encoding(SEQUENCE) {
            certificates.push(der.to_vec().into());
        }
        if certificates.is_empty() {
            return Err(AcmeError::UnusableSharedCertificate("it is damaged"));
        }
        let properties = self.state.properties.clone();
        Ok(Chain::with_properties(certificates, properties, Path::new("its chain"))?)
    }

    /// Replaces the certificate with one that has this `progress`. A claim remains.
    pub(super) fn set_certificate(&mut self, chain: &Chain, progress: &Progress) {
        let previous = &mut self.state.progress;
        let progress = Progress {
            issued: previous.next_issued(progress.issued),
            early: progress.early,
            not_before: progress.not_before,
            challenge: progress.challenge,
            claim: previous.claim.take(),
            ..Progress::default()
        };
        let keep_until = u64::try_from(chain.not_after().unix_timestamp()).unwrap_or(0);
        let properties = chain.properties().map(<[u8]>::to_vec);
        self.state = State { progress, is_revoked: false, properties, keep_until };
        self.chain = chain.certificates().iter().flat_map(|der| der.iter().copied()).collect();
    }

    fn into_content(mut self, label: &GivenLabel) -> ObjectContent {
        self.state.keep_until = self.state.keep_until.max(unix_time::now() + RETENTION.as_secs());
        let state = serde_json::json!(self.state).to_string().into_bytes();
        ObjectContent {
            class: ObjectClass::Data,
            id: id(),
            label: label.clone(),
            value: self.chain,
            attributes: vec![ObjectAttribute { code: STATE, value: state }],
        }
    }
}

impl Versions {
    pub(super) fn get(&self, label: &GivenLabel) -> Option<u64> {
        lock(&self.0).get(label).copied()
    }

    /// Keeps the versions up to date, and deletes unused objects, until the task is aborted.
    pub(super) async fn follow(self: Arc<Self>, objects: Arc<dyn SharedObjects>) {
        let mut changes = ChangeTracker::new(Arc::clone(&objects));
        let mut listed_at = None;
        loop {
            let this = Arc::clone(&self);
            let objects = Arc::clone(&objects);
            let update = move || {
                // The sites report it if they can't read their objects.
                if let Err(error) = this.update(&*objects, &mut changes, &mut listed_at) {
                    tracing::debug!(%error, "can't get updates of the shared certificates");
                }
                (changes, listed_at)
            };
            let Ok(updated) = spawn_blocking(update).await else { return };
            (changes, listed_at) = updated;
            sleep(POLL_INTERVAL).await;
        }
    }

    fn update(
        &self,
        objects: &dyn SharedObjects,
        changes: &mut ChangeTracker,
        listed_at: &mut Option<Instant>,
    ) -> Result<(), Error> {
        changes.poll(|change| match change {
            Change::Object(object) if object.content.id == id() => {
                lock(&self.0).insert(object.content.label, object.version);
            }
            Change::Object(_) => {}
            Change::Reset(_) => *listed_at = None,
        })?;
        if listed_at.is_some_and(|time| time.elapsed() < SWEEP_INTERVAL) {
            return Ok(());
        }
        let now = unix_time::now();
        let mut versions = HashMap::new();
        let mut unused = Vec::new();
        objects.each_page(&ObjectFilter::WithId(id()), &mut |page| {
            for object in page.objects {
                versions.insert(object.content.label.clone(), object.version);
                if Entry::parse(&object).state.keep_until < now {
                    unused.push(object);
                }
            }
        })?;
        *lock(&self.0) = versions;
        *listed_at = Some(Instant::now());
        objects.delete_all(&unused)
    }
}

/// Marks the shared copies of a certificate as revoked. Blocks.
pub(super) fn mark_revoked(
    objects: &Arc<dyn SharedObjects>,
    chain: &Chain,
) -> Result<(), AcmeError> {
    let has_it = |entry: &Entry| entry.chain().is_ok_and(|it| it.leaf() == chain.leaf());
    let mut labels = Vec::new();
    objects.each_page(&ObjectFilter::WithId(id()), &mut |page| {
        let copies = page.objects.into_iter().filter(|object| has_it(&Entry::parse(object)));
        labels.extend(copies.map(|object| object.content.label));
    })?;
    for label in labels {
        SharedCertificate { objects: Arc::clone(objects), label }.modify(|entry| {
            entry.state.is_revoked = true;
            has_it(entry)
        })?;
    }
    Ok(())
}

fn id() -> GivenId {
    ID.as_bytes().to_vec().try_into().expect("16 bytes fit in an id")
}
