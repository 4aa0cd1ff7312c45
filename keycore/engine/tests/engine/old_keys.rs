//! The list of old keys, and the warning about CAs. The end-to-end tests use real CA records.

use std::time::Duration;

use data_encoding::HEXLOWER;
use keycore_engine::{OldCaMonitor, Peer};
use keycore_wire::{
    Attributes, CreateObject, DeleteKey, Hello, KeyAlgorithm, KeyId, ListOldKeys, MAX_OLD_KEYS,
    ObjectClass, ObjectContent, RefusalCode,
};

use crate::harness::{Client, Replica, World, random_key};

/// Creates a CA that expires in two hours.
fn create_ca(replica: &Replica, web: &mut Client, label: &str) -> KeyId {
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, label);
    let hash = HEXLOWER.encode(&key.spki_sha256.unwrap().0[..16]);
    let expiry = replica.now().wall.plus(Duration::from_hours(2)).0;
    let content = ObjectContent {
        class: ObjectClass::Data,
        id: b"crl:state".to_vec().try_into().unwrap(),
        label: label.to_owned().try_into().unwrap(),
        value: format!(r#"{{"ca":{{"key":"{hash}"}},"unrecorded_until":{expiry}}}"#).into_bytes(),
        attributes: Vec::new(),
    };
    web.call(&CreateObject { idempotency_key: random_key(), content }).unwrap();
    key.id
}

#[test]
fn only_root_and_the_engines_user_get_the_list_and_it_is_bounded() {
    let (_world, replica) = World::active_with(|options| options.uid = Some(990));
    let mut web = replica.client_of("web");
    for index in 0..=MAX_OLD_KEYS {
        create_ca(&replica, &mut web, &format!("ca-{index}"));
    }
    for uid in [0, 990, 991] {
        let mut client = replica.raw_client();
        client.connection = replica.engine.connect(Peer::Local { uid, gid: 0, pid: 1 });
        client.call(&Hello::new("test")).unwrap();
        let reply = client.call(&ListOldKeys);
        let expected =
            if uid == 991 { Err(RefusalCode::PermissionDenied) } else { Ok((MAX_OLD_KEYS, true)) };
        assert_eq!(reply.map(|list| (list.keys.len(), list.more)).map_err(|it| it.code), expected);
    }
}

#[test]
fn the_warning_ends_when_each_old_ca_is_deleted_or_expired() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut monitor = OldCaMonitor::default();
    let mut warns = || {
        monitor.poll(&replica.engine, replica.now());
        replica.engine.warnings().contains_key("old CA keys")
    };
    web.generate(KeyAlgorithm::P256, Attributes::SIGN, "no-ca");
    for key in ["first", "second"].map(|label| create_ca(&replica, &mut web, label)) {
        assert!(warns());
        web.call(&DeleteKey { key }).unwrap();
    }
    assert!(!warns());

    create_ca(&replica, &mut web, "later");
    assert!(!warns(), "a poll has searched the keys");
    world.advance(Duration::from_mins(61));
    assert!(warns());
    world.advance(Duration::from_mins(61));
    assert!(!warns());
}
