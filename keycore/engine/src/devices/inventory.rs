//! Lists and tests the keys in devices, and the tokens that hold them.

use keycore_link::device::{Answer, Request};
use keycore_wire::{
    CheckDeviceKey, DeviceInspection, DeviceKeyInfo, DeviceKeyPage, InspectDevice, KeyId,
    KeySelector, ListDeviceKeys, MAX_DEVICE_PAGE, MoveDevice, RefusalCode,
};

use crate::crypto::device_key::unexpected_answer;
use crate::denial::Denial;
use crate::devices::pruning::is_prunable;
use crate::keys::device_tie::{self, TieState};
use crate::keys::{self, in_device};
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::device_records::{self, DeviceObject};
use crate::store::key_index::{self, key_record};
use crate::store::read::PlainRecord;
use crate::store::seal::TagKind;
use crate::store::transaction::Transaction;
use crate::store::user_index;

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
        is_prunable: label.is_none() && is_prunable(txn, engine, id, &object, false, now)?,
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

/// Reports which token a device's link uses, and the keys that checks have left there.
pub(crate) fn inspect(
    engine: &Engine,
    permission: &Permission,
    request: &InspectDevice,
) -> Result<DeviceInspection, Denial> {
    permission.require_admin()?;
    let device = &request.device;
    let mut inspection = DeviceInspection::default();
    let Some(identity) = device_tie::identify(engine, device)? else { return Ok(inspection) };
    if let TieState::Other { expected } = device_tie::state(engine, device, &identity)? {
        inspection.is_other_token = true;
        inspection.expected = expected;
    }
    inspection.identity = Some(identity);
    match engine.devices.call(device, Request::ListTemporaryKeys) {
        Ok(Answer::Labels(labels)) => {
            let labels = labels.iter().filter_map(|label| label.parse().ok());
            inspection.temporary_keys = labels.take(MAX_DEVICE_PAGE).collect();
        }
        Ok(_) => return Err(unexpected_answer(device)),
        Err(failure) => inspection.problem = Some(failure.to_string()),
    }
    Ok(inspection)
}

/// Ties a device's name to the token that its link now uses.
pub(crate) fn move_device(
    engine: &Engine,
    permission: &Permission,
    request: &MoveDevice,
) -> Result<(), Denial> {
    let admin = permission.actor()?;
    let device = &request.device;
    if device_tie::identify(engine, device)?.as_ref() != Some(&request.identity) {
        return Err(Denial::device(device, "its link does not use the token in the request"));
    }
    if !request.allows_missing {
        let machine = engine.options.machine();
        for object in engine.transact(|txn| device_records::in_device(txn, device, machine))? {
            let id = KeyId(object.id.0);
            if let Some(key) = engine.transact(|txn| key_index::load(txn, id))?
                && !device_tie::has_key(engine, &object.content)?
            {
                let label = key.content.info.label;
                let detail = format!("the new token lacks the key {label} (id:{id})");
                return Err(Denial::new(RefusalCode::NotFound, detail));
            }
        }
    }
    engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        device_tie::tie(txn, engine, device, &request.identity, false)
    })
}
