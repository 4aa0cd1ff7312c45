//! Keys that are disabled, enabled again, and deleted at a date.

use core::time::Duration;

use keycore_store::Kind;
use keycore_wire::RefusalCode::{AttributeFixed, KeyDisabled, KeyPendingDeletion};
use keycore_wire::StateChange::{CancelDeletion, Disable, Enable, ScheduleDeletion};
use keycore_wire::{
    Attribute, AttributeChange, Attributes, DeleteKey, DeriveKey, DeriveMechanism, FindKey, Hash,
    KeyAlgorithm, KeyId, KeySelector, KeyState, KeyTemplate, RefusalCode, Role, SetAttribute,
    SetKeyState, ShareKey, Sign, SignatureScheme, StateChange, TlsSign, WrapKey, WrapMechanism,
};

use crate::harness::{Replica, World, generate, handshake, name, random_key};
use crate::hooked::{Hook, Hooked};
use crate::key_quorum::body;
use crate::key_versions::{
    aes, decrypt, encrypt, ids, records_of_keys, rotate_and_keep, rotate_with_grace, versions,
};

const DAY: Duration = Duration::from_hours(24);
const TOMORROW: StateChange = ScheduleDeletion { after_secs: 86_400 };

pub(crate) fn set(key: KeyId, change: StateChange) -> SetKeyState {
    SetKeyState { key, change, seen: u64::MAX }
}

pub(crate) fn run_maintenance(replica: &Replica) {
    replica.engine.run_maintenance(replica.now()).unwrap();
}

fn set_attribute(key: KeyId, attribute: Attribute, on: bool) -> SetAttribute {
    SetAttribute { key, change: AttributeChange::Set(attribute, on) }
}

#[test]
fn state_changes_are_idempotent() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let created = web.generate(KeyAlgorithm::Aes256, Attributes::ENCRYPT, "k");
    let pending = KeyState::PendingDeletion { at: world.now().wall.plus(DAY) };
    for (change, expected) in [
        (CancelDeletion, Ok(KeyState::Enabled)),
        (Disable, Ok(KeyState::Disabled)),
        (TOMORROW, Ok(pending)),
        (ScheduleDeletion { after_secs: 0 }, Ok(pending)),
        (Enable, Err(KeyPendingDeletion)),
        (Disable, Err(KeyPendingDeletion)),
        (CancelDeletion, Ok(KeyState::Disabled)),
        (Enable, Ok(KeyState::Enabled)),
    ] {
        for _ in 0..2 {
            let answer = web.call(&set(created.id, change)).map_err(|refusal| refusal.code);
            assert_eq!(answer.map(|key| key.state), expected, "{change}");
        }
        let found = versions(&mut web, created.id);
        assert_eq!((&found.current, found.state), (&created, expected.unwrap_or(pending)));
    }
    assert_eq!(web.call(&FindKey { key: KeySelector::Id(created.id) }).unwrap(), created);
}

#[test]
fn a_delayed_request_does_not_undo_a_later_change() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = aes(&mut web, "k");
    // `seen` is the revision of the key state that the client read last.
    let late = SetKeyState { key, change: TOMORROW, seen: versions(&mut web, key).revision };
    let mut seen = web.call(&late).unwrap().revision;
    assert_eq!(web.call(&late).unwrap().revision, seen, "a repetition changes nothing");
    for change in [CancelDeletion, Enable] {
        seen = web.call(&SetKeyState { key, change, seen }).unwrap().revision;
        assert_eq!(versions(&mut web, key).revision, seen);
    }
    assert_eq!(web.refused(&late), RefusalCode::ChangedMeanwhile);
    assert_eq!(versions(&mut web, key).state, KeyState::Enabled);
}

#[test]
fn key_state_is_enforced_for_every_operation_on_other_replicas() {
    let (world, replica) = World::active();
    replica.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let mut web = replica.client_of("web");
    let other = world.replica(1);
    let old = aes(&mut web, "data");
    let sealed = web.call(&encrypt(old)).unwrap();
    web.call(&ShareKey { key: old, with: name("app") }).unwrap();
    let data = web.call(&rotate_and_keep(old)).unwrap().id;
    let site = web.generate(KeyAlgorithm::P256, Attributes::TLS_SERVER, "tls");
    let renewed = web.call(&rotate_with_grace(site.id, 60)).unwrap().id;
    let extractable = Attributes::SIGN.set(Attribute::Extractable, true);
    let pair = web.generate(KeyAlgorithm::P256, extractable, "pair").id;
    let wrapping = web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "wrapping").id;
    let base = web.generate(KeyAlgorithm::Aes256, Attributes::DERIVE, "base").id;
    let scheme = SignatureScheme::EcdsaP256Sha256;
    let message = &handshake();
    let tls = TlsSign { key: site.spki_sha256.unwrap(), scheme, site: "", message };
    let wrap = WrapKey { wrapping, key: pair, mechanism: WrapMechanism::AesKwp };
    let derive = DeriveKey {
        idempotency_key: random_key(),
        key: base,
        mechanism: DeriveMechanism::Hkdf { hash: Hash::Sha256, salt: b"", info: b"" },
        algorithm: KeyAlgorithm::Aes256,
        template: KeyTemplate::new("derived".parse().unwrap(), Attributes::ENCRYPT),
    };
    for (key, user, request) in [
        (data, "web", body(&encrypt(data))),
        (data, "app", body(&decrypt(old, &sealed))),
        (renewed, "web", body(&tls)),
        (pair, "web", body(&Sign { key: pair, scheme, message })),
        (pair, "web", body(&wrap)),
        (wrapping, "web", body(&wrap)),
        (base, "web", body(&derive)),
    ] {
        let mut user = other.client_of(user);
        assert_eq!(user.send(&request).body[0], 0, "{:#x}", request[0]);
        for (change, code) in
            [(Disable, KeyDisabled), (TOMORROW, KeyPendingDeletion), (CancelDeletion, KeyDisabled)]
        {
            web.call(&set(key, change)).unwrap();
            other.follow();
            assert_eq!(user.send(&request).body[..2], [1, code.code()], "{:#x}", request[0]);
            assert_eq!(
                [web.refused(&rotate_and_keep(key)), web.refused(&rotate_with_grace(key, 0))],
                [code; 2]
            );
            // Older engines without key states rely on these attributes.
            let stored = web.call(&FindKey { key: KeySelector::Id(key) }).unwrap().attributes;
            assert!(!stored.has_any(Attributes::USAGES.with(extractable)));
        }
        // The other replica can use the key even before it follows the store.
        web.call(&set(key, Enable)).unwrap();
        assert_eq!(user.send(&request).body[0], 0, "{:#x}", request[0]);
    }
    assert_eq!(other.client_of("app").refused(&set(data, Disable)), RefusalCode::PermissionDenied);
    assert_eq!(web.refused(&encrypt(old)), RefusalCode::KeyNotSuitable);
    let mut session_key = generate(KeyAlgorithm::Aes128, Attributes::ENCRYPT, "session");
    session_key.template.attributes = session_key.template.attributes.set(Attribute::Token, false);
    for key in [old, site.id, web.call(&session_key).unwrap().id] {
        assert_eq!(web.refused(&set(key, Disable)), AttributeFixed);
    }
}

#[test]
fn a_state_applies_across_a_deleted_version() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let first = aes(&mut web, "k");
    let sealed = web.call(&encrypt(first)).unwrap();
    let second = web.call(&rotate_with_grace(first, 60)).unwrap().id;
    let third = web.call(&rotate_with_grace(second, 0)).unwrap().id;
    assert_eq!(
        web.refused(&rotate_and_keep(third)),
        AttributeFixed,
        "a version that is due is kept"
    );
    run_maintenance(&replica);
    assert_eq!(ids(&mut web, third), [first, third]);
    web.call(&set(third, Disable)).unwrap();
    assert_eq!(web.refused(&decrypt(first, &sealed)), KeyDisabled);
    assert_eq!(web.refused(&DeleteKey { key: third }), AttributeFixed);
    world.advance(Duration::from_mins(1));
    run_maintenance(&replica);
    web.call(&DeleteKey { key: third }).unwrap();
    assert_eq!(records_of_keys(&world), 0);
}

#[test]
fn a_state_applies_to_versions_from_an_earlier_release() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let first = aes(&mut web, "k");
    let sealed = web.call(&encrypt(first)).unwrap();
    let second = web.call(&rotate_with_grace(first, 60)).unwrap().id;
    // That release wrote neither key states nor version lists.
    let mut store = world.store();
    for kind in [Kind(22), Kind(23)] {
        for record in store.scan(kind, None, None, 9).unwrap() {
            let delete =
                keycore_store::Change::Delete { kind, id: record.id, expect: record.version };
            let base = store.revision().unwrap();
            store.commit(base, &[delete]).unwrap();
        }
    }
    web.call(&set(second, Disable)).unwrap();
    assert_eq!(web.refused(&decrypt(first, &sealed)), KeyDisabled);
    web.call(&set(second, Enable)).unwrap();
    let third = web.call(&rotate_and_keep(second)).unwrap().id;
    assert_eq!(ids(&mut web, first), [first, second, third]);
}

#[test]
fn enabling_does_not_restore_a_usage_removed_while_disabled() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = aes(&mut web, "k");
    let sealed = web.call(&encrypt(key)).unwrap();
    web.call(&set(key, Disable)).unwrap();
    web.call(&set_attribute(key, Attribute::Encrypt, false)).unwrap();
    web.call(&set_attribute(key, Attribute::Decrypt, true)).unwrap();
    assert_eq!(web.refused(&decrypt(key, &sealed)), KeyDisabled);
    web.call(&set(key, Enable)).unwrap();
    web.call(&decrypt(key, &sealed)).unwrap();
    assert_eq!(web.refused(&encrypt(key)), RefusalCode::KeyNotSuitable);
}

#[test]
fn all_versions_are_deleted_at_the_date_and_not_by_a_clock_that_jumps() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let old = aes(&mut web, "k");
    let key = web.call(&rotate_and_keep(old)).unwrap().id;
    web.call(&set_attribute(old, Attribute::Destroyable, false)).unwrap();
    assert_eq!(web.refused(&set(key, TOMORROW)), AttributeFixed);
    web.call(&set_attribute(old, Attribute::Destroyable, true)).unwrap();
    web.call(&set(key, TOMORROW)).unwrap();
    assert_eq!(web.refused(&set_attribute(old, Attribute::Destroyable, false)), KeyPendingDeletion);
    let before = records_of_keys(&world);
    for ahead in [2 * DAY, Duration::ZERO] {
        world.set_clock_offset(ahead);
        run_maintenance(&replica);
        run_maintenance(&world.replica(1));
    }
    world.advance(Duration::from_secs(86_399));
    run_maintenance(&replica);
    assert_eq!(records_of_keys(&world), before);
    world.advance(Duration::from_secs(1));
    run_maintenance(&replica);
    assert_eq!(records_of_keys(&world), 0);
    let deletions = replica.audit.map(&replica.engine, |entry| entry.operation == "DeleteKey");
    assert_eq!(deletions.into_iter().filter(|is_deletion| *is_deletion).count(), 2);
}

#[test]
fn a_sibling_changes_the_state_during_a_read() {
    let (world, first) = World::active();
    let hook = Hook::default();
    let store = Box::new(Hooked { store: world.store(), hook: hook.clone() });
    let second = world.open(store, 1, 7).unwrap();
    let mut web = second.client_of("web");
    let key = aes(&mut web, "k");
    // Record kinds: 4 is a key's public part, 5 its secret part, and 22 its lifecycle.
    let before_reading = |kind, change| {
        assert!(hook.is_done());
        let mut sibling = first.client_of("web");
        hook.once(Kind(kind), move || drop(sibling.call(&set(key, change)).unwrap()));
    };
    before_reading(5, Disable);
    assert_eq!(web.refused(&encrypt(key)), KeyDisabled);
    web.call(&set(key, ScheduleDeletion { after_secs: 0 })).unwrap();
    before_reading(4, CancelDeletion);
    run_maintenance(&second);
    before_reading(22, Enable);
    assert!(versions(&mut web, key).current.attributes.has_all(Attributes::ENCRYPT));
    web.call(&encrypt(key)).unwrap();
}
