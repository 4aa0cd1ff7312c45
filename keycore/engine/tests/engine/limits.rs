//! Configured limits: requests succeed up to the limit, and the next one is refused.

use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, RefusalCode, Role, Secret, ShareKey, UnsealCluster,
    WrapKey, WrapMechanism,
};

use crate::harness::{World, generate, name, random_key};

const LIMIT: RefusalCode = RefusalCode::LimitReached;

#[test]
fn the_user_limit_is_enforced() {
    let (world, _) = World::active();
    let replica = world.replica_with_options(1, |options| options.max_users = 4);
    let mut root = replica.client_of("root");
    // There are two users already, root and web.
    for user in ["a", "b"] {
        root.create_user(user, Role::CryptoUser).unwrap();
    }
    assert_eq!(root.create_user("c", Role::ApplianceUser).unwrap_err().code, LIMIT);
    root.call(&keycore_wire::UserDelete { name: name("a") }).unwrap();
    root.create_user("c", Role::ApplianceUser).unwrap();
}

#[test]
fn per_user_and_total_key_limits_are_enforced() {
    let (world, first) = World::active();
    first.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let replica =
        world.replica_with_options(1, |options| (options.max_user_keys, options.max_keys) = (2, 3));
    let mut web = replica.client_of("web");
    let mut app = replica.client_of("app");
    let request = |label| generate(KeyAlgorithm::P256, Attributes::SIGN, label);
    let created = web.call(&request("1")).unwrap();
    web.call(&request("2")).unwrap();
    assert_eq!(web.refused(&request("3")), LIMIT);
    // A rotated key counts until it is deleted.
    let rotate =
        keycore_wire::RotateKey { idempotency_key: random_key(), key: created.id, grace_secs: 60 };
    assert_eq!(web.refused(&rotate), LIMIT);
    app.call(&request("1")).unwrap();
    assert_eq!(app.refused(&request("2")), LIMIT, "there are three");
    web.call(&keycore_wire::DeleteKey { key: created.id }).unwrap();
    app.call(&request("2")).unwrap();
}

#[test]
fn per_user_and_total_object_limits_are_enforced() {
    let (world, first) = World::active();
    first.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let replica = world.replica_with_options(1, |options| {
        (options.max_user_objects, options.max_objects) = (2, 3);
    });
    let mut web = replica.client_of("web");
    let mut app = replica.client_of("app");
    let request = || crate::objects::certificate(b"1", "c", b"der");
    let created = web.call(&request()).unwrap();
    web.call(&request()).unwrap();
    assert_eq!(web.refused(&request()), LIMIT);
    app.call(&request()).unwrap();
    assert_eq!(app.refused(&request()), LIMIT, "there are three");
    web.call(&keycore_wire::DeleteObject { object: created.id }).unwrap();
    app.call(&request()).unwrap();
}

#[test]
fn session_keys_count_towards_the_users_limit() {
    let (world, _) = World::active();
    let replica = world.replica_with_options(1, |options| options.max_user_keys = 3);
    let request = |label, is_token| {
        let mut request = generate(KeyAlgorithm::P256, Attributes::SIGN, label);
        request.template.attributes = request.template.attributes.set(Attribute::Token, is_token);
        request
    };
    let mut one = replica.client_of("web");
    let mut other = replica.client_of("web");
    one.call(&request("token", true)).unwrap();
    let session_key = one.call(&request("1", false)).unwrap();
    other.call(&request("2", false)).unwrap();
    for client in [&mut one, &mut other] {
        for is_token in [true, false] {
            assert_eq!(client.refused(&request("more", is_token)), LIMIT);
        }
    }
    one.call(&keycore_wire::DeleteKey { key: session_key.id }).unwrap();
    other.call(&request("more", false)).unwrap();
    // Keys of an ended session stop counting once they are deleted.
    other.call(&keycore_wire::Logout).unwrap();
    replica.engine.run_maintenance(replica.now()).unwrap();
    one.call(&request("1", true)).unwrap();
    one.call(&request("2", true)).unwrap();
    assert_eq!(one.refused(&request("3", true)), LIMIT);
}

#[test]
fn the_share_limit_is_enforced() {
    let (world, first) = World::active();
    let mut root = first.client_of("root");
    for user in ["a", "b", "c"] {
        root.create_user(user, Role::CryptoUser).unwrap();
    }
    let replica = world.replica_with_options(1, |options| options.max_key_shares = 2);
    let mut web = replica.client_of("web");
    let mut request = generate(KeyAlgorithm::P256, Attributes::SIGN, "k");
    request.template.share_with = ["a", "b", "c"].map(name).to_vec();
    assert_eq!(web.refused(&request), LIMIT);
    request.template.share_with.pop();
    let key = web.call(&request).unwrap().id;
    assert_eq!(web.refused(&ShareKey { key, with: name("c") }), LIMIT);
    // Without a lower limit in the configuration, the limit of the protocol applies.
    let mut web = first.client_of("web");
    for n in 0..63 {
        root.create_user(&format!("u{n}"), Role::CryptoUser).unwrap();
    }
    for n in 0..62 {
        web.call(&ShareKey { key, with: name(&format!("u{n}")) }).unwrap();
    }
    assert_eq!(web.refused(&ShareKey { key, with: name("u62") }), LIMIT);
}

#[test]
fn only_the_owner_wraps_a_shared_key() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let mut web = replica.client_of("web");
    let mut app = replica.client_of("app");
    let mut request = generate(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k");
    request.template.attributes = request.template.attributes.set(Attribute::Extractable, true);
    request.template.share_with = vec![name("app")];
    let key = web.call(&request).unwrap().id;
    let wrapping = app.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "kek").id;
    let wrap = WrapKey { wrapping, key, mechanism: WrapMechanism::AesKwp };
    assert_eq!(app.refused(&wrap), RefusalCode::PermissionDenied);
    // Its owner may wrap it, with a wrapping key of the same user. The user it is shared with may
    // not.
    let wrapping = web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "kek").id;
    web.call(&WrapKey { wrapping, ..wrap }).unwrap();
}

#[test]
fn only_a_sealed_engine_queues_a_long_secret_before_login() {
    let unseal = UnsealCluster { part: Secret::new(vec![b'x'; 2000]) };
    let (_world, unsealed) = World::active();
    let (refused, inline) = unsealed.client().call_and_report_inline(&unseal);
    assert_eq!((refused.unwrap_err().code, inline), (RefusalCode::Malformed, true));
    let (_world, sealed) = crate::unseal::sealed();
    let (refused, inline) = sealed.client().call_and_report_inline(&unseal);
    assert_eq!((refused.unwrap_err().code, inline), (RefusalCode::WrongUnsealPart, false));
}
