//! The versions of a key. Each is stored as a separate key, with a [`KeyLifecycle`] record.
//!
//! Attributes that a version must not use at present are removed from its own record. So using an
//! enabled key needs no further check, and older engines, which know neither states nor kept
//! versions, refuse the same operations.

use keycore_store::Revision;
use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, KeyId, KeyInfo, KeyState, KeyVersion, KeyVersions,
    ListKeyVersions, MANY_KEY_VERSIONS, MAX_KEY_VERSIONS, RefusalCode,
};

use crate::approval::key::may_use;
use crate::denial::Denial;
use crate::keys;
use crate::keys::changes::rewrite;
use crate::keys::countdown::DeletionCountdown;
use crate::keys::sharing::for_sharee;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::key_index::{self, key_record};
use crate::store::read::PlainRecord;
use crate::store::records::{Content, KeyLifecycle, PublicKeyPart, ScheduledDeletion, VersionList};
use crate::store::transaction::Transaction;

/// Attributes withheld from a key that is not enabled, so that it can't be used, wrapped or
/// rotated.
const ONLY_WHILE_ENABLED: Attributes =
    Attributes::USAGES.with(Attributes::of(&[Attribute::Extractable, Attribute::Modifiable]));

/// One version of a key.
pub(crate) struct Version {
    /// The key with all attributes, including withheld ones. Only [`Version::write`] may store it.
    pub(crate) key: PlainRecord<PublicKeyPart>,
    pub(crate) lifecycle: KeyLifecycle,
    /// The revision of the lifecycle record, if there is one.
    lifecycle_revision: Option<Revision>,
}

impl Version {
    /// Loads the lifecycle record of `key`, and restores the withheld attributes.
    pub(crate) fn from_key(
        txn: &mut Transaction<'_>,
        mut key: PlainRecord<PublicKeyPart>,
    ) -> Result<Self, Denial> {
        let found = load_unchanged::<KeyLifecycle>(txn, key.content.info.id)?;
        let lifecycle = found.as_ref().map(|found| found.content).unwrap_or_default();
        key.content.info.attributes = key.content.info.attributes.with(lifecycle.withheld);
        Ok(Self { key, lifecycle, lifecycle_revision: found.map(|found| found.version) })
    }

    /// Reads a version, whoever owns it, if it exists.
    pub(crate) fn load(txn: &mut Transaction<'_>, id: KeyId) -> Result<Option<Self>, Denial> {
        key_index::load(txn, id)?.map(|key| Self::from_key(txn, key)).transpose()
    }

    pub(crate) fn info(&self) -> &KeyInfo {
        &self.key.content.info
    }

    /// The store revision at which the lifecycle record was last written; 0 if it never was.
    pub(crate) fn revision(&self) -> u64 {
        self.lifecycle_revision.map_or(0, |revision| revision.0)
    }

    /// In the transaction, writes the key and its lifecycle record. Returns the key with all its
    /// attributes.
    pub(crate) fn write(mut self, txn: &mut Transaction<'_>) -> Result<KeyInfo, Denial> {
        let full_info = self.info().clone();
        put_lifecycle(txn, self.lifecycle_revision, &mut self.key.content.info, self.lifecycle)?;
        rewrite(txn, &self.key)?;
        Ok(full_info)
    }
}

/// The existing versions of one key.
pub(crate) struct Lineage {
    /// Ordered from oldest to newest. If there are more than [`MAX_KEY_VERSIONS`], the oldest may
    /// be missing.
    pub(crate) versions: Vec<KeyVersion>,
    /// The id and the revision of their list, if they have one.
    pub(crate) list: Option<(KeyId, Revision)>,
}

impl Lineage {
    /// Finds all versions, starting from any one. Versions created by an earlier release are in no
    /// list, and are found as predecessors of newer ones.
    pub(crate) fn load(txn: &mut Transaction<'_>, version: &Version) -> Result<Self, Denial> {
        let mut lineage = Self { versions: Vec::new(), list: None };
        let mut unlisted = Vec::new();
        let mut info = version.info().clone();
        let mut lifecycle = version.lifecycle;
        while unlisted.len() <= MAX_KEY_VERSIONS {
            if let Some(id) = lifecycle.list
                && let Some(list) = load_unchanged::<VersionList>(txn, id)?
            {
                lineage.list = Some((id, list.version));
                lineage.versions = existing(txn, list.content.versions, lifecycle)?;
                break;
            }
            unlisted.push(KeyVersion::from(&info));
            let Some(older) = info.predecessor else { break };
            let Some(older) = Version::load(txn, older)? else { break };
            (info, lifecycle) = (older.key.content.info, older.lifecycle);
        }
        lineage.versions.extend(unlisted.into_iter().rev());
        Ok(lineage)
    }

    /// Reads all versions but the newest.
    pub(crate) fn older(&self, txn: &mut Transaction<'_>) -> Result<Vec<Version>, Denial> {
        let older = self.versions.split_last().map_or(&[][..], |(_, older)| older);
        older.iter().filter_map(|version| Version::load(txn, version.id).transpose()).collect()
    }

    pub(crate) fn ends_with(&self, key: KeyId) -> bool {
        self.versions.last().is_some_and(|newest| newest.id == key)
    }

    /// Checks that all versions fit into one commit of a shared store, which accepts 8 MiB and
    /// holds each record twice.
    pub(crate) fn check_length(&self, algorithm: KeyAlgorithm) -> Result<(), Denial> {
        use KeyAlgorithm::{MlDsa44, MlDsa65, MlDsa87, Rsa3072, Rsa4096};
        let is_large = matches!(algorithm, Rsa3072 | Rsa4096 | MlDsa44 | MlDsa65 | MlDsa87)
            || algorithm.is_ml_kem();
        let max = if is_large { MANY_KEY_VERSIONS } else { MAX_KEY_VERSIONS };
        if self.versions.len() <= max {
            return Ok(());
        }
        let detail =
            format!("a key of type {algorithm} has at most {max} versions; create another key");
        Err(Denial::new(RefusalCode::LimitReached, detail))
    }
}

/// Returns the state of a key, and the versions that the user may use.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    request: &ListKeyVersions,
) -> Result<KeyVersions, Denial> {
    let user = permission.actor()?;
    engine.transact(|txn| {
        let selected = keys::find(txn, permission, &request.key)?;
        let selected = Version::from_key(txn, selected)?;
        let lineage = Lineage::load(txn, &selected)?;
        lineage.check_length(selected.info().algorithm)?;
        let is_owner = selected.info().owner == user;
        let mut versions = Vec::with_capacity(lineage.versions.len());
        for version in lineage.versions {
            if is_owner
                || key_index::load(txn, version.id)?.is_some_and(|key| may_use(&key.content, user))
            {
                versions.push(version);
            }
        }
        let newest = match versions.last() {
            Some(newest) if newest.id == selected.info().id => Some(selected),
            Some(newest) => Version::load(txn, newest.id)?,
            None => None,
        };
        let newest = newest.ok_or_else(|| Denial::no_key("deleted while it was looked up"))?;
        let revision = newest.revision();
        let info = newest.key.content.info;
        let current = if is_owner { info } else { for_sharee(info) };
        Ok(KeyVersions { current, state: newest.lifecycle.state, revision, versions })
    })
}

/// Returns the older versions of `key`, if it is the newest one that exists.
pub(crate) fn older_than(txn: &mut Transaction<'_>, key: KeyId) -> Result<Vec<Version>, Denial> {
    let Some(version) = Version::load(txn, key)? else { return Ok(Vec::new()) };
    let lineage = Lineage::load(txn, &version)?;
    if lineage.ends_with(key) { lineage.older(txn) } else { Ok(Vec::new()) }
}

/// Returns all versions of `key` except itself.
pub(crate) fn other_versions(
    txn: &mut Transaction<'_>,
    key: KeyId,
) -> Result<Vec<Version>, Denial> {
    let Some(version) = Version::load(txn, key)? else { return Ok(Vec::new()) };
    let others = Lineage::load(txn, &version)?.versions.into_iter().filter(|other| other.id != key);
    others.filter_map(|other| Version::load(txn, other.id).transpose()).collect()
}

/// Returns the lifecycle record of a key, or the default if it has none.
pub(crate) fn load_lifecycle(
    txn: &mut Transaction<'_>,
    key: KeyId,
) -> Result<KeyLifecycle, Denial> {
    Ok(load_unchanged::<KeyLifecycle>(txn, key)?.map(|found| found.content).unwrap_or_default())
}

/// In the transaction, writes a lifecycle record, and removes the withheld attributes from `info`.
/// The caller has to write `info`.
pub(crate) fn put_lifecycle(
    txn: &mut Transaction<'_>,
    expect: Option<Revision>,
    info: &mut KeyInfo,
    mut lifecycle: KeyLifecycle,
) -> Result<(), Denial> {
    // An old version is not modifiable either, or else it could be made destroyable again.
    let mut withheld = Attributes::NONE
        .set(Attribute::Destroyable, lifecycle.kept)
        .set(Attribute::Modifiable, lifecycle.kept && info.retired_until.is_some());
    if lifecycle.state != KeyState::Enabled {
        withheld = withheld.with(ONLY_WHILE_ENABLED);
    }
    lifecycle.withheld = info.attributes.and(withheld);
    info.attributes = info.attributes.without(withheld);
    if expect.is_none() && lifecycle == KeyLifecycle::default() {
        return Ok(());
    }
    txn.put(key_record(info.id), expect, &lifecycle, Vec::new(), None)
}

/// In the transaction, deletes the lifecycle and version records of a deleted key.
pub(crate) fn unregister(txn: &mut Transaction<'_>, key: KeyId) -> Result<(), Denial> {
    let Some(lifecycle) = txn.load::<KeyLifecycle>(key_record(key))? else { return Ok(()) };
    txn.delete::<KeyLifecycle>(lifecycle.id, lifecycle.version);
    if let Some(deletion) = txn.load::<ScheduledDeletion>(lifecycle.id)? {
        txn.delete::<ScheduledDeletion>(deletion.id, deletion.version);
        DeletionCountdown::cancel(txn, deletion.id)?;
    }
    let Some(list) = lifecycle.content.list else { return Ok(()) };
    let Some(list) = txn.load::<VersionList>(key_record(list))? else { return Ok(()) };
    // The remaining versions need the list to find each other across deleted ones.
    for other in list.content.versions.iter().rev().filter(|other| other.id != key) {
        let other = key_record(other.id);
        if txn.load_sealed(PublicKeyPart::KIND, other)?.is_some()
            && !txn.deletes::<PublicKeyPart>(other)
        {
            return Ok(());
        }
    }
    if !txn.deletes::<VersionList>(list.id) {
        txn.delete::<VersionList>(list.id, list.version);
    }
    Ok(())
}

/// In the transaction, removes a kept version from its list if it may be deleted to make room for a
/// rotation: it is the oldest of many, and can never be used again. Returns whether it did.
pub(crate) fn unlist_if_obsolete(
    txn: &mut Transaction<'_>,
    version: &Version,
) -> Result<bool, Denial> {
    if !version.lifecycle.kept
        || version.lifecycle.state != KeyState::Enabled
        || version.info().attributes.has_any(Attributes::USAGES)
    {
        return Ok(false);
    }
    let Lineage { mut versions, list } = Lineage::load(txn, version)?;
    let Some((id, revision)) = list else { return Ok(false) };
    if versions.len() < MANY_KEY_VERSIONS || versions[0].id != version.info().id {
        return Ok(false);
    }
    versions.remove(0);
    txn.put(key_record(id), Some(revision), &VersionList { versions }, Vec::new(), None)?;
    Ok(true)
}

/// Returns the versions in a list that have not been deleted.
fn existing(
    txn: &mut Transaction<'_>,
    listed: Vec<KeyVersion>,
    lifecycle: KeyLifecycle,
) -> Result<Vec<KeyVersion>, Denial> {
    // Listed versions that are kept are only deleted together, so if one exists, all older ones do.
    let are_all_kept =
        lifecycle.kept && !matches!(lifecycle.state, KeyState::PendingDeletion { .. });
    let mut remaining = Vec::with_capacity(listed.len());
    for version in listed.into_iter().rev() {
        if (are_all_kept && !remaining.is_empty())
            || txn.load_sealed(PublicKeyPart::KIND, key_record(version.id))?.is_some()
        {
            remaining.push(version);
        }
    }
    remaining.reverse();
    Ok(remaining)
}

/// Loads a record that must be consistent with those already read. If another replica has written
/// it since the transaction began, the transaction is retried.
fn load_unchanged<T: Content>(
    txn: &mut Transaction<'_>,
    id: KeyId,
) -> Result<Option<PlainRecord<T>>, Denial> {
    match txn.load::<T>(key_record(id))? {
        Some(found) if found.version > txn.revision() => {
            Err(Denial::internal("a record of a key is newer than the store"))
        }
        found => Ok(found),
    }
}
