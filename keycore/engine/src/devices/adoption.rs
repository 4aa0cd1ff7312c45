//! Adopts keys that already exist in a device.

use aws_lc_rs::rand;
use keycore_link::device::{
    Answer, Failure, KeyReference, MAX_REFERENCE, Request, is_temporary_label,
};
use keycore_wire::{
    AdoptDeviceKey, Attribute, Attributes, DEVICE_USAGES, IdempotencyKey, KeyId, KeyInfo,
    KeyOptions, KeyTemplate, RefusalCode,
};

use crate::crypto::device_key::{DeviceKey, unexpected_answer};
use crate::crypto::material::Material;
use crate::crypto::private_key::sha256;
use crate::crypto::public_key::PublicKey;
use crate::denial::Denial;
use crate::devices::bindings::find_crypto_user;
use crate::keys::{self, NewKey, device_tie, in_device};
use crate::options::Now;
use crate::policy::Permission;
use crate::policy::attributes::{self, Origin, invalid};
use crate::state::Engine;
use crate::store::device_records::{self, DeviceObject, ObjectState};
use crate::store::transaction::Transaction;
use crate::store::{key_index, user_index};

/// Stores a reference to a key in a device, once a test signature has proved it.
pub(crate) fn adopt(
    engine: &Engine,
    permission: &Permission,
    request: &AdoptDeviceKey,
    now: Now,
) -> Result<KeyInfo, Denial> {
    let admin = permission.actor()?;
    let usages = Attributes::of(&[request.usage]);
    if !DEVICE_USAGES.has_all(usages) {
        return Err(invalid(format!("an adopted key has one of {DEVICE_USAGES}")));
    }
    let owner = engine.transact(|txn| find_crypto_user(txn, &request.owner))?;
    let machine = engine.check_device(&request.device)?;
    device_tie::check(engine, &request.device)?;
    let (reference, spki, extractable) = describe(engine, request)?;
    let key = DeviceKey::new(request.device.clone(), reference.clone(), spki)?;
    key.prove(&*engine.devices, usages)?;
    let object = DeviceObject {
        device: request.device.clone(),
        reference,
        owner,
        algorithm: key.algorithm(),
        usages,
        has_quorum: false,
        is_generated: false,
        extractable,
        machine,
        fingerprint: Some(sha256(key.public()?.bits)),
        state: ObjectState::Stored,
        created_at: now.wall,
    };

    let with_verify = usages.set(Attribute::Verify, request.usage == Attribute::Sign);
    let template = KeyTemplate::new(request.label.clone(), with_verify);
    let purposes = engine.options.rsa_purposes();
    let attributes =
        attributes::for_new_key(Origin::Imported, key.algorithm(), &template, purposes)?
            .set(Attribute::NeverExtractable, extractable == Some(false));
    let mut created_by = IdempotencyKey([0; 16]);
    rand::fill(&mut created_by.0)?;
    let options = &KeyOptions::default();
    let new = NewKey {
        permission,
        created_by,
        attributes,
        template: &template,
        options,
        approval: None,
        unwrapped_by: None,
    };
    let (mut public, secret) = keys::build_records(&new, &Material::Device(Box::new(key)), now)?;
    public.info.owner = owner;
    engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        if find_crypto_user(txn, &request.owner)? != owner {
            return Err(Denial::no_user());
        }
        check_not_being_generated(txn, &object.reference)?;
        check_label_is_not_pruned(txn, engine, &object)?;
        let is_generated = replace_earlier_record(txn, &object)?;
        keys::check_label(txn, &public, &request.label)?;
        keys::check_pair_is_new(txn, &public)?;
        keys::check_limits(txn, engine, owner)?;
        in_device::check_limit(txn, engine)?;
        let object = DeviceObject { is_generated, ..object.clone() };
        device_records::put(txn, public.info.id, None, &object)?;
        keys::put(txn, None, &public, &secret)
    })?;
    Ok(public.info)
}

/// Asks the device for the key's reference, its public key, and whether it is extractable.
fn describe(
    engine: &Engine,
    request: &AdoptDeviceKey,
) -> Result<(KeyReference, Vec<u8>, Option<bool>), Denial> {
    let device = &request.device;
    let refused = |code, reason: &str| Denial::new(code, format!("device {device}: {reason}"));
    let answer = engine.devices.call(device, Request::Describe { uri: request.uri.to_string() });
    let (key, revealed, extractable) = match answer {
        Ok(Answer::Key { key, spki, extractable }) => (key, spki, extractable),
        Ok(_) => return Err(unexpected_answer(device)),
        Err(Failure::NotFound(reason)) => return Err(refused(RefusalCode::NotFound, &reason)),
        Err(Failure::Refused(reason)) => return Err(refused(RefusalCode::InvalidKey, &reason)),
        Err(failure) => return Err(Denial::device(device, failure)),
    };
    if key.id.len().max(key.label.len()) > MAX_REFERENCE {
        let reason = format!("the key's id or label has more than {MAX_REFERENCE} bytes");
        return Err(refused(RefusalCode::InvalidKey, &reason));
    }
    // Pruning selects these keys by their label alone.
    if is_temporary_label(&key.label) {
        let reason = "the key is left from hsm device check, and hsm device prune destroys it";
        return Err(refused(RefusalCode::InvalidKey, reason));
    }
    let given = &request.spki;
    let spki = match revealed {
        Some(spki) if given.is_empty() => spki,
        Some(spki) if PublicKey::from_spki(&spki)?.bits == PublicKey::from_spki(given)?.bits => {
            given.clone()
        }
        Some(_) => {
            return Err(refused(RefusalCode::InvalidKey, "the certificate is for another key"));
        }
        None if given.is_empty() => {
            let reason = "it does not reveal the public key; pass the key's certificate (--cert)";
            return Err(refused(RefusalCode::InvalidKey, reason));
        }
        None => given.clone(),
    };
    Ok((key, spki, extractable))
}

/// Refuses a key that the cluster is generating or destroying. Such a key may have no fingerprint
/// yet, but its id in the device is that of its record.
fn check_not_being_generated(
    txn: &mut Transaction<'_>,
    reference: &KeyReference,
) -> Result<(), Denial> {
    let Ok(id) = reference.id.as_slice().try_into() else { return Ok(()) };
    match device_records::load(txn, KeyId(id))? {
        Some(found) if found.content.state != ObjectState::Stored => Err(in_transition()),
        _ => Ok(()),
    }
}

/// Refuses a key that has the label of another generated key, because pruning would destroy both.
fn check_label_is_not_pruned(
    txn: &mut Transaction<'_>,
    engine: &Engine,
    new: &DeviceObject,
) -> Result<(), Denial> {
    let label = &new.reference.label;
    let records = device_records::in_device(txn, &new.device, engine.options.machine())?;
    let is_shared = records.iter().map(|record| &record.content).any(|old| {
        old.is_generated && old.reference.label == *label && old.fingerprint != new.fingerprint
    });
    if !is_shared {
        return Ok(());
    }
    let detail =
        format!("the key is left from generating {label}, and hsm device prune would destroy it");
    Err(Denial::new(RefusalCode::AlreadyExists, detail))
}

/// Deletes the record of the same key, if that key was deleted and had the same usage and no
/// quorum. Returns whether the cluster once generated the key, and can still destroy it.
fn replace_earlier_record(txn: &mut Transaction<'_>, new: &DeviceObject) -> Result<bool, Denial> {
    let Some(fingerprint) = new.fingerprint else { return Ok(false) };
    let Some(earlier) = device_records::find_by_fingerprint(txn, fingerprint)? else {
        return Ok(false);
    };
    let id = KeyId(earlier.id.0);
    let exists = |detail| Err(Denial::new(RefusalCode::AlreadyExists, detail));
    if let Some(key) = key_index::load(txn, id)? {
        let label = key.content.info.label;
        return exists(format!("the cluster already has this key: {label} (id:{id})"));
    }
    if earlier.content.state != ObjectState::Stored {
        return Err(in_transition());
    }
    // Otherwise a key that may sign only handshakes could be deleted, and return as one that signs
    // anything.
    let usages = earlier.content.usages;
    if usages != new.usages {
        return exists(format!(
            "the cluster has had this key as a {usages} key, and its usage is fixed"
        ));
    }
    if earlier.content.has_quorum {
        return exists("the cluster has had this key with a quorum, which it would lose".into());
    }
    device_records::delete(txn, &earlier)?;
    let old = earlier.content;
    Ok(old.is_generated && old.device == new.device && old.reference.id == new.reference.id)
}

fn in_transition() -> Denial {
    Denial::new(RefusalCode::AlreadyExists, "the cluster is generating or destroying this key")
}
