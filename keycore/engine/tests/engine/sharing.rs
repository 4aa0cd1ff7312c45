//! Keys that are shared, and keys that are changed, on two replicas.

use keycore_wire::{
    Attribute, AttributeChange, Attributes, DeleteKey, FindKey, KeyAlgorithm, KeyInfo, KeySelector,
    ListSharedKeys, ListShares, RefusalCode, Role, SetAttribute, ShareKey, Sign, SignatureScheme,
    TlsSign, UnshareKey,
};

use crate::harness::{Client, World, generate, handshake, name};

fn set(key: &KeyInfo, attribute: Attribute, on: bool) -> SetAttribute {
    SetAttribute { key: key.id, change: AttributeChange::Set(attribute, on) }
}

fn sign(key: &KeyInfo) -> Sign<'_> {
    Sign { key: key.id, scheme: SignatureScheme::EcdsaP256Sha256, message: b"m" }
}

fn shared(client: &mut Client) -> Vec<KeyInfo> {
    client.call(&ListSharedKeys { after: None, limit: 10 }).unwrap().keys
}

#[test]
fn a_sharee_can_use_but_not_manage_a_key() {
    let (world, this_replica) = World::active();
    this_replica.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let other_replica = world.replica(1);
    let mut web = this_replica.client_of("web");
    let mut app = other_replica.client_of("app");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "k");
    assert_eq!(app.refused(&sign(&key)), RefusalCode::NotFound);

    let share = ShareKey { key: key.id, with: name("app") };
    web.call(&share).unwrap();
    web.call(&share).unwrap();
    other_replica.follow();
    app.call(&sign(&key)).unwrap();
    assert_eq!(web.call(&ListShares { key: key.id }).unwrap().with, [name("app")]);
    let seen = shared(&mut app);
    assert_eq!(
        (seen.len(), seen[0].id, seen[0].attributes),
        (1, key.id, Attributes::SIGN.set(Attribute::Local, true))
    );
    assert_eq!(seen[0], app.call(&FindKey { key: KeySelector::Id(key.id) }).unwrap());

    let denied = RefusalCode::PermissionDenied;
    assert_eq!(app.refused(&set(&key, Attribute::Sign, false)), denied);
    assert_eq!(app.refused(&ShareKey { key: key.id, with: name("app") }), denied);
    assert_eq!(app.refused(&UnshareKey { key: key.id, with: name("app") }), denied);
    assert_eq!(app.refused(&ListShares { key: key.id }), denied);
    assert_eq!(app.refused(&DeleteKey { key: key.id }), denied);

    // The other replica has the key in its cache, and removes it when the key is no longer shared.
    web.call(&UnshareKey { key: key.id, with: name("app") }).unwrap();
    other_replica.follow();
    assert_eq!(app.refused(&sign(&key)), RefusalCode::NotFound);
    assert_eq!(shared(&mut app), []);
    assert_eq!(web.refused(&UnshareKey { key: key.id, with: name("app") }), RefusalCode::NotFound);
}

#[test]
fn a_shared_tls_key_signs_handshakes_until_its_owner_deletes_it() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let mut web = replica.client_of("web");
    let mut app = replica.client_of("app");
    let key = web.generate(KeyAlgorithm::P256, Attributes::TLS_SERVER, "tls");
    web.call(&ShareKey { key: key.id, with: name("app") }).unwrap();
    let message = handshake();
    let scheme = SignatureScheme::EcdsaP256Sha256;
    let request = TlsSign { key: key.spki_sha256.unwrap(), scheme, site: "www", message: &message };
    for _cached in 0..2 {
        web.call(&request).unwrap();
        app.call(&request).unwrap();
    }
    web.call(&DeleteKey { key: key.id }).unwrap();
    assert_eq!(app.refused(&request), RefusalCode::NotFound);
    assert_eq!(shared(&mut app), []);
}

#[test]
fn keys_are_shared_with_other_crypto_users_only() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "k").id;
    for (with, code) in [
        ("web", RefusalCode::KeyNotSuitable),
        ("root", RefusalCode::KeyNotSuitable),
        ("nobody", RefusalCode::NotFound),
    ] {
        assert_eq!(web.refused(&ShareKey { key, with: name(with) }), code, "{with}");
    }
}

#[test]
fn an_attribute_change_applies_on_every_replica() {
    let (world, this_replica) = World::active();
    let other_replica = world.replica(1);
    let mut web = this_replica.client_of("web");
    let mut other = other_replica.client_of("web");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "k");
    other.call(&sign(&key)).unwrap();
    let changed = web.call(&set(&key, Attribute::Sign, false)).unwrap();
    assert!(!changed.attributes.has(Attribute::Sign));
    other_replica.follow();
    assert_eq!(other.refused(&sign(&key)), RefusalCode::KeyNotSuitable);
    assert_eq!(other.refused(&set(&key, Attribute::Sign, true)), RefusalCode::AttributeFixed);

    let label = |text: &str| SetAttribute {
        key: key.id,
        change: AttributeChange::Label(text.parse().unwrap()),
    };
    web.generate(KeyAlgorithm::P256, Attributes::SIGN, "taken");
    assert_eq!(web.refused(&label("taken")), RefusalCode::AlreadyExists);
    web.call(&label("new")).unwrap();
    let by_label = |text: &str| FindKey { key: KeySelector::Label(text.parse().unwrap()) };
    assert_eq!(other.call(&by_label("new")).unwrap().id, key.id);
    assert_eq!(other.refused(&by_label("k")), RefusalCode::NotFound);
}

#[test]
fn modifiable_and_destroyable_are_enforced() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "kek");
    web.call(&set(&key, Attribute::Destroyable, false)).unwrap();
    assert_eq!(web.refused(&DeleteKey { key: key.id }), RefusalCode::AttributeFixed);
    web.call(&set(&key, Attribute::Modifiable, false)).unwrap();
    for (attribute, on) in
        [(Attribute::Modifiable, true), (Attribute::Destroyable, true), (Attribute::Wrap, false)]
    {
        assert_eq!(
            web.refused(&set(&key, attribute, on)),
            RefusalCode::AttributeFixed,
            "{attribute}"
        );
    }
}

#[test]
fn only_an_admin_marks_a_key_as_trusted() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "kek");
    assert_eq!(web.refused(&set(&key, Attribute::Trusted, true)), RefusalCode::PermissionDenied);
    assert_eq!(
        root.refused(&set(&key, Attribute::WrapWithTrusted, true)),
        RefusalCode::PermissionDenied
    );
    let mut request = generate(KeyAlgorithm::Aes256, Attributes::WRAP, "born-trusted");
    request.template.attributes = request.template.attributes.set(Attribute::Trusted, true);
    assert_eq!(web.refused(&request), RefusalCode::InvalidAttributes);
    assert!(
        root.call(&set(&key, Attribute::Trusted, true)).unwrap().attributes.has(Attribute::Trusted)
    );
    assert!(
        !root
            .call(&set(&key, Attribute::Trusted, false))
            .unwrap()
            .attributes
            .has(Attribute::Trusted)
    );
    let recorded = replica
        .audit
        .map(&replica.engine, |entry| (entry.operation.to_owned(), entry.detail.to_owned()));
    assert!(
        recorded.contains(&("SetAttribute".to_owned(), "trusted on".to_owned())),
        "{recorded:?}"
    );
}
