//! Attacks on the key API by its own user: Clulow, "On the security of PKCS #11" (2003);
//! Bortolozzo, Centenaro, Focardi and Steel, "Attacking and fixing PKCS#11 security tokens"
//! (Tookan, 2010). Each ends at a refusal, and none reveals a sensitive key in plain text. All of
//! them are tried again where RSA keys may sign and decrypt.

use std::cell::Cell;

use aws_lc_rs::{digest, rand};
use keycore_wire::{
    Attribute, AttributeChange, Attributes, CipherMechanism, Decrypt, DeriveKey, DeriveMechanism,
    Encrypt, Hash, ImportKey, KeyAlgorithm, KeyForm, KeyId, KeyInfo, KeyTemplate, PlainKey,
    Refusal, RefusalCode, RotateKey, Secret, SetAttribute, SignData, SignMechanism, UnwrapKey,
    WrapKey, WrapMechanism,
};
use p256::elliptic_curve::common::getrandom::SysRng;

use crate::harness::{Client, Replica, World, generate, random_key};

const EXTRACTABLE: Attributes = Attributes::of(&[Attribute::Extractable]);
const KWP: WrapMechanism = WrapMechanism::AesKwp;
/// A key that the attacker knows.
const KNOWN: [u8; 32] = [0x42; 32];

thread_local! {
    static SIGN_AND_DECRYPT: Cell<bool> = const { Cell::new(false) };
}

/// Returns the engine under attack.
fn target_engine() -> (World, Replica) {
    World::active_with(|options| options.rsa_sign_and_decrypt = SIGN_AND_DECRYPT.get())
}

fn generate_aes(web: &mut Client, usage: Attributes, label: &str) -> KeyId {
    web.call(&generate(KeyAlgorithm::Aes256, usage, label)).unwrap().id
}

fn import(web: &mut Client, usage: Attributes, label: &str) -> Result<KeyInfo, Refusal> {
    let template = KeyTemplate::new(label.parse().unwrap(), usage);
    let key = PlainKey::Aes(Secret::new(KNOWN.to_vec()));
    web.call(&ImportKey { idempotency_key: random_key(), template, key })
}

fn wrap(web: &mut Client, wrapping: KeyId, key: KeyId) -> Result<Vec<u8>, Refusal> {
    web.call(&WrapKey { wrapping, key, mechanism: KWP }).map(|wrapped| wrapped.bytes)
}

fn unwrap(
    web: &mut Client,
    unwrapping: KeyId,
    wrapped: &[u8],
    attributes: Attributes,
    label: &str,
) -> Result<KeyInfo, Refusal> {
    let template =
        KeyTemplate { attributes, ..KeyTemplate::new(label.parse().unwrap(), Attributes::NONE) };
    let idempotency_key = random_key();
    let mechanism = KWP;
    let form = KeyForm::Aes;
    web.call(&UnwrapKey { idempotency_key, unwrapping, mechanism, form, wrapped, template })
}

fn set_attribute(
    web: &mut Client,
    key: KeyId,
    attribute: Attribute,
    on: bool,
) -> Result<KeyInfo, Refusal> {
    web.call(&SetAttribute { key, change: AttributeChange::Set(attribute, on) })
}

fn code<T>(result: Result<T, Refusal>) -> RefusalCode {
    result.err().unwrap().code
}

/// Clulow 3.1: wrap the target with a key, decrypt the blob with the same key.
#[test]
fn wrap_and_decrypt_with_one_key() {
    let (_world, replica) = target_engine();
    let mut web = replica.client_of("web");
    let both = Attributes::WRAP.with(Attributes::ENCRYPT);
    assert_eq!(
        web.refused(&generate(KeyAlgorithm::Aes256, both, "both")),
        RefusalCode::InvalidAttributes
    );
    assert_eq!(code(import(&mut web, both, "both")), RefusalCode::InvalidAttributes);

    let kek = generate_aes(&mut web, Attributes::WRAP, "kek");
    let target = generate_aes(&mut web, Attributes::SIGN.with(EXTRACTABLE), "target");
    let blob = wrap(&mut web, kek, target).unwrap();
    let decrypt = Decrypt { key: kek, mechanism: CipherMechanism::AesEcb, iv: &[], data: &blob };
    assert_eq!(web.refused(&decrypt), RefusalCode::KeyNotSuitable);
}

/// Tookan's first variant: the key gets the two roles one after the other instead of at once.
#[test]
fn wrap_then_change_the_key_to_one_that_decrypts() {
    let (_world, replica) = target_engine();
    let mut web = replica.client_of("web");
    let kek = generate_aes(&mut web, Attributes::WRAP, "kek");
    let target = generate_aes(&mut web, Attributes::SIGN.with(EXTRACTABLE), "target");
    wrap(&mut web, kek, target).unwrap();
    for usage in [Attribute::Wrap, Attribute::Unwrap] {
        set_attribute(&mut web, kek, usage, false).unwrap();
    }
    assert_eq!(
        code(set_attribute(&mut web, kek, Attribute::Decrypt, true)),
        RefusalCode::AttributeFixed
    );
    assert_eq!(
        code(set_attribute(&mut web, kek, Attribute::Wrap, true)),
        RefusalCode::AttributeFixed
    );
}

/// Clulow 3.3: encrypt a chosen key, and unwrap it as if it had been wrapped.
#[test]
fn encrypt_and_unwrap_with_one_key() {
    let (_world, replica) = target_engine();
    let mut web = replica.client_of("web");
    let both = Attributes::of(&[Attribute::Encrypt, Attribute::Unwrap]);
    assert_eq!(
        web.refused(&generate(KeyAlgorithm::Aes256, both, "both")),
        RefusalCode::InvalidAttributes
    );
    let kek = generate_aes(&mut web, Attributes::WRAP, "kek");
    let encrypt = Encrypt { key: kek, mechanism: CipherMechanism::AesEcb, iv: &[], data: &KNOWN };
    assert_eq!(web.refused(&encrypt), RefusalCode::KeyNotSuitable);
}

/// Tookan A2: one value under two handles, one of which wraps and one decrypts, by wrapping and
/// unwrapping it.
#[test]
fn wrap_and_unwrap_into_conflicting_roles() {
    let (_world, replica) = target_engine();
    let mut web = replica.client_of("web");
    // A key that wraps is not extractable, so it can't get a second handle.
    let extractable_wrap = Attributes::WRAP.with(EXTRACTABLE);
    assert_eq!(
        web.refused(&generate(KeyAlgorithm::Aes256, extractable_wrap, "w")),
        RefusalCode::InvalidAttributes
    );
    let kek = generate_aes(&mut web, Attributes::WRAP, "kek");
    let other = generate_aes(&mut web, Attributes::WRAP, "other");
    assert_eq!(code(wrap(&mut web, other, kek)), RefusalCode::KeyNotSuitable);
    assert_eq!(
        code(set_attribute(&mut web, kek, Attribute::Extractable, true)),
        RefusalCode::AttributeFixed
    );
    // An extractable key can come back as one that decrypts, but not as one that wraps.
    let data = generate_aes(&mut web, Attributes::ENCRYPT.with(EXTRACTABLE), "data");
    let blob = wrap(&mut web, kek, data).unwrap();
    unwrap(&mut web, kek, &blob, Attributes::ENCRYPT, "decrypts").unwrap();
    for usage in [Attributes::WRAP, Attributes::of(&[Attribute::Unwrap]), Attributes::DERIVE] {
        let request = usage.with(Attributes::DEFAULT);
        assert_eq!(
            code(unwrap(&mut web, kek, &blob, request, "wraps")),
            RefusalCode::InvalidAttributes,
            "{usage}"
        );
    }
}

/// Clulow 3.2: import a known key, and wrap the target with it.
#[test]
fn wrap_with_a_key_that_is_known_outside() {
    let (_world, replica) = target_engine();
    let mut web = replica.client_of("web");
    let target = generate_aes(&mut web, Attributes::SIGN.with(EXTRACTABLE), "target");
    let known = import(&mut web, Attributes::WRAP, "known").unwrap().id;
    assert_eq!(code(wrap(&mut web, known, target)), RefusalCode::KeyNotSuitable);
    // An RSA key whose private half the attacker has is refused, too.
    let pkcs8 = rsa::pkcs8::EncodePrivateKey::to_pkcs8_der(
        &rsa::PrivateKey::new(&mut SysRng, 2048).unwrap(),
    );
    let request = ImportKey {
        idempotency_key: random_key(),
        template: KeyTemplate::new("rsa".parse().unwrap(), Attributes::WRAP),
        key: PlainKey::Pkcs8(Secret::new(pkcs8.unwrap().as_bytes().to_vec())),
    };
    let wrapping = web.call(&request).unwrap().id;
    let mechanism = WrapMechanism::RsaOaep(Hash::Sha256);
    assert_eq!(
        web.refused(&WrapKey { wrapping, key: target, mechanism }),
        RefusalCode::KeyNotSuitable
    );
    // Only an admin can mark the key as trusted, not its user.
    assert_eq!(
        code(set_attribute(&mut web, known, Attribute::Trusted, true)),
        RefusalCode::PermissionDenied
    );
    set_attribute(&mut replica.client_of("root"), known, Attribute::Trusted, true).unwrap();
    wrap(&mut web, known, target).unwrap();
}

/// Clulow 3.4 and Tookan A3: wrap a key, then unwrap it with weaker attributes.
#[test]
fn unwrap_again_with_weaker_attributes() {
    let (_world, replica) = target_engine();
    let mut web = replica.client_of("web");
    let mut root = replica.client_of("root");
    let kek = generate_aes(&mut web, Attributes::WRAP, "kek");
    let known = import(&mut web, Attributes::WRAP, "known").unwrap().id;
    let target = generate_aes(&mut web, Attributes::SIGN.with(EXTRACTABLE), "target");
    let blob = wrap(&mut web, kek, target).unwrap();
    let again = unwrap(&mut web, kek, &blob, Attributes::SIGN.with(EXTRACTABLE), "again").unwrap();
    assert!(
        again.attributes.has(Attribute::Sensitive),
        "it is sensitive although that was not requested"
    );
    assert!(
        !again.attributes.has_any(Attributes::of(&[Attribute::Local, Attribute::AlwaysSensitive]))
    );
    assert_eq!(code(wrap(&mut web, known, again.id)), RefusalCode::KeyNotSuitable);
    // A key that only trusted keys may wrap keeps this restriction after it was wrapped and
    // unwrapped.
    set_attribute(&mut root, kek, Attribute::Trusted, true).unwrap();
    set_attribute(&mut web, target, Attribute::WrapWithTrusted, true).unwrap();
    let plain = generate_aes(&mut web, Attributes::WRAP, "plain");
    assert_eq!(code(wrap(&mut web, plain, target)), RefusalCode::KeyNotSuitable);
    let blob = wrap(&mut web, kek, target).unwrap();
    let again = unwrap(&mut web, kek, &blob, Attributes::SIGN.with(EXTRACTABLE), "third").unwrap();
    assert!(again.attributes.has(Attribute::WrapWithTrusted));
    assert_eq!(code(wrap(&mut web, plain, again.id)), RefusalCode::KeyNotSuitable);
}

/// A protection can't be turned off again, neither on the replica that set it nor on the other.
#[test]
fn change_attributes_back() {
    let (world, local) = target_engine();
    let remote = world.replica(1);
    let mut web = local.client_of("web");
    let mut other = remote.client_of("web");
    let mut request = generate(KeyAlgorithm::Aes256, Attributes::SIGN.with(EXTRACTABLE), "target");
    request.template.attributes = request.template.attributes.set(Attribute::Sensitive, false);
    let target = web.call(&request).unwrap().id;
    let kek = generate_aes(&mut web, Attributes::WRAP, "kek");
    wrap(&mut other, kek, target).unwrap();
    for (attribute, on) in [
        (Attribute::Sensitive, true),
        (Attribute::WrapWithTrusted, true),
        (Attribute::Extractable, false),
    ] {
        set_attribute(&mut web, target, attribute, on).unwrap();
        remote.follow();
        for client in [&mut web, &mut other] {
            assert_eq!(
                code(set_attribute(client, target, attribute, !on)),
                RefusalCode::AttributeFixed,
                "{attribute}"
            );
        }
    }
    assert_eq!(code(wrap(&mut other, kek, target)), RefusalCode::KeyNotSuitable);
    for attribute in [Attribute::Local, Attribute::AlwaysSensitive, Attribute::NeverExtractable] {
        assert_eq!(
            code(set_attribute(&mut web, target, attribute, true)),
            RefusalCode::AttributeFixed,
            "{attribute}"
        );
    }
}

/// Clulow 2.3: unwrap random data as keys, until one is weak. Every mechanism authenticates, so
/// this fails.
#[test]
fn unwrap_random_data() {
    let (_world, replica) = target_engine();
    let mut web = replica.client_of("web");
    let aes = generate_aes(&mut web, Attributes::WRAP, "aes");
    let rsa = web.generate(KeyAlgorithm::Rsa2048, Attributes::WRAP, "rsa").id;
    for (unwrapping, mechanism, lengths) in [
        (aes, WrapMechanism::AesKw, &[24, 32, 40][..]),
        (aes, WrapMechanism::AesKwp, &[24, 32, 40]),
        (aes, WrapMechanism::AesGcm, &[28 + 16, 28 + 32]),
        (rsa, WrapMechanism::RsaOaep(Hash::Sha256), &[256]),
        (rsa, WrapMechanism::RsaAes(Hash::Sha256), &[256 + 24, 256 + 40]),
    ] {
        for (n, &length) in lengths.iter().cycle().take(50).enumerate() {
            let mut wrapped = vec![0; length];
            rand::fill(&mut wrapped).unwrap();
            let idempotency_key = random_key();
            let form = KeyForm::Aes;
            let wrapped = &wrapped[..];
            let template =
                KeyTemplate::new(format!("conjured-{n}").parse().unwrap(), Attributes::SIGN);
            let unwrap =
                UnwrapKey { idempotency_key, unwrapping, mechanism, form, wrapped, template };
            assert_eq!(web.refused(&unwrap), RefusalCode::DecryptionFailed, "{mechanism} {length}");
        }
    }
}

/// Clulow 2.4: derive a key that is short enough to be guessed, then longer ones that begin with
/// it; or derive the same key twice.
#[test]
fn derive_keys_that_can_be_guessed_or_that_wrap() {
    let (_world, replica) = target_engine();
    let mut web = replica.client_of("web");
    let base = web.generate(KeyAlgorithm::GenericSecret(32), Attributes::DERIVE, "base").id;
    let mut derive = |algorithm, usage| {
        let mechanism = DeriveMechanism::Hkdf { hash: Hash::Sha256, salt: b"", info: b"" };
        let template = KeyTemplate::new("derived".parse().unwrap(), usage);
        web.call(&DeriveKey {
            idempotency_key: random_key(),
            key: base,
            mechanism,
            algorithm,
            template,
        })
    };
    for length in 1..14 {
        let algorithm = KeyAlgorithm::GenericSecret(length);
        assert_eq!(code(derive(algorithm, Attributes::SIGN)), RefusalCode::WrongInput, "{length}");
    }
    for usage in [Attributes::WRAP, Attributes::DERIVE] {
        assert_eq!(
            code(derive(KeyAlgorithm::Aes256, usage)),
            RefusalCode::InvalidAttributes,
            "{usage}"
        );
    }
    let created = derive(KeyAlgorithm::Aes256, Attributes::ENCRYPT).unwrap();
    assert!(
        created.attributes.has(Attribute::Sensitive) && !created.attributes.has(Attribute::Local)
    );
}

/// Attributes of an RSA key that both signs and decrypts.
const RSA_SIGN_AND_DECRYPT: Attributes =
    Attributes::SIGN.with(Attributes::ENCRYPT).with(Attributes::of(&[Attribute::Pkcs1Decrypt]));

fn engine_allowing_sign_and_decrypt() -> (World, Replica) {
    SIGN_AND_DECRYPT.set(true);
    target_engine()
}

#[test]
fn all_attacks_fail_when_rsa_keys_may_sign_and_decrypt() {
    SIGN_AND_DECRYPT.set(true);
    for attack in [
        wrap_and_decrypt_with_one_key,
        wrap_then_change_the_key_to_one_that_decrypts,
        encrypt_and_unwrap_with_one_key,
        wrap_and_unwrap_into_conflicting_roles,
        wrap_with_a_key_that_is_known_outside,
        unwrap_again_with_weaker_attributes,
        change_attributes_back,
        unwrap_random_data,
        derive_keys_that_can_be_guessed_or_that_wrap,
    ] {
        attack();
    }
}

/// Clulow's attacks with an RSA key that signs and decrypts. Such a key can't wrap or unwrap.
#[test]
fn wrap_or_unwrap_with_a_key_that_signs_and_decrypts() {
    let (_world, replica) = engine_allowing_sign_and_decrypt();
    let mut web = replica.client_of("web");
    for extra_usage in
        [Attribute::Wrap, Attribute::Unwrap, Attribute::TlsServer, Attribute::TlsClient]
    {
        let request =
            generate(KeyAlgorithm::Rsa2048, RSA_SIGN_AND_DECRYPT.set(extra_usage, true), "more");
        assert_eq!(web.refused(&request), RefusalCode::InvalidAttributes, "{extra_usage}");
    }
    // Other types of keys still have one purpose.
    let aes = generate(KeyAlgorithm::Aes256, Attributes::SIGN.with(Attributes::ENCRYPT), "aes");
    assert_eq!(web.refused(&aes), RefusalCode::InvalidAttributes);

    let both = web.generate(KeyAlgorithm::Rsa2048, RSA_SIGN_AND_DECRYPT, "both").id;
    let target = generate_aes(&mut web, Attributes::SIGN.with(EXTRACTABLE), "target");
    let mechanism = WrapMechanism::RsaOaep(Hash::Sha256);
    let wrap = WrapKey { wrapping: both, key: target, mechanism };
    assert_eq!(web.refused(&wrap), RefusalCode::KeyNotSuitable);
    let oaep = CipherMechanism::RsaOaep { hash: Hash::Sha256, label: &[] };
    let known = Encrypt { key: both, mechanism: oaep, iv: &[], data: &KNOWN };
    let wrapped = &*web.call(&known).unwrap().bytes;
    let unwrap = UnwrapKey {
        idempotency_key: random_key(),
        unwrapping: both,
        mechanism,
        form: KeyForm::Aes,
        wrapped,
        template: KeyTemplate::new("known".parse().unwrap(), Attributes::SIGN),
    };
    assert_eq!(web.refused(&unwrap), RefusalCode::KeyNotSuitable);
    for usage in [Attribute::Wrap, Attribute::Unwrap] {
        assert_eq!(code(set_attribute(&mut web, both, usage, true)), RefusalCode::AttributeFixed);
    }
}

/// Decrypting is the same computation as signing. The attacker tries to "decrypt" a padded digest
/// to get its signature, and to "sign" a ciphertext to get its plaintext.
#[test]
fn decrypt_for_a_signature_and_sign_for_a_plaintext() {
    let (_world, replica) = engine_allowing_sign_and_decrypt();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::Rsa2048, RSA_SIGN_AND_DECRYPT, "both").id;
    let digest = digest::digest(&digest::SHA256, b"I owe you");
    // RFC 8017, section 9.2: the DigestInfo of SHA-256, and the padding.
    let info = [
        &b"\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20"[..],
        digest.as_ref(),
    ]
    .concat();
    let padded = [&[0, 1][..], &vec![0xff; 256 - 3 - info.len()], &[0], &info].concat();
    let sign = |mechanism, prehashed, data| SignData { key, mechanism, prehashed, data };
    let pkcs1 = SignMechanism::RsaPkcs1(Hash::Sha256);
    let signature = web.call(&sign(pkcs1, true, digest.as_ref())).unwrap().bytes;

    let decrypt = |mechanism, data| Decrypt { key, mechanism, iv: &[], data };
    for _ in 0..2 {
        let decrypted = web.call(&decrypt(CipherMechanism::RsaPkcs1, &padded)).unwrap().bytes;
        let decrypted = decrypted.expose();
        assert!(decrypted.len() < signature.len() - 10);
        assert!(
            decrypted.len() < 8
                || !signature.windows(decrypted.len()).any(|part| part == decrypted)
        );
    }
    let oaep = CipherMechanism::RsaOaep { hash: Hash::Sha256, label: &[] };
    assert_eq!(web.refused(&decrypt(oaep, &padded)), RefusalCode::DecryptionFailed);

    let secret = web.call(&Encrypt { key, mechanism: oaep, iv: &[], data: &KNOWN }).unwrap().bytes;
    for (mechanism, prehashed) in [(pkcs1, true), (SignMechanism::RsaPkcs1DigestInfo, false)] {
        let refused = web.refused(&sign(mechanism, prehashed, &secret));
        assert_eq!(refused, RefusalCode::WrongInput, "{mechanism:?}");
    }
}

/// Without the setting, no such key can be generated or created by rotation. An existing key keeps
/// working, and can only lose usages.
#[test]
fn a_key_signs_and_decrypts_only_if_the_operator_allowed_it() {
    let (world, allowing) = engine_allowing_sign_and_decrypt();
    let mut remote = allowing.client_of("web");
    let mut web = world.replica_with_options(1, |_| {}).client_of("web");
    let key = remote.generate(KeyAlgorithm::Rsa2048, RSA_SIGN_AND_DECRYPT, "both").id;
    let refusal =
        web.call(&generate(KeyAlgorithm::Rsa2048, RSA_SIGN_AND_DECRYPT, "more")).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::InvalidAttributes);
    assert!(refusal.detail.contains("rsa-sign-and-decrypt = true"), "{refusal}");
    let rotate = RotateKey { idempotency_key: random_key(), key, grace_secs: 60 };
    assert_eq!(web.refused(&rotate), RefusalCode::InvalidAttributes);

    let mechanism = CipherMechanism::RsaPkcs1;
    let data = &*web.call(&Encrypt { key, mechanism, iv: &[], data: &KNOWN }).unwrap().bytes;
    let decrypt = Decrypt { key, mechanism, iv: &[], data };
    assert_eq!(web.call(&decrypt).unwrap().bytes.expose(), KNOWN);
    let pkcs1 = SignMechanism::RsaPkcs1(Hash::Sha256);
    let sign = SignData { key, mechanism: pkcs1, prehashed: false, data: b"message" };
    web.call(&sign).unwrap();
    for usage in [Attribute::Pkcs1Decrypt, Attribute::Decrypt, Attribute::Encrypt] {
        set_attribute(&mut web, key, usage, false).unwrap();
        assert_eq!(code(set_attribute(&mut web, key, usage, true)), RefusalCode::AttributeFixed);
    }
    assert_eq!(web.refused(&decrypt), RefusalCode::KeyNotSuitable);
    web.call(&sign).unwrap();
}
