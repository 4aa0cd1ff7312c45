//! Keys that are deleted with their session, after a rotation, or by an admin.

use std::time::Duration;

use keycore_store::{Change, Kind};
use keycore_wire::{
    Attribute, AttributeChange, Attributes, DeleteKey, FindKey, GenerateKey, Hash, KeyAlgorithm,
    KeyId, KeyInfo, KeySelector, ListKeys, ListSessionKeys, Logout, MAX_SESSION_KEYS, RefusalCode,
    Resume, Role, RotateKey, SetAttribute, ShareKey, SignData, SignMechanism, Signer, TlsSign,
    UserLogout, VerifyData, ZeroizeKeys,
};

use crate::harness::{Client, PASSWORD, Replica, World, generate, handshake, name, random_key};

const HMAC: SignMechanism = SignMechanism::Hmac(Hash::Sha256);

pub(crate) fn session_key(label: &str) -> GenerateKey {
    let mut request = generate(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, label);
    request.template.attributes = request.template.attributes.set(Attribute::Token, false);
    request
}

fn mac(key: KeyId) -> SignData<'static> {
    SignData { key, mechanism: HMAC, prehashed: false, data: b"m" }
}

fn rotate(key: KeyId, grace_secs: u32) -> RotateKey {
    RotateKey { idempotency_key: random_key(), key, grace_secs }
}

fn by_label(label: &str) -> FindKey {
    FindKey { key: KeySelector::Label(label.parse().unwrap()) }
}

fn list_keys(client: &mut Client) -> Vec<KeyInfo> {
    client.call(&ListKeys { after: None, limit: 100 }).unwrap().keys
}

/// Returns how many keys the store holds, session keys included, by the cluster's count.
fn keys_in_store(replica: &Replica) -> u64 {
    replica.client().call(&keycore_wire::ClusterInfo).unwrap().keys
}

#[test]
fn a_session_key_belongs_to_its_session_on_every_replica() {
    let (world, local) = World::active();
    let remote = world.replica(1);
    let mut web = local.client();
    let grant = web.login("web", PASSWORD).unwrap();
    let key = web.call(&session_key("k")).unwrap();
    web.call(&mac(key.id)).unwrap();
    assert_eq!(web.call(&by_label("k")).unwrap(), key);
    assert_eq!(web.call(&ListSessionKeys).unwrap().keys, core::slice::from_ref(&key));
    assert!(list_keys(&mut web).is_empty(), "session keys are not listed with the user's keys");

    // The same session elsewhere, and another one of the same user.
    let mut same_session = remote.client();
    same_session.call(&Resume { token: grant.token }).unwrap();
    same_session.call(&mac(key.id)).unwrap();
    for mut other in [local.client_of("web"), remote.client_of("web")] {
        for _cached in 0..2 {
            assert_eq!(other.refused(&mac(key.id)), RefusalCode::NotFound);
        }
        assert_eq!(other.refused(&by_label("k")), RefusalCode::NotFound);
        assert_eq!(other.refused(&DeleteKey { key: key.id }), RefusalCode::NotFound);
        assert!(other.call(&ListSessionKeys).unwrap().keys.is_empty());
        // Another session can use the same label.
        other.call(&session_key("k")).unwrap();
    }
    // A session key can also be deleted by a request.
    web.call(&DeleteKey { key: key.id }).unwrap();
    assert!(web.call(&ListSessionKeys).unwrap().keys.is_empty());
    remote.follow();
    assert_eq!(same_session.refused(&mac(key.id)), RefusalCode::NotFound);
}

#[test]
fn session_keys_are_gone_after_logout_expiry_and_forced_logout() {
    let (world, replica) = World::active();
    let remote = world.replica(1);
    let end_session_cases: [fn(&World, &Replica, &mut Client); 3] = [
        |_, _, web| {
            web.call(&Logout).unwrap();
        },
        |_, replica, _| {
            replica.client_of("root").call(&UserLogout { name: name("web") }).unwrap();
        },
        |world, _, _| world.advance(Duration::from_hours(13)),
    ];
    for (n, end) in end_session_cases.into_iter().enumerate() {
        let mut web = replica.client_of("web");
        for k in 0..3 {
            web.call(&session_key(&format!("k{k}"))).unwrap();
        }
        replica.engine.run_maintenance(replica.now()).unwrap();
        assert_eq!(keys_in_store(&replica), 3, "{n}: the session is still valid");
        end(&world, &replica, &mut web);
        remote.follow();
        // Either replica deletes them, and the other one has nothing left to do.
        remote.engine.run_maintenance(remote.now()).unwrap();
        replica.engine.run_maintenance(replica.now()).unwrap();
        assert_eq!(keys_in_store(&replica), 0, "{n}");
    }
    let recorded = remote
        .audit
        .map(&remote.engine, |entry| (entry.operation.to_owned(), entry.detail.to_owned()));
    let ended = ("DeleteKey".to_owned(), "3 keys of a session that ended".to_owned());
    assert_eq!(recorded.iter().filter(|entry| **entry == ended).count(), 3);
}

/// If sessions are shorter on one replica, a session ends earlier only there.
#[test]
fn a_session_key_lives_until_the_token_expires_on_all_replicas() {
    let hour = Duration::from_hours(1);
    let (world, _) = World::active();
    let long = world.replica_with_options(1, |options| options.session_lifetime = 30 * 24 * hour);
    let short = world.replica_with_options(2, |options| options.session_lifetime = hour);
    let token = long.client().login("web", PASSWORD).unwrap().token;
    let duplicate = || keycore_wire::SessionToken(token.0.duplicate());
    let mut remote = short.client();
    remote.call(&Resume { token: duplicate() }).unwrap();
    let key = remote.call(&session_key("key")).unwrap();
    world.advance(2 * hour);
    assert_eq!(remote.refused(&mac(key.id)), RefusalCode::SessionEnded);
    for replica in [&long, &short] {
        replica.follow();
        replica.engine.run_maintenance(replica.now()).unwrap();
    }
    let mut web = long.client();
    web.call(&Resume { token: duplicate() }).unwrap();
    web.call(&mac(key.id)).unwrap();
    world.advance(30 * 24 * hour);
    short.engine.run_maintenance(short.now()).unwrap();
    assert_eq!(keys_in_store(&short), 0);
}

#[test]
fn session_keys_are_limited_and_cannot_be_shared() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let mut web = replica.client_of("web");
    let keys: Vec<_> = (0..MAX_SESSION_KEYS)
        .map(|n| web.call(&session_key(&format!("k{n}"))).unwrap().id)
        .collect();
    assert_eq!(web.refused(&session_key("more")), RefusalCode::LimitReached);
    assert_eq!(
        web.refused(&ShareKey { key: keys[0], with: name("app") }),
        RefusalCode::KeyNotSuitable
    );
    assert_eq!(web.refused(&rotate(keys[0], 0)), RefusalCode::AttributeFixed);
}

#[test]
fn a_rotated_key_verifies_until_its_grace_period_ends() {
    let (world, local) = World::active();
    local.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let remote = world.replica(1);
    let mut web = local.client_of("web");
    let mut other = remote.client_of("web");
    let mut app = remote.client_of("app");
    let old = web.call(&generate(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k")).unwrap();
    web.call(&ShareKey { key: old.id, with: name("app") }).unwrap();
    let code = other.call(&mac(old.id)).unwrap().bytes;
    let verify = VerifyData {
        signer: Signer::Key(old.id),
        mechanism: HMAC,
        prehashed: false,
        data: b"m",
        signature: &code,
    };

    let request = rotate(old.id, 3600);
    let new = web.call(&request).unwrap();
    assert_eq!(web.call(&request).unwrap(), new, "sent again");
    assert_eq!((new.predecessor, new.label.clone()), (Some(old.id), old.label.clone()));
    assert_eq!((new.attributes, new.algorithm), (old.attributes, old.algorithm));
    assert_ne!(new.check_value, old.check_value);
    remote.follow();
    assert_eq!(other.call(&by_label("k")).unwrap(), new);
    let retired = other.call(&FindKey { key: KeySelector::Id(old.id) }).unwrap();
    assert!(retired.retired_until.is_some() && !retired.attributes.has(Attribute::Sign));
    for client in [&mut other, &mut app] {
        assert_eq!(client.refused(&mac(old.id)), RefusalCode::KeyNotSuitable);
        client.call(&mac(new.id)).unwrap();
        client.call(&verify).unwrap();
    }
    assert_eq!(web.refused(&rotate(old.id, 0)), RefusalCode::AttributeFixed, "once");
    let restore_sign =
        SetAttribute { key: old.id, change: AttributeChange::Set(Attribute::Sign, true) };
    assert_eq!(web.refused(&restore_sign), RefusalCode::AttributeFixed);

    remote.engine.run_maintenance(remote.now()).unwrap();
    other.call(&verify).unwrap();
    world.advance(Duration::from_secs(3600));
    remote.engine.run_maintenance(remote.now()).unwrap();
    local.follow();
    assert_eq!(other.refused(&verify), RefusalCode::NotFound);
    assert_eq!(web.refused(&verify), RefusalCode::NotFound);
    assert_eq!(list_keys(&mut web), [new]);
}

#[test]
fn a_rotated_tls_key_signs_handshakes_while_its_certificate_is_replaced() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let old = web.generate(KeyAlgorithm::P256, Attributes::TLS_SERVER, "tls");
    let new = web.call(&rotate(old.id, 60)).unwrap();
    let message = handshake();
    let scheme = KeyAlgorithm::P256.schemes()[0];
    let sign = |key: &KeyInfo| TlsSign {
        key: key.spki_sha256.unwrap(),
        scheme,
        site: "www",
        message: &message,
    };
    web.call(&sign(&old)).unwrap();
    web.call(&sign(&new)).unwrap();
    world.advance(Duration::from_secs(60));
    replica.engine.run_maintenance(replica.now()).unwrap();
    assert_eq!(web.refused(&sign(&old)), RefusalCode::NotFound);
    web.call(&sign(&new)).unwrap();
}

#[test]
fn an_admin_deletes_all_keys_of_a_user() {
    let (world, local) = World::active();
    let remote = world.replica(1);
    let mut root = local.client_of("root");
    root.create_user("app", Role::CryptoUser).unwrap();
    let mut web = local.client_of("web");
    let mut app = remote.client_of("app");
    for n in 0..150 {
        web.call(&generate(KeyAlgorithm::Aes128, Attributes::WRAP, &format!("k{n}"))).unwrap();
    }
    let mut protected = generate(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "stays");
    protected.template.attributes = protected
        .template
        .attributes
        .set(Attribute::Destroyable, false)
        .set(Attribute::Modifiable, false);
    let protected = web.call(&protected).unwrap().id;
    web.call(&ShareKey { key: protected, with: name("app") }).unwrap();
    let session_key_id = web.call(&session_key("s")).unwrap().id;
    let other_users_key =
        app.call(&generate(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k0")).unwrap().id;
    remote.follow();
    app.call(&mac(protected)).unwrap();

    let zeroize = ZeroizeKeys { user: name("web") };
    assert_eq!(web.refused(&zeroize), RefusalCode::PermissionDenied);
    assert_eq!(root.refused(&ZeroizeKeys { user: name("nobody") }), RefusalCode::NotFound);
    assert_eq!(root.call(&zeroize).unwrap().keys, 152);
    assert_eq!(root.call(&zeroize).unwrap().keys, 0);
    remote.follow();
    assert!(list_keys(&mut web).is_empty());
    assert_eq!(web.refused(&mac(session_key_id)), RefusalCode::NotFound);
    assert_eq!(app.refused(&mac(protected)), RefusalCode::NotFound);
    app.call(&mac(other_users_key)).unwrap();
}

/// An engine that can't read a user's record refuses that user's requests. It must not destroy the
/// session's keys, because they are irreplaceable.
#[test]
fn session_keys_survive_an_unreadable_user_record() {
    const USER: Kind = Kind(2);
    let (world, local) = World::active();
    let remote = world.replica(1);
    let mut web = local.client_of("web");
    let key = web.call(&session_key("k")).unwrap().id;
    let mut store = world.store();
    let users = store.scan(USER, None, None, 9).unwrap();
    let mut change_all = |damage: u8| {
        for user in &users {
            let expect = store.load(USER, user.id).unwrap().unwrap().version;
            let mut sealed = user.sealed.clone();
            *sealed.last_mut().unwrap() ^= damage;
            let base = store.revision().unwrap();
            store
                .commit(base, &[Change::Reseal { kind: USER, id: user.id, expect, sealed }])
                .unwrap();
        }
    };
    change_all(1);
    remote.engine.follow(remote.now()).unwrap_err();
    let error = remote.engine.run_maintenance(remote.now()).unwrap_err();
    assert!(error.contains("of kind 2 is damaged"), "{error}");
    assert_eq!(keys_in_store(&local), 1);
    local.engine.follow(local.now()).unwrap_err();
    assert_eq!(web.refused(&mac(key)), RefusalCode::SessionEnded);
}

#[test]
fn the_revision_includes_a_deletion_that_came_just_after_the_commit_of_another_replica() {
    let (world, local) = World::active();
    let remote = world.replica(1);
    let mut web = local.client_of("web");
    let key = web.call(&generate(KeyAlgorithm::P256, Attributes::SIGN, "k")).unwrap().id;
    remote.client_of("web").call(&generate(KeyAlgorithm::P256, Attributes::SIGN, "l")).unwrap();
    web.call(&DeleteKey { key }).unwrap();
    let revision = web.call(&keycore_wire::ClusterInfo).unwrap().revision;
    assert_eq!(revision, world.store().revision().unwrap().0);
}
