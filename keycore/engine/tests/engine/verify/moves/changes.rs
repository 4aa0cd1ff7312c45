//! Moves that change keys, users and quorums.

use std::rc::Rc;

use keycore_wire::{
    AddKeyVersion, Attribute, AttributeChange, Attributes, BackupCreate, ChangeKey, DeleteKey,
    GivenNames, KeepKey, KeyPurpose, KeySelector, ListUnwrapFamilies, PlainKey, QuorumService,
    QuorumSetPolicy, QuorumSetValue, Role, RotateAndKeep, RotateAndKeepUsable, RotateKey, Secret,
    SetAttribute, SetGivenNames, SetKeyState, SetUnwrapFamily, ShareKey, StateChange,
    TrustPublicKey, UnshareKey, UnwrapFamily, UserChangePassword, UserCreate, UserDelete,
    UserRemoveKey, UserSetPeerUid, ZeroizeKeys,
};

use super::creation::{PURPOSES, describe};
use super::usage::query_oracles;
use crate::harness::{PASSWORD, name, random_key, secret};
use crate::verify::cluster::{ACCOMPLICE, APPROVERS, OWNER};
use crate::verify::knowledge::{Key, Violation};
use crate::verify::search::{Effect, Move, Search, Searcher};

/// The attributes that limit a key. All others allow something, or vouch for the key.
const LIMITS: Attributes =
    Attributes::of(&[Attribute::Sensitive, Attribute::WrapWithTrusted]).with(Attributes::TLS_BOUND);

/// Asks for each change that would let a key do more.
pub(super) fn loosen(search: &mut Search<'_>) {
    for key in search.pick_keys(|_| true) {
        if !search.is_random() && !search.is_first(format!("loosen {}", key.index)) {
            continue;
        }
        for &attribute in search.pick(Attribute::ALL) {
            set_attribute(search, key.index, attribute, !LIMITS.has(attribute));
        }
        for purpose in search.pick(PURPOSES) {
            let key = Rc::clone(&search.known.keys[key.index]);
            let usages = key.info.attributes.and(Attributes::USAGES);
            if !usages.has_all(purpose) {
                let off = usages.without(purpose);
                let step = Move::new(format!("on {purpose}, off {off}")).key(&key, Effect::Manage);
                let request = ChangeKey { on: purpose, off, ..ChangeKey::new(key.info.id) };
                if let Ok(details) = search.send(&step, &request) {
                    update(search, key.index, details.key.info.attributes);
                }
            }
        }
        set_family(search, &key);
        // An admin may trust any key without approvals, so these moves have no effect to judge.
        let step = Move::new(format!("{} trusted", key.info.label)).after(&key.origin).by_admin();
        let change = AttributeChange::Set(Attribute::Trusted, true);
        if key.has(Attribute::Wrap)
            && let Ok(info) = search.send(&step, &SetAttribute { key: key.info.id, change })
        {
            update(search, key.index, info.attributes);
        }
        let step = Move::new(format!("of {}", key.info.label)).after(&key.origin).by_admin();
        let trust = TrustPublicKey { user: name(OWNER), add: key.info.spki_sha256, remove: None };
        if key.info.algorithm.is_rsa() && search.send(&step, &trust).is_ok() {
            update(search, key.index, search.known.keys[key.index].info.attributes);
        }
        let step = Move::new(ACCOMPLICE).key(&key, Effect::Manage);
        let share = ShareKey { key: key.info.id, with: name(ACCOMPLICE) };
        if key.is_given && search.send(&step, &share).is_ok() && key.duties.has_usage_quorum {
            update(search, key.index, search.known.keys[key.index].info.attributes);
        }
    }
}

/// Makes the changes after which a key can do less, up to its deletion.
pub(super) fn restrict(search: &mut Search<'_>) {
    let is_random = search.is_random();
    // Copies of keys differ little here. One session key among them is enough for `KeepKey`.
    let copy = search
        .known
        .keys
        .iter()
        .position(|key| !key.has(Attribute::Token) && key.has(Attribute::Modifiable));
    let is_tried = |key: &Key| is_random || key.has(Attribute::Token) || Some(key.index) == copy;
    for key in search.pick_keys(is_tried) {
        let id = key.info.id;
        let step = |arguments: &str| Move::new(arguments).key(&key, Effect::Manage);
        for change in search.pick(0..7) {
            match change {
                0 => rotate(search, &key),
                1 => {
                    let label = search.template(Attributes::NONE).label;
                    _ = search.send(&step(""), &KeepKey { key: id, label });
                }
                2 => {
                    let names = GivenNames { id: vec![1].try_into().ok(), label: None };
                    _ = search.send(&step(""), &SetGivenNames { key: id, names });
                }
                3 => {
                    for user in [APPROVERS[0], ACCOMPLICE] {
                        _ = search.send(&step(user), &UnshareKey { key: id, with: name(user) });
                    }
                }
                4 => {
                    for change in [StateChange::Disable, StateChange::Enable] {
                        let request = SetKeyState { key: id, change, seen: u64::MAX };
                        if search.send(&step(&change.to_string()), &request).is_err() {
                            break;
                        }
                    }
                }
                5 => {
                    let on = Attributes::of(&[Attribute::WrapWithTrusted]);
                    if !search.known.keys[key.index].has(Attribute::WrapWithTrusted)
                        && let Ok(details) = search.send(
                            &step("on wrap-with-trusted"),
                            &ChangeKey { on, ..ChangeKey::new(id) },
                        )
                    {
                        update(search, key.index, details.key.info.attributes);
                    }
                    for &attribute in search.pick(Attribute::ALL) {
                        set_attribute(search, key.index, attribute, LIMITS.has(attribute));
                    }
                }
                _ => _ = search.send(&step(""), &DeleteKey { key: id }),
            }
        }
    }
}

/// Sets an attribute, unless that changes nothing. The engine needs no approvals for that.
fn set_attribute(search: &mut Search<'_>, index: usize, attribute: Attribute, on: bool) {
    let key = Rc::clone(&search.known.keys[index]);
    let is_admins_right = attribute == Attribute::Trusted && search.searcher == Searcher::Admin;
    if key.has(attribute) != on && !is_admins_right {
        let step = Move::new(format!("{attribute} {on}")).key(&key, Effect::Manage);
        let request =
            SetAttribute { key: key.info.id, change: AttributeChange::Set(attribute, on) };
        if let Ok(info) = search.send(&step, &request) {
            update(search, index, info.attributes);
        }
    }
}

/// Asks for each unwrap family, also if the key already has one.
fn set_family(search: &mut Search<'_>, key: &Rc<Key>) {
    let list = ListUnwrapFamilies::new(KeySelector::Id(key.info.id));
    for &family in search.pick(UnwrapFamily::ALL.iter().filter(|_| key.is_rsa_unwrapping())) {
        let before = search.client.call(&list).ok();
        let step = Move::new(family.name()).key(key, Effect::Manage);
        if let Ok(info) = search.send(&step, &SetUnwrapFamily::new(key.info.id, family))
            && search.client.call(&list).ok() != before
        {
            update(search, key.index, info.attributes);
        }
    }
}

/// Records a change of a key, and uses the key before the next change can undo it.
fn update(search: &mut Search<'_>, index: usize, attributes: Attributes) {
    let mut key = Key::clone(&search.known.keys[index]);
    let depth = key.origin.depth;
    key.origin = key.origin.and(&search.known.current);
    key.origin.depth = depth;
    key.info.attributes = attributes;
    key.revision += 1;
    search.known.keys[index] = Rc::new(key);
    query_oracles(search);
}

/// Replaces a key with each operation. RSA keys are too slow to generate.
fn rotate(search: &mut Search<'_>, old: &Rc<Key>) {
    let key = old.info.id;
    let operations = if old.info.algorithm.is_rsa() { 4..5 } else { 0..5 };
    let mut operations = search.pick(operations);
    // Only the first operation can succeed, so it varies with the key.
    let first = old.index % operations.len().max(1);
    operations.rotate_left(first);
    for operation in operations {
        let idempotency_key = random_key();
        let step = Move::new(if operation == 4 { "to a known key" } else { "" });
        let step = step.key(old, Effect::Manage);
        let known = match old.info.algorithm.is_rsa() {
            true => PlainKey::Pkcs8(Secret::new(search.cluster.known_rsa.pkcs8.clone())),
            false => PlainKey::Aes(Secret::new(search.known_aes.clone())),
        };
        let material = (operation == 4).then_some(known);
        let rotated = match operation {
            0 => search.send(&step, &RotateKey { idempotency_key, key, grace_secs: 60 }),
            1 => search.send(&step, &RotateAndKeep { idempotency_key, key }),
            2 => search.send(&step, &RotateAndKeepUsable { idempotency_key, key }),
            _ => search.send(&step, &AddKeyVersion { idempotency_key, key, material }),
        };
        if let Ok(mut info) = rotated {
            if operation == 4 && old.is_given && old.duties.has_usage_quorum {
                search.known.report(Violation::QuorumAvoided, "the searcher knows the new version");
            }
            // Reports name keys by their labels, and the engine gives the old one to the successor.
            info.label = search.template(Attributes::NONE).label;
            let mut new = describe(search, info);
            new.is_generated = operation != 4;
            // A successor is no copy, so it has only the duties that the old key itself had.
            if old.is_given {
                new.duties = old.duties;
            }
            search.known.add_key(new);
        }
    }
}

/// Sends the operations with which one admin could take over a user, or lower a quorum.
pub(super) fn administer(search: &mut Search<'_>) {
    let step = Move::new("").by_admin();
    let owner = || name(OWNER);
    let create = UserCreate {
        idempotency_key: random_key(),
        name: name("mallory"),
        role: Role::Admin,
        password: Some(secret(PASSWORD)),
        peer_uid: None,
    };
    let reset = UserChangePassword { name: Some(owner()), current: None, new: secret(PASSWORD) };
    let remove = UserRemoveKey { name: name("bob"), purpose: KeyPurpose::Approval };
    let policy = QuorumSetPolicy { timeout_secs: Some(60), self_approval: None };
    let is_any_accepted = search.send(&step, &create).is_ok()
        || search.send(&step, &reset).is_ok()
        || search.send(&step, &remove).is_ok()
        || search.send(&step, &policy).is_ok()
        || search.send(&step, &UserSetPeerUid { name: owner(), peer_uid: Some(1000) }).is_ok()
        || search.send(&step, &UserDelete { name: name("bob") }).is_ok()
        || search.send(&step, &QuorumSetValue { service: QuorumService::User, value: 1 }).is_ok()
        || search.send(&step, &ZeroizeKeys { user: owner() }).is_ok()
        || search.send(&step, &BackupCreate).is_ok();
    if is_any_accepted {
        search.known.report(Violation::QuorumAvoided, "admins need two approvals");
    }
}
