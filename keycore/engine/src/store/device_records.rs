//! The records of keys in devices, and of the users who are bound to devices.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use keycore_link::device::KeyReference;
use keycore_store::{IndexTag, Kind, RecordId, Revision};
use keycore_wire::{
    Attributes, DeviceName, IdempotencyKey, KeyAlgorithm, KeyId, MAX_DEVICE_PAGE, UnixMillis,
    UserId,
};
use serde::{Deserialize, Serialize};

use crate::denial::Denial;
use crate::store::key_index::key_record;
use crate::store::read::PlainRecord;
use crate::store::records::{Content, Restored, SINGLETON_ID};
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::snapshot::user_record;
use crate::store::transaction::Transaction;

/// The place of a key in a device; the record's id is the key's.
///
/// It is written before the device generates the key, and kept until the key is destroyed there. So
/// no generated key is forgotten, and no deleted key is adopted again with another usage.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DeviceObject {
    pub(crate) device: DeviceName,
    pub(crate) reference: KeyReference,
    pub(crate) owner: UserId,
    pub(crate) algorithm: KeyAlgorithm,
    pub(crate) usages: Attributes,
    /// Whether using or managing the key needs approvals.
    pub(crate) has_quorum: bool,
    /// Whether the cluster generated the key, rather than adopted it.
    pub(crate) is_generated: bool,
    /// Whether a copy may exist outside the device, if the device says.
    pub(crate) extractable: Option<bool>,
    /// The only machine that has the key, if the device is known to be bound to one.
    pub(crate) machine: Option<u16>,
    /// The SHA-256 of the public key's bit string, once it is known. Unlike the hash of the whole
    /// SubjectPublicKeyInfo, it does not depend on how the algorithm is encoded.
    pub(crate) fingerprint: Option<[u8; 32]>,
    pub(crate) state: ObjectState,
    /// When the key was adopted, or when the last attempt to generate it began.
    pub(crate) created_at: UnixMillis,
}

impl DeviceObject {
    /// Whether the key is in `device`, as `machine` sees that.
    pub(crate) fn is_in(&self, device: &DeviceName, machine: u16) -> bool {
        self.device == *device && self.machine.is_none_or(|own| own == machine)
    }
}

impl Content for DeviceObject {
    const KIND: Kind = Kind(60);
}

/// The stage in the life of a [`DeviceObject`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ObjectState {
    /// The device was asked to generate the key for this request.
    Generating(IdempotencyKey),
    /// The key was stored. It may have been deleted since.
    Stored,
    /// The device was asked to destroy the key, so it must not be used again.
    Destroying,
}

/// The device in which a user's keys are generated; the record's id is the user's.
#[derive(Serialize, Deserialize)]
pub(crate) struct DeviceBinding {
    pub(crate) device: DeviceName,
    pub(crate) usages: Attributes,
}

impl Content for DeviceBinding {
    const KIND: Kind = Kind(61);
}

/// The tokens that a device's name is tied to. Machines may see the same keys in tokens with
/// different serial numbers, so each has its own entry.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct DeviceTie {
    pub(crate) identities: BTreeMap<u16, String>,
}

impl Content for DeviceTie {
    const KIND: Kind = Kind(63);
}

impl DeviceTie {
    pub(crate) fn record_id(device: &DeviceName) -> RecordId {
        let hash = digest(&SHA256, device.as_str().as_bytes());
        RecordId(core::array::from_fn(|index| hash.as_ref()[index]))
    }
}

/// Marks a key whose last generation has failed; the record's id is the key's.
#[derive(Serialize, Deserialize)]
struct FailedGeneration {
    /// Identifies the attempt, because an older engine may start another and keep the mark.
    started_at: UnixMillis,
}

impl Content for FailedGeneration {
    const KIND: Kind = Kind(64);
}

/// Marks a key that a restored cluster has generated itself; the record's id is the key's.
#[derive(Serialize, Deserialize, PartialEq)]
struct GeneratedAfterRestore {
    /// Identifies the restore, so that the mark does not apply after another one.
    restore: [u8; 16],
}

impl Content for GeneratedAfterRestore {
    const KIND: Kind = Kind(62);
}

impl GeneratedAfterRestore {
    /// Returns the mark of new keys; `None` if this cluster was never restored.
    fn current(txn: &mut Transaction<'_>) -> Result<Option<Self>, Denial> {
        Ok(txn.load::<Restored>(SINGLETON_ID)?.map(|restored| {
            let hash = digest(&SHA256, &restored.content.sessions);
            Self { restore: core::array::from_fn(|index| hash.as_ref()[index]) }
        }))
    }
}

/// Whether a key may have come with a restored backup, so that another cluster may use it. Times
/// and record versions can't decide that: clocks can be wrong, and resealing changes versions.
pub(crate) fn is_inherited(txn: &mut Transaction<'_>, key: KeyId) -> Result<bool, Denial> {
    let Some(current) = GeneratedAfterRestore::current(txn)? else { return Ok(false) };
    let mark = txn.load::<GeneratedAfterRestore>(key_record(key))?;
    Ok(mark.is_none_or(|mark| mark.content != current))
}

/// In the transaction, writes the record of a key that this cluster is about to generate.
pub(crate) fn create(
    txn: &mut Transaction<'_>,
    key: KeyId,
    object: &DeviceObject,
) -> Result<(), Denial> {
    if let Some(mark) = GeneratedAfterRestore::current(txn)? {
        txn.put(key_record(key), None, &mark, Vec::new(), None)?;
    }
    put(txn, key, None, object)
}

/// In the transaction, deletes the record of a key.
pub(crate) fn delete(
    txn: &mut Transaction<'_>,
    object: &PlainRecord<DeviceObject>,
) -> Result<(), Denial> {
    if let Some(mark) = txn.load::<GeneratedAfterRestore>(object.id)? {
        txn.delete::<GeneratedAfterRestore>(mark.id, mark.version);
    }
    txn.delete::<DeviceObject>(object.id, object.version);
    set_failure(txn, KeyId(object.id.0), None)
}

/// In the transaction, records that the generation which began at `started_at` has failed. `None`
/// removes that mark.
pub(crate) fn set_failure(
    txn: &mut Transaction<'_>,
    key: KeyId,
    started_at: Option<UnixMillis>,
) -> Result<(), Denial> {
    let id = key_record(key);
    let version = txn.load::<FailedGeneration>(id)?.map(|mark| mark.version);
    if let Some(started_at) = started_at {
        return txn.put(id, version, &FailedGeneration { started_at }, Vec::new(), None);
    }
    if let Some(version) = version {
        txn.delete::<FailedGeneration>(id, version);
    }
    Ok(())
}

/// Whether the last attempt to generate a key is known to have failed.
pub(crate) fn has_failed(
    txn: &mut Transaction<'_>,
    key: KeyId,
    object: &DeviceObject,
) -> Result<bool, Denial> {
    let mark = txn.load::<FailedGeneration>(key_record(key))?;
    Ok(mark.is_some_and(|mark| mark.content.started_at == object.created_at))
}

/// Returns the records of a device's keys, except those that only another machine has.
pub(crate) fn in_device(
    txn: &mut Transaction<'_>,
    device: &DeviceName,
    machine: u16,
) -> Result<Vec<PlainRecord<DeviceObject>>, Denial> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = txn.scan::<DeviceObject>(None, after, MAX_DEVICE_PAGE)?;
        let Some(last) = page.last() else { return Ok(found) };
        after = Some(last.id);
        found.extend(page.into_iter().filter(|object| object.content.is_in(device, machine)));
    }
}

/// Returns the record of a key, if the key is or was in a device.
pub(crate) fn load(
    txn: &mut Transaction<'_>,
    key: KeyId,
) -> Result<Option<PlainRecord<DeviceObject>>, Denial> {
    txn.load::<DeviceObject>(key_record(key))
}

/// In the transaction, writes the record of a key with its tags.
pub(crate) fn put(
    txn: &mut Transaction<'_>,
    key: KeyId,
    expect: Option<Revision>,
    object: &DeviceObject,
) -> Result<(), Denial> {
    let keys = txn.keys();
    let mut index = Vec::from_iter(object.fingerprint.map(|hash| fingerprint_tag(keys, hash)));
    if let ObjectState::Generating(request) = object.state {
        index.push(request_tag(keys, object.owner, request));
    }
    let group = keys.group_tag(TagKind::DeviceObjectOwner, &object.owner.0);
    txn.put(key_record(key), expect, object, index, Some(group))
}

/// Finds the key whose generation an earlier attempt of a request began.
pub(crate) fn find_generating(
    txn: &mut Transaction<'_>,
    owner: UserId,
    request: IdempotencyKey,
) -> Result<Option<PlainRecord<DeviceObject>>, Denial> {
    let tag = request_tag(txn.keys(), owner, request);
    txn.find(&tag, |object: &DeviceObject| {
        object.owner == owner && object.state == ObjectState::Generating(request)
    })
}

/// Finds a key by its public key, whoever owns it and whichever device has it.
pub(crate) fn find_by_fingerprint(
    txn: &mut Transaction<'_>,
    fingerprint: [u8; 32],
) -> Result<Option<PlainRecord<DeviceObject>>, Denial> {
    let tag = fingerprint_tag(txn.keys(), fingerprint);
    txn.find(&tag, |object: &DeviceObject| object.fingerprint == Some(fingerprint))
}

/// In the transaction, removes a user's binding, if there is one.
pub(crate) fn delete_binding(txn: &mut Transaction<'_>, user: UserId) -> Result<(), Denial> {
    if let Some(binding) = txn.load::<DeviceBinding>(user_record(user))? {
        txn.delete::<DeviceBinding>(binding.id, binding.version);
    }
    Ok(())
}

fn request_tag(keys: &SealingKeys, owner: UserId, request: IdempotencyKey) -> IndexTag {
    keys.index_tag(TagKind::DeviceObjectRequest, &owner.0, &request.0)
}

fn fingerprint_tag(keys: &SealingKeys, fingerprint: [u8; 32]) -> IndexTag {
    keys.index_tag(TagKind::DeviceObjectFingerprint, &[0; 16], &fingerprint)
}
