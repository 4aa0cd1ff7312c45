//! Restrictions, atomic changes and uploads, without the checks of the PKCS#11 library.

use aws_lc_rs::digest::{SHA256, digest};
use keycore_wire::{
    Attribute, Attributes, ChangeKey, CreateKey, Hash, HashAlgorithm, KeyAlgorithm, KeyId,
    KeyOptions, KeySource, KeyType, RefusalCode, RotateKey, SignAlgorithm, SignData, SignMechanism,
    SignUploaded, UploadMessage, WrapKey, WrapMechanism,
};

use crate::harness::{Client, World, generate, random_key};

fn create(web: &mut Client, key: KeyAlgorithm, usage: Attributes, options: KeyOptions) -> KeyId {
    let source = KeySource::Generate(generate(key, usage, "restricted"));
    web.call(&CreateKey { source, options }).unwrap().key.info.id
}

#[test]
fn allowed_mechanisms_bind_every_replica_and_survive_rotation() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut options = KeyOptions::default();
    options.restrictions.mechanisms = vec!["hmac-sha256".to_owned()];
    let old = create(&mut web, KeyAlgorithm::GenericSecret(32), Attributes::SIGN, options);
    let check = |web: &mut Client, key| {
        let sign = |hash| SignData {
            key,
            mechanism: SignMechanism::Hmac(hash),
            prehashed: false,
            data: b"x",
        };
        web.call(&sign(Hash::Sha256)).unwrap();
        assert_eq!(web.refused(&sign(Hash::Sha384)), RefusalCode::MechanismNotOffered);
    };
    check(&mut web, old);
    check(&mut world.replica(1).client_of("web"), old);
    let rotate = RotateKey { idempotency_key: random_key(), key: old, grace_secs: 60 };
    let new = web.call(&rotate).unwrap().id;
    check(&mut web, new);
}

#[test]
fn wrapping_keys_wrap_only_the_listed_types() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut options = KeyOptions::default();
    options.restrictions.wraps = vec![KeyType::from(KeyAlgorithm::Aes256)];
    let wrapping = create(&mut web, KeyAlgorithm::Aes256, Attributes::WRAP, options);
    let usage = Attributes::SIGN.set(Attribute::Extractable, true);
    for (algorithm, is_allowed) in [(KeyAlgorithm::Aes128, true), (KeyAlgorithm::P256, false)] {
        let key = web.call(&generate(algorithm, usage, algorithm.name())).unwrap().id;
        let wrapped = web.call(&WrapKey { wrapping, key, mechanism: WrapMechanism::AesKwp });
        assert_eq!(wrapped.is_ok(), is_allowed);
    }
}

#[test]
fn refused_change_has_no_effect() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = create(&mut web, KeyAlgorithm::Aes256, Attributes::ENCRYPT, KeyOptions::default());
    let mut change = ChangeKey::new(key);
    change.off = Attributes::of(&[Attribute::Decrypt]);
    change.private.set(1, b"value");
    for attribute in [Attribute::Extractable, Attribute::Trusted, Attribute::ReadableSecrets] {
        change.on = Attributes::of(&[attribute]);
        web.call(&change).unwrap_err();
    }
    let details = web.call(&ChangeKey::new(key)).unwrap();
    assert!(details.key.info.attributes.has(Attribute::Decrypt) && details.attributes.is_empty());
}

#[test]
fn uploaded_message_must_match_its_hash() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.call(&generate(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "mac"));
    let key = key.unwrap().id;
    let algorithm = SignAlgorithm::Hmac(HashAlgorithm::Sha256);
    let sha256 = digest(&SHA256, b"abcd").as_ref().try_into().unwrap();
    for (second, is_signed) in [(b"cd", true), (b"cx", false)] {
        web.call(&UploadMessage { length: 4, offset: 0, part: b"ab" }).unwrap();
        web.call(&UploadMessage { length: 4, offset: 2, part: second }).unwrap();
        assert_eq!(web.call(&SignUploaded { key, algorithm, sha256 }).is_ok(), is_signed);
    }
    web.call(&UploadMessage { length: u32::MAX, offset: 0, part: b"ab" }).unwrap_err();
}
