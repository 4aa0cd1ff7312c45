//! What the gateway notes about a key. Its material, versions and state are the engines' own.

use std::collections::{BTreeMap, BTreeSet};

use keycore_wire::{KeyId, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::names::{AliasName, PrincipalName, Uuid};
use crate::policy::Policy;
use crate::record::Record;

/// Makes the key with the label [`Uuid::label`] a key of the KMS and Transit APIs.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRecord {
    /// The id in its ARN.
    pub id: Uuid,
    /// Its first version, which tells a deleted key from one that has lost its label.
    pub first: KeyId,
    /// When the record was made.
    pub created_at: UnixMillis,
    /// Who made the key; nobody if it was adopted.
    pub creator: Option<PrincipalName>,
    /// Any text.
    pub description: String,
    /// Its tags.
    pub tags: BTreeMap<String, String>,
    /// Without one, the rights of principals decide alone.
    pub policy: Option<Policy>,
    /// Set while it is rotated automatically.
    pub rotation: Option<Rotation>,
    /// The numbers of the versions that were made automatically.
    pub automatic_versions: BTreeSet<u32>,
    /// The settings that the Transit API configures.
    pub transit: TransitSettings,
}

impl KeyRecord {
    /// A record with nothing noted yet.
    pub fn new(id: Uuid, first: KeyId, created_at: UnixMillis) -> Self {
        Self {
            id,
            first,
            created_at,
            creator: None,
            description: String::new(),
            tags: BTreeMap::new(),
            policy: None,
            rotation: None,
            automatic_versions: BTreeSet::new(),
            transit: TransitSettings::default(),
        }
    }

    /// Sets the period of automatic rotation; 0 turns it off. The time since the last one counts.
    pub fn rotate_every(&mut self, period_secs: u32, now: UnixMillis) {
        let since = self.rotation.map_or(now, |schedule| schedule.since);
        self.rotation = (period_secs > 0).then_some(Rotation { period_secs, since });
    }
}

impl Record for KeyRecord {
    const KIND: &'static str = "kms-key:";

    fn name(&self) -> String {
        self.id.to_string()
    }

    fn is_guarded_like(&self, other: &Self) -> bool {
        self.policy == other.policy
    }
}

/// The schedule of automatic rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rotation {
    /// Time between two rotations.
    pub period_secs: u32,
    /// When the key was last rotated automatically, or else when the schedule began.
    pub since: UnixMillis,
}

impl Rotation {
    /// When the next rotation is due.
    pub fn due_at(self) -> UnixMillis {
        self.since.plus(core::time::Duration::from_secs(self.period_secs.into()))
    }
}

/// Settings of a key in the Transit API. Versions are numbered from 1.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransitSettings {
    /// Whether that API has made the key.
    pub is_origin: bool,
    /// Whether that API may delete it.
    pub deletion_allowed: bool,
    /// Older versions neither decrypt nor verify, in any API.
    pub min_decryption_version: u32,
    /// Older versions neither encrypt, sign nor make HMACs, in any API.
    pub min_encryption_version: u32,
    /// No later version has a secret for HMACs, which is made at its first use.
    pub last_hmac_version: u32,
}

/// Another name of a key.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Alias {
    /// The name.
    pub name: AliasName,
    /// The key.
    pub key: Uuid,
    /// When it was made.
    pub created_at: UnixMillis,
    /// When it got this key.
    pub updated_at: UnixMillis,
}

impl Alias {
    /// An alias that is made now.
    pub fn new(name: AliasName, key: Uuid, now: UnixMillis) -> Self {
        Self { name, key, created_at: now, updated_at: now }
    }
}

impl Record for Alias {
    const KIND: &'static str = "kms-alias:";

    fn name(&self) -> String {
        self.name.to_string()
    }

    fn group(&self) -> String {
        self.key.to_string()
    }

    fn is_guarded_like(&self, other: &Self) -> bool {
        self.key == other.key
    }
}
