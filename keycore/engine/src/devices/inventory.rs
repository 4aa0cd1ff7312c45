//! Lists and tests the keys in devices, and destroys those that the cluster no longer has.

use core::time::Duration;

use keycore_link::device::MANAGEMENT_TIMEOUT;
use keycore_wire::{
    CheckDeviceKey, DeviceKeyInfo, DeviceKeyPage, DeviceName, KeyId, KeySelector, ListDeviceKeys,
    MAX_DEVICE_PAGE, PruneDevice, PruneInherited, Pruned, RefusalCode,
};

use crate::denial::Denial;
use crate::keys::{self, in_device};
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::device_records::{self, DeviceObject, ObjectState};
use crate::store::key_index::{self, key_record};
use crate::store::read::PlainRecord;
use crate::store::seal::TagKind;
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// The time after which an unfinished generation counts as abandoned.
const ABANDONED_AFTER: Duration = MANAGEMENT_TIMEOUT.saturating_mul(3);

/// Returns a page of keys in devices, or one such key.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    request: ListDeviceKeys,
    now: Now,
) -> Result<DeviceKeyPage, Denial> {
    let user = permission.actor()?;
    let is_admin = permission.require_admin().is_ok();
    engine.transact(|txn| {
        let (found, next) = match request {
            ListDeviceKeys::Key(id) => {
                if !is_admin {
                    keys::find(txn, permission, &KeySelector::Id(id))?;
                }
                (Vec::from_iter(device_records::load(txn, id)?), None)
            }
            ListDeviceKeys::Page { after } => {
                let own = txn.keys().group_tag(TagKind::DeviceObjectOwner, &user.0);
                let group = (!is_admin).then_some(&own);
                let mut found =
                    txn.scan::<DeviceObject>(group, after.map(key_record), MAX_DEVICE_PAGE)?;
                let last = found.last().filter(|_| found.len() == MAX_DEVICE_PAGE);
                let next = last.map(|last| KeyId(last.id.0));
                // The store's groups are not authenticated.
                found.retain(|object| is_admin || object.content.owner == user);
                (found, next)
            }
        };
        let keys = found.into_iter().map(|object| info(txn, engine, object, now));
        Ok(DeviceKeyPage { keys: keys.collect::<Result<_, _>>()?, next })
    })
}

fn info(
    txn: &mut Transaction<'_>,
    engine: &Engine,
    found: PlainRecord<DeviceObject>,
    now: Now,
) -> Result<DeviceKeyInfo, Denial> {
    let id = KeyId(found.id.0);
    let object = found.content;
    let label = key_index::load(txn, id)?.map(|key| key.content.info.label);
    Ok(DeviceKeyInfo {
        id,
        owner: object.owner,
        is_prunable: label.is_none()
            && may_destroy(engine, &object, now)
            && !device_records::is_inherited(txn, id)?,
        label,
        usages: object.usages,
        device: object.device,
        object_id: object.reference.id,
        object_label: object.reference.label,
        is_generated: object.is_generated,
        extractable: object.extractable,
        created_at: object.created_at,
    })
}

/// Whether this engine may destroy an object whose key the cluster does not have.
fn may_destroy(engine: &Engine, object: &DeviceObject, now: Now) -> bool {
    let is_being_generated = matches!(object.state, ObjectState::Generating(_))
        && !now.has_passed(object.created_at, ABANDONED_AFTER);
    // Another machine's TPM would report success for a key that it never had.
    let is_reachable = object.machine.is_none_or(|machine| machine == engine.options.machine());
    object.is_generated && is_reachable && !is_being_generated
}

/// Proves with a test signature that the device has a key.
pub(crate) fn check(
    engine: &Engine,
    permission: &Permission,
    request: CheckDeviceKey,
) -> Result<(), Denial> {
    permission.require_admin()?;
    let (key, usages) = engine.transact(|txn| {
        let public = key_index::load_existing(txn, request.key)?.content;
        let Some(object) = device_records::load(txn, request.key)? else {
            return Err(Denial::new(RefusalCode::KeyNotSuitable, "the key is not in a device"));
        };
        Ok((in_device::load(txn, &public)?, object.content.usages))
    })?;
    key.prove(&*engine.devices, usages)
}

/// Destroys the keys that this cluster generated in a device and no longer has.
pub(crate) fn prune(
    engine: &Engine,
    permission: &Permission,
    request: &PruneDevice,
    now: Now,
) -> Result<Pruned, Denial> {
    destroy_deleted(engine, permission, &request.device, false, now)
}

/// Like [`prune`], and includes the keys that came with a restored backup.
pub(crate) fn prune_inherited(
    engine: &Engine,
    permission: &Permission,
    request: &PruneInherited,
    now: Now,
) -> Result<Pruned, Denial> {
    destroy_deleted(engine, permission, &request.device, true, now)
}

fn destroy_deleted(
    engine: &Engine,
    permission: &Permission,
    device: &DeviceName,
    includes_inherited: bool,
    now: Now,
) -> Result<Pruned, Denial> {
    let admin = permission.actor()?;
    engine.check_device(device)?;
    // The keys are marked first, so that nobody adopts or stores one that is being destroyed.
    let (marked, more) = engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        let mut marked = Vec::new();
        let mut after = None;
        loop {
            let page = txn.scan::<DeviceObject>(None, after, MAX_DEVICE_PAGE)?;
            let Some(last) = page.last() else { return Ok((marked, false)) };
            after = Some(last.id);
            for PlainRecord { id, version, content: mut object } in page {
                let id = KeyId(id.0);
                if object.device != *device
                    || !may_destroy(engine, &object, now)
                    || key_index::load(txn, id)?.is_some()
                    || !includes_inherited && device_records::is_inherited(txn, id)?
                {
                    continue;
                }
                if marked.len() == MAX_DEVICE_PAGE {
                    return Ok((marked, true));
                }
                object.state = ObjectState::Destroying;
                device_records::put(txn, id, Some(version), &object)?;
                marked.push((id, object));
            }
        }
    })?;
    let mut pruned = Pruned { destroyed: 0, more, problem: None };
    for (id, object) in &marked {
        let Err(denial) = in_device::destroy(engine, *id, object) else {
            pruned.destroyed += 1;
            continue;
        };
        pruned.more = true;
        pruned.problem = Some(format!("key {id}: {}", denial.refusal));
        // One key that can't be destroyed must not protect the others, unless the device is down.
        if engine.check_device(device).is_err() {
            break;
        }
    }
    Ok(pruned)
}
