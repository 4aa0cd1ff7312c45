//! Imported versions, and decryption with subkeys.

use data_encoding::HEXLOWER;
use keycore_wire::{
    AddKeyVersion, Attribute, Attributes, AuditContext, CipherMechanism, CreateKey, Decrypt,
    DecryptWithSubkey, ImportKey, KeyAlgorithm, KeyId, KeyOptions, KeySource, KeyTemplate,
    PlainKey, ReEncrypt, ReEncryptFromSubkey, RefusalCode, Secret,
};

use crate::harness::{Client, World, generate, random_key};
use crate::key_versions::{DATA, GCM, aes, decrypt, encrypt, ids, rotate_and_keep};

/// From Python's cryptography: `HKDF(SHA256(), 32, None, b"tenant")`, then `AESGCM`.
const SUBKEY_CIPHERTEXT: &[u8] =
    b"2472435d6df83b8840c339b001f248a77c41fbf169fb25b8b1290833af42b9a81c";

fn material(byte: u8, length: usize) -> PlainKey {
    PlainKey::Aes(Secret::new(vec![byte; length]))
}

fn import(client: &mut Client, label: &str, byte: u8) -> KeyId {
    let template = KeyTemplate::new(label.parse().unwrap(), Attributes::ENCRYPT);
    let request = ImportKey { idempotency_key: random_key(), template, key: material(byte, 32) };
    client.call(&request).unwrap().id
}

pub(crate) fn add_version(key: KeyId, material: Option<PlainKey>) -> AddKeyVersion {
    AddKeyVersion { idempotency_key: random_key(), key, material }
}

#[test]
fn imported_versions_are_kept_and_followed_by_generated_ones() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let first = import(&mut web, "k", 1);
    let elsewhere = import(&mut web, "elsewhere", 2);
    let sealed = [first, elsewhere].map(|key| web.call(&encrypt(key)).unwrap());

    let request = add_version(first, Some(material(2, 32)));
    let second = web.call(&request).unwrap();
    assert_eq!(web.call(&request).unwrap(), second, "sent twice");
    let other_material = AddKeyVersion { material: Some(material(3, 32)), ..request };
    assert_eq!(web.refused(&other_material), RefusalCode::AlreadyExists);
    assert!(!second.attributes.has(Attribute::Local));
    assert!(!second.attributes.has(Attribute::NeverExtractable));
    assert_eq!(web.refused(&encrypt(first)), RefusalCode::KeyNotSuitable);
    assert_eq!(web.refused(&rotate_and_keep(second.id)), RefusalCode::AttributeFixed);

    let third = web.call(&add_version(second.id, None)).unwrap();
    assert!(third.is_confined());
    assert_eq!(ids(&mut web, first), [first, second.id, third.id]);
    for (key, sealed) in [first, second.id].into_iter().zip(&sealed) {
        assert_eq!(web.call(&decrypt(key, sealed)).unwrap().bytes.expose(), DATA);
    }
}

#[test]
fn an_imported_version_needs_an_imported_key_of_its_algorithm() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    for (key, length, code) in [
        (aes(&mut web, "generated"), 32, RefusalCode::AttributeFixed),
        (import(&mut web, "imported", 1), 16, RefusalCode::InvalidKey),
    ] {
        assert_eq!(web.refused(&add_version(key, Some(material(2, length)))), code);
        assert_eq!(ids(&mut web, key), [key]);
    }
}

#[test]
fn a_subkey_decrypts_only_with_its_info_and_only_with_gcm() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = import(&mut web, "k", 1);
    let to = aes(&mut web, "to");
    let data = &HEXLOWER.decode(SUBKEY_CIPHERTEXT).unwrap();
    let context = AuditContext::default();
    let from = Decrypt { key, mechanism: GCM, iv: &[0; 12], data };
    let with = |info, mechanism| DecryptWithSubkey {
        context,
        request: Decrypt { mechanism, ..from.clone() },
        info,
    };
    assert_eq!(web.call(&with(b"tenant", GCM)).unwrap().bytes.expose(), DATA);
    assert_eq!(web.refused(&with(b"others", GCM)), RefusalCode::DecryptionFailed);
    let unauthenticated = with(b"tenant", CipherMechanism::AesCtr);
    assert_eq!(web.refused(&unauthenticated), RefusalCode::MechanismNotOffered);

    let request = ReEncrypt { context, from: from.clone(), to, mechanism: GCM };
    let moved = web.call(&ReEncryptFromSubkey { request, info: b"tenant" }).unwrap();
    assert_eq!(web.call(&decrypt(to, &moved)).unwrap().bytes.expose(), DATA);
}

#[test]
fn a_restricted_key_has_no_subkeys_but_can_be_the_destination() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut options = KeyOptions::default();
    options.restrictions.mechanisms = vec![GCM.to_string()];
    let source = KeySource::Generate(generate(KeyAlgorithm::Aes256, Attributes::ENCRYPT, "to"));
    let to = web.call(&CreateKey { source, options }).unwrap().key.info.id;
    let data = &HEXLOWER.decode(SUBKEY_CIPHERTEXT).unwrap();
    let context = AuditContext::default();
    let from = |key| Decrypt { key, mechanism: GCM, iv: &[0; 12], data };
    let re_encrypt = |key| ReEncryptFromSubkey {
        request: ReEncrypt { context, from: from(key), to, mechanism: GCM },
        info: b"tenant",
    };
    let unrestricted = import(&mut web, "k", 1);
    web.call(&re_encrypt(unrestricted)).unwrap();
    assert_eq!(web.refused(&re_encrypt(to)), RefusalCode::MechanismNotOffered);
    let decrypt = DecryptWithSubkey { context, request: from(to), info: b"tenant" };
    assert_eq!(web.refused(&decrypt), RefusalCode::MechanismNotOffered);
}
