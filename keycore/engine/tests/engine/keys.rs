//! Creating, importing, finding, listing and deleting keys.

use keycore_wire::{
    Attribute, Attributes, DeleteKey, FindKey, GenerateKey, ImportKey, KeyAlgorithm, KeySelector,
    KeyTemplate, ListKeys, PlainKey, PublicKey, RefusalCode, Role, Secret, Sign, SignatureScheme,
    TlsSign,
};
use p256::elliptic_curve::Generate;
use p256::elliptic_curve::common::getrandom::SysRng;
use p256::pkcs8::EncodePrivateKey;
use rsa::traits::PublicKeyParts;

use crate::harness::{World, generate, handshake, random_key};

fn import(pkcs8: &[u8], label: &str) -> ImportKey {
    ImportKey {
        idempotency_key: random_key(),
        template: KeyTemplate::new(label.parse().unwrap(), Attributes::SIGN),
        key: PlainKey::Pkcs8(Secret::new(pkcs8.to_vec())),
    }
}

#[test]
fn a_key_is_found_by_id_label_and_public_key_and_deleted() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let info = web.generate(KeyAlgorithm::P256, Attributes::TLS_SERVER, "tls/www");
    for key in [
        KeySelector::Id(info.id),
        KeySelector::Label(info.label.clone()),
        KeySelector::SpkiSha256(info.spki_sha256.unwrap()),
    ] {
        assert_eq!(web.call(&FindKey { key: key.clone() }).unwrap(), info);
        let public = web.call(&PublicKey { key }).unwrap();
        assert_eq!(
            aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &public.spki).as_ref(),
            info.spki_sha256.unwrap().0
        );
    }
    web.call(&DeleteKey { key: info.id }).unwrap();
    assert_eq!(web.refused(&DeleteKey { key: info.id }), RefusalCode::NotFound);
    assert_eq!(
        web.refused(&FindKey { key: KeySelector::Label(info.label.clone()) }),
        RefusalCode::NotFound
    );
    // The label is free again.
    assert_ne!(web.generate(KeyAlgorithm::P256, Attributes::SIGN, "tls/www").id, info.id);
}

#[test]
fn other_users_keys_are_not_found() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("mallory", Role::CryptoUser).unwrap();
    let info = replica.client_of("web").generate(KeyAlgorithm::P256, Attributes::SIGN, "mine");
    let tls = replica.client_of("web").generate(KeyAlgorithm::P256, Attributes::TLS_SERVER, "tls");
    let mut mallory = replica.client_of("mallory");
    for _ in 0..2 {
        let key = KeySelector::Id(info.id);
        assert_eq!(mallory.refused(&FindKey { key: key.clone() }), RefusalCode::NotFound);
        assert_eq!(mallory.refused(&PublicKey { key }), RefusalCode::NotFound);
        assert_eq!(
            mallory.refused(&FindKey { key: KeySelector::Label(info.label.clone()) }),
            RefusalCode::NotFound
        );
        assert_eq!(mallory.refused(&DeleteKey { key: info.id }), RefusalCode::NotFound);
        let scheme = SignatureScheme::EcdsaP256Sha256;
        assert_eq!(
            mallory.refused(&Sign { key: info.id, scheme, message: b"m" }),
            RefusalCode::NotFound
        );
        let message = handshake();
        let sign =
            TlsSign { key: tls.spki_sha256.unwrap(), scheme, site: "www", message: &message };
        assert_eq!(mallory.refused(&sign), RefusalCode::NotFound);
        assert!(mallory.call(&ListKeys { after: None, limit: 10 }).unwrap().keys.is_empty());
        // The second time the keys are in the cache.
        let mut web = replica.client_of("web");
        web.call(&Sign { key: info.id, scheme, message: b"m" }).unwrap();
        web.call(&sign).unwrap();
    }
    let details = replica.audit.map(&replica.engine, |entry| entry.detail.to_owned());
    let owner = format!("the key belongs to user {}", info.owner);
    assert!(details.contains(&owner), "the audit log names the key's owner");
    // Mallory can use the same label.
    mallory.generate(KeyAlgorithm::P256, Attributes::SIGN, "mine");
}

#[test]
fn key_creation_is_idempotent() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let request = generate(KeyAlgorithm::P256, Attributes::SIGN, "once");
    let created = web.call(&request).unwrap();
    assert_eq!(web.call(&request).unwrap(), created);
    let other = GenerateKey { algorithm: KeyAlgorithm::P384, ..request.clone() };
    assert_eq!(web.refused(&other), RefusalCode::AlreadyExists);
    let same_label = generate(KeyAlgorithm::P256, Attributes::SIGN, "once");
    assert_eq!(web.refused(&same_label), RefusalCode::AlreadyExists);
    assert_eq!(web.call(&ListKeys { after: None, limit: 10 }).unwrap().keys, [created]);
}

#[test]
fn key_lists_are_paginated() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut created: Vec<_> = (0..5)
        .map(|i| web.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, &format!("k{i}")))
        .collect();
    created.sort_by_key(|key| key.id);
    let mut seen = Vec::new();
    let mut after = None;
    loop {
        let page = web.call(&ListKeys { after, limit: 2 }).unwrap();
        after = page.keys.last().map(|key| key.id);
        seen.extend(page.keys);
        if !page.more {
            break;
        }
    }
    assert_eq!(seen, created);
}

#[test]
fn imports_keys_from_other_implementations() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let p256 = p256::SecretKey::generate().to_pkcs8_der().unwrap();
    let p384 = p384::SecretKey::generate().to_pkcs8_der().unwrap();
    let rsa = rsa::PrivateKey::new(&mut SysRng, 2048).unwrap();
    assert_eq!(rsa.n().bit_width(), 2048);
    let rsa = rsa.to_pkcs8_der().unwrap();
    for (pkcs8, algorithm) in [
        (p256.as_bytes(), KeyAlgorithm::P256),
        (p384.as_bytes(), KeyAlgorithm::P384),
        (rsa.as_bytes(), KeyAlgorithm::Rsa2048),
    ] {
        let request = import(pkcs8, algorithm.name());
        let info = web.call(&request).unwrap();
        assert_eq!((info.algorithm, info.attributes.has(Attribute::Local)), (algorithm, false));
        assert_eq!(web.call(&request).unwrap(), info);
        let again = web.call(&import(pkcs8, "again")).unwrap_err();
        assert_eq!(again.code, RefusalCode::AlreadyExists);
        assert!(again.detail.ends_with(&format!("with the label {}", algorithm.name())), "{again}");
        let scheme = algorithm.schemes()[0];
        web.call(&Sign { key: info.id, scheme, message: b"m" }).unwrap();
    }
}

#[test]
fn invalid_and_unsupported_keys_are_not_imported() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let good = p256::SecretKey::generate().to_pkcs8_der().unwrap();
    let good = good.as_bytes();
    // This key has the public key of another key pair.
    let other = p256::SecretKey::generate().to_pkcs8_der().unwrap();
    let mut mixed = good.to_vec();
    let half = mixed.len() - 65;
    mixed[half..].copy_from_slice(&other.as_bytes()[half..]);
    let small = rsa::PrivateKey::new(&mut SysRng, 1024).unwrap().to_pkcs8_der().unwrap();
    let three = rsa::BoxedUint::from(3u8);
    let weak = rsa::PrivateKey::new_with_exp(&mut SysRng, 2048, three).unwrap();
    let weak = weak.to_pkcs8_der().unwrap();
    for bad in [
        &[][..],
        b"-----BEGIN PRIVATE KEY-----",
        &good[..good.len() - 1],
        &[good, &[0]].concat(),
        &mixed,
        small.as_bytes(),
        weak.as_bytes(),
    ] {
        assert_eq!(web.refused(&import(bad, "bad")), RefusalCode::InvalidKey);
    }
    assert_eq!(web.refused(&import(&[0x30; 8193], "bad")), RefusalCode::Malformed);
}
