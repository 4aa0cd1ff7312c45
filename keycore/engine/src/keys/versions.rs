//! The versions of a key. Each is a key of its own in the store, with a [`KeyStanding`] beside it.
//!
//! What a version must not do for now is taken out of the attributes in its own record. So using an
//! enabled key needs no further check, and engines that know neither states nor kept versions
//! refuse the same things.

use keycore_store::Revision;
use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, KeyId, KeyInfo, KeyState, KeyVersion, KeyVersions,
    ListKeyVersions, MAX_KEY_VERSIONS, RefusalCode,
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
use crate::store::ledger::Transaction;
use crate::store::read::Opened;
use crate::store::records::{Content, KeyStanding, PublicKeyPart, ScheduledDeletion, VersionList};

/// What is withheld from a key that is not enabled: it is neither used, wrapped nor rotated.
const ONLY_WHILE_ENABLED: Attributes =
    Attributes::USAGES.with(Attributes::of(&[Attribute::Extractable, Attribute::Modifiable]));

/// One version of a key.
pub(crate) struct Version {
    /// Has all its attributes, the withheld ones, too. So only [`Version::write`] may store it.
    pub(crate) key: Opened<PublicKeyPart>,
    pub(crate) standing: KeyStanding,
    /// The revision of the standing's record, if there is one.
    stored: Option<Revision>,
}

impl Version {
    /// Reads the standing of a key.
    pub(crate) fn of(
        records: &mut Transaction<'_>,
        mut key: Opened<PublicKeyPart>,
    ) -> Result<Self, Denial> {
        let found = load_unchanged::<KeyStanding>(records, key.content.info.id)?;
        let standing = found.as_ref().map(|found| found.content).unwrap_or_default();
        key.content.info.attributes = key.content.info.attributes.with(standing.withheld);
        Ok(Self { key, standing, stored: found.map(|found| found.version) })
    }

    /// Reads a version, whoever owns it, if it exists.
    pub(crate) fn load(records: &mut Transaction<'_>, id: KeyId) -> Result<Option<Self>, Denial> {
        key_index::load(records, id)?.map(|key| Self::of(records, key)).transpose()
    }

    pub(crate) fn info(&self) -> &KeyInfo {
        &self.key.content.info
    }

    /// The revision of the store at which the standing was last written; 0 if it never was.
    pub(crate) fn revision(&self) -> u64 {
        self.stored.map_or(0, |revision| revision.0)
    }

    /// Adds changes: writes the key and its standing. Returns the key with all its attributes.
    pub(crate) fn write(mut self, records: &mut Transaction<'_>) -> Result<KeyInfo, Denial> {
        let whole = self.info().clone();
        put_standing(records, self.stored, &mut self.key.content.info, self.standing)?;
        rewrite(records, &self.key)?;
        Ok(whole)
    }
}

/// The versions that exist of one key.
pub(crate) struct Lineage {
    /// The oldest first. If they are more than [`MAX_KEY_VERSIONS`], the oldest may be missing.
    pub(crate) versions: Vec<KeyVersion>,
    /// The id and the revision of their list, if they have one.
    pub(crate) list: Option<(KeyId, Revision)>,
}

impl Lineage {
    /// Finds all versions by one of them. Those that an earlier release made are in no list: they
    /// are found as the predecessors of newer ones.
    pub(crate) fn of(records: &mut Transaction<'_>, one: &Version) -> Result<Self, Denial> {
        let mut lineage = Self { versions: Vec::new(), list: None };
        let mut unlisted = Vec::new();
        let (mut info, mut standing) = (one.info().clone(), one.standing);
        while unlisted.len() <= MAX_KEY_VERSIONS {
            if let Some(id) = standing.list
                && let Some(list) = load_unchanged::<VersionList>(records, id)?
            {
                lineage.list = Some((id, list.version));
                lineage.versions = existing(records, list.content.versions, standing)?;
                break;
            }
            unlisted.push(KeyVersion::from(&info));
            let Some(older) = info.predecessor else { break };
            let Some(older) = Version::load(records, older)? else { break };
            (info, standing) = (older.key.content.info, older.standing);
        }
        lineage.versions.extend(unlisted.into_iter().rev());
        Ok(lineage)
    }

    /// Reads all versions but the newest.
    pub(crate) fn older(&self, records: &mut Transaction<'_>) -> Result<Vec<Version>, Denial> {
        let older = self.versions.split_last().map_or(&[][..], |(_, older)| older);
        older.iter().filter_map(|one| Version::load(records, one.id).transpose()).collect()
    }

    pub(crate) fn ends_with(&self, key: KeyId) -> bool {
        self.versions.last().is_some_and(|newest| newest.id == key)
    }

    /// Checks that all versions can be written in one commit of a shared store, which takes 8 MiB
    /// and has each record twice.
    pub(crate) fn check_length(&self, algorithm: KeyAlgorithm) -> Result<(), Denial> {
        use KeyAlgorithm::{MlDsa44, MlDsa65, MlDsa87, Rsa3072, Rsa4096};
        let is_large = matches!(algorithm, Rsa3072 | Rsa4096 | MlDsa44 | MlDsa65 | MlDsa87);
        let most = if is_large { MAX_KEY_VERSIONS / 2 } else { MAX_KEY_VERSIONS };
        if self.versions.len() <= most {
            return Ok(());
        }
        let detail =
            format!("a key of type {algorithm} has at most {most} versions; create another key");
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
    engine.transact(|records| {
        let named = keys::find(records, permission, &request.key)?;
        let named = Version::of(records, named)?;
        let lineage = Lineage::of(records, &named)?;
        lineage.check_length(named.info().algorithm)?;
        let is_owner = named.info().owner == user;
        let mut versions = Vec::with_capacity(lineage.versions.len());
        for one in lineage.versions {
            if is_owner
                || key_index::load(records, one.id)?.is_some_and(|key| may_use(&key.content, user))
            {
                versions.push(one);
            }
        }
        let newest = match versions.last() {
            Some(newest) if newest.id == named.info().id => Some(named),
            Some(newest) => Version::load(records, newest.id)?,
            None => None,
        };
        let newest = newest.ok_or_else(|| Denial::no_key("deleted while it was looked up"))?;
        let (revision, info) = (newest.revision(), newest.key.content.info);
        let current = if is_owner { info } else { for_sharee(info) };
        Ok(KeyVersions { current, state: newest.standing.state, revision, versions })
    })
}

/// Returns the older versions of `key`, if it is the newest one that exists.
pub(crate) fn older_than(
    records: &mut Transaction<'_>,
    key: KeyId,
) -> Result<Vec<Version>, Denial> {
    let Some(version) = Version::load(records, key)? else { return Ok(Vec::new()) };
    let lineage = Lineage::of(records, &version)?;
    if lineage.ends_with(key) { lineage.older(records) } else { Ok(Vec::new()) }
}

/// Returns the standing of a key.
pub(crate) fn standing_of(
    records: &mut Transaction<'_>,
    key: KeyId,
) -> Result<KeyStanding, Denial> {
    Ok(load_unchanged::<KeyStanding>(records, key)?.map(|found| found.content).unwrap_or_default())
}

/// Adds a change: writes a standing, and takes what it withholds out of `info`, which the caller
/// has to write.
pub(crate) fn put_standing(
    records: &mut Transaction<'_>,
    expect: Option<Revision>,
    info: &mut KeyInfo,
    mut standing: KeyStanding,
) -> Result<(), Denial> {
    // An old version is not modifiable either, or else it could be made destroyable again.
    let mut withheld = Attributes::NONE
        .set(Attribute::Destroyable, standing.kept)
        .set(Attribute::Modifiable, standing.kept && info.retired_until.is_some());
    if standing.state != KeyState::Enabled {
        withheld = withheld.with(ONLY_WHILE_ENABLED);
    }
    standing.withheld = info.attributes.and(withheld);
    info.attributes = info.attributes.without(withheld);
    if expect.is_none() && standing == KeyStanding::default() {
        return Ok(());
    }
    records.put(key_record(info.id), expect, &standing, Vec::new(), None)
}

/// Adds changes: deletes what is known of the state and the versions of a key that is deleted.
pub(crate) fn forget(records: &mut Transaction<'_>, key: KeyId) -> Result<(), Denial> {
    let Some(standing) = records.load::<KeyStanding>(key_record(key))? else { return Ok(()) };
    records.delete::<KeyStanding>(standing.id, standing.version);
    if let Some(deletion) = records.load::<ScheduledDeletion>(standing.id)? {
        records.delete::<ScheduledDeletion>(deletion.id, deletion.version);
        DeletionCountdown::cancel(records, deletion.id)?;
    }
    let Some(list) = standing.content.list else { return Ok(()) };
    let Some(list) = records.load::<VersionList>(key_record(list))? else { return Ok(()) };
    // The remaining versions need the list to find each other across deleted ones.
    for other in list.content.versions.iter().rev().filter(|other| other.id != key) {
        let other = key_record(other.id);
        if records.load_sealed(PublicKeyPart::KIND, other)?.is_some()
            && !records.deletes::<PublicKeyPart>(other)
        {
            return Ok(());
        }
    }
    if !records.deletes::<VersionList>(list.id) {
        records.delete::<VersionList>(list.id, list.version);
    }
    Ok(())
}

/// Returns those of a list's versions that are not deleted.
fn existing(
    records: &mut Transaction<'_>,
    listed: Vec<KeyVersion>,
    standing: KeyStanding,
) -> Result<Vec<KeyVersion>, Denial> {
    // Kept versions are only deleted together, so one that exists answers for all before it.
    let are_together = standing.kept && !matches!(standing.state, KeyState::PendingDeletion { .. });
    let mut found = Vec::with_capacity(listed.len());
    for one in listed.into_iter().rev() {
        if (are_together && !found.is_empty())
            || records.load_sealed(PublicKeyPart::KIND, key_record(one.id))?.is_some()
        {
            found.push(one);
        }
    }
    found.reverse();
    Ok(found)
}

/// Reads a record that has to fit those that were read before. If another replica has written it
/// since the transaction began, the transaction runs again.
fn load_unchanged<T: Content>(
    records: &mut Transaction<'_>,
    id: KeyId,
) -> Result<Option<Opened<T>>, Denial> {
    match records.load::<T>(key_record(id))? {
        Some(found) if found.version > records.revision() => {
            Err(Denial::internal("a record of a key is newer than the store"))
        }
        found => Ok(found),
    }
}
