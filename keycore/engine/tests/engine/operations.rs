//! Key operations other than TLS handshakes. Each mechanism is checked against another
//! implementation or the inverse operation, along with its required attributes.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1, UnparsedPublicKey};
use keycore_wire::{
    Attribute, Attributes, CipherMechanism, Decrypt, DeriveKey, DeriveMechanism, Digest,
    EcdsaEncoding, Encrypt, GenerateKey, Hash, ImportKey, KeyAlgorithm, KeyForm, KeyId,
    KeyTemplate, PlainKey, RefusalCode, Secret, SignData, SignMechanism, Signer, UnwrapKey,
    VerifyData, WrapKey, WrapMechanism,
};
use p256::ecdsa::signature::hazmat::PrehashVerifier;
use p256::elliptic_curve::common::getrandom::SysRng;
use p256::pkcs8::DecodePublicKey;
use rsa::{Pkcs1v15Sign, Pss};
use sha2::{Digest as _, Sha256, Sha384, Sha512};

use crate::harness::{Client, World, random_key};

const MESSAGE: &[u8] = b"what is to be signed";
const EXTRACTABLE: Attributes = Attributes::of(&[Attribute::Extractable]);

fn template(label: &str, usage: Attributes) -> KeyTemplate {
    KeyTemplate::new(label.parse().unwrap(), usage)
}

fn create_key(web: &mut Client, algorithm: KeyAlgorithm, usage: Attributes, label: &str) -> KeyId {
    let template = template(label, usage);
    web.call(&GenerateKey { idempotency_key: random_key(), algorithm, template }).unwrap().id
}

fn import(web: &mut Client, key: PlainKey, usage: Attributes, label: &str) -> KeyId {
    let template = template(label, usage);
    web.call(&ImportKey { idempotency_key: random_key(), template, key }).unwrap().id
}

fn spki(web: &mut Client, key: KeyId) -> Vec<u8> {
    let key = keycore_wire::KeySelector::Id(key);
    web.call(&keycore_wire::PublicKey { key }).unwrap().spki
}

fn digest(hash: Hash, message: &[u8]) -> Vec<u8> {
    match hash {
        Hash::Sha256 => Sha256::digest(message).to_vec(),
        Hash::Sha384 => Sha384::digest(message).to_vec(),
        Hash::Sha512 => Sha512::digest(message).to_vec(),
        other => panic!("{other} is not used here"),
    }
}

/// Signs the message and its digest, has the engine verify both signatures, and passes them to
/// `accept`.
fn sign_and_verify(
    web: &mut Client,
    key: KeyId,
    mechanism: SignMechanism,
    hash: Option<Hash>,
    accept: &dyn Fn(&[u8]),
) {
    let digest = hash.map(|hash| digest(hash, MESSAGE));
    for (prehashed, data) in [(false, Some(MESSAGE)), (true, digest.as_deref())] {
        let Some(data) = data else { continue };
        let signature = web.call(&SignData { key, mechanism, prehashed, data }).unwrap().bytes;
        accept(&signature);
        let public = spki(web, key);
        for signer in [Signer::Key(key), Signer::PublicKey(&public)] {
            let mut verify =
                VerifyData { signer, mechanism, prehashed, data, signature: &signature };
            web.call(&verify).unwrap();
            let other = vec![7; data.len()];
            verify.data = &other;
            assert_eq!(web.refused(&verify), RefusalCode::WrongSignature, "{mechanism}");
        }
    }
}

#[test]
fn rsa_pss_signatures_verify_whatever_the_length_of_their_salt() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let private = rsa::PrivateKey::new(&mut SysRng, 2048).unwrap();
    let public = rsa::pkcs8::EncodePublicKey::to_public_key_der(&private.to_public_key()).unwrap();
    let hashed = digest(Hash::Sha256, MESSAGE);
    // Lengths of the salt: none, Java's default, that of the hash, and the longest that fits, which
    // OpenSSL uses.
    for salt in [0, 20, 32, 256 - 32 - 2] {
        if cfg!(feature = "fips") && salt != 32 {
            continue;
        }
        let padding = Pss::<Sha256>::new_with_salt(salt);
        let mut signature = private.sign_with_rng(&mut SysRng, padding, &hashed).unwrap();
        let verify = |data: &'static [u8], signature: &[u8], web: &mut Client| {
            let signer = Signer::PublicKey(public.as_bytes());
            let mechanism = SignMechanism::RsaPss(Hash::Sha256);
            web.call(&VerifyData { signer, mechanism, prehashed: false, data, signature })
                .map_err(|refusal| refusal.code)
        };
        verify(MESSAGE, &signature, &mut web)
            .unwrap_or_else(|code| panic!("salt of {salt}: {code:?}"));
        assert_eq!(
            verify(b"another message", &signature, &mut web),
            Err(RefusalCode::WrongSignature)
        );
        signature[100] ^= 1;
        assert_eq!(verify(MESSAGE, &signature, &mut web), Err(RefusalCode::WrongSignature));
        assert_eq!(verify(MESSAGE, &[0xff; 256], &mut web), Err(RefusalCode::WrongSignature));
    }
}

#[test]
fn decrypting_with_a_successor_key_hints_at_the_old_key() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let old = create_key(&mut web, KeyAlgorithm::Aes256, Attributes::ENCRYPT, "data");
    let mechanism = CipherMechanism::AesGcm { aad: b"" };
    let output = web.call(&Encrypt { key: old, mechanism, iv: b"", data: MESSAGE }).unwrap();
    let rotate =
        keycore_wire::RotateKey { idempotency_key: random_key(), key: old, grace_secs: 60 };
    let new = web.call(&rotate).unwrap().id;
    let decrypt = |key| Decrypt { key, mechanism, iv: &output.iv, data: &output.bytes };
    let refusal = web.call(&decrypt(new)).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::DecryptionFailed);
    assert!(refusal.detail.contains(&format!("id:{old}")), "{refusal}");
    assert_eq!(web.call(&decrypt(old)).unwrap().bytes.expose(), MESSAGE);
    // For a key that did not replace another there is no such hint.
    let other = create_key(&mut web, KeyAlgorithm::Aes256, Attributes::ENCRYPT, "other");
    assert_eq!(web.call(&decrypt(other)).unwrap_err().detail, "it does not decrypt under this key");
}

#[test]
fn rsa_signatures_are_accepted_by_another_implementation() {
    type VerifyPss = fn(&rsa::PublicKey, &[u8], &[u8]) -> rsa::Result<()>;
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = create_key(&mut web, KeyAlgorithm::Rsa2048, Attributes::SIGN, "rsa");
    let public = rsa::PublicKey::from_public_key_der(&spki(&mut web, key)).unwrap();
    for (hash, pkcs1, pss) in [
        (
            Hash::Sha256,
            Pkcs1v15Sign::new::<Sha256>(),
            rsa::PublicKey::pss_verify_prehash::<Sha256> as VerifyPss,
        ),
        (Hash::Sha384, Pkcs1v15Sign::new::<Sha384>(), rsa::PublicKey::pss_verify_prehash::<Sha384>),
        (Hash::Sha512, Pkcs1v15Sign::new::<Sha512>(), rsa::PublicKey::pss_verify_prehash::<Sha512>),
    ] {
        let hashed = digest(hash, MESSAGE);
        let mut info = pkcs1.prefix.to_vec();
        info.extend_from_slice(&hashed);
        sign_and_verify(&mut web, key, SignMechanism::RsaPkcs1(hash), Some(hash), &|signature| {
            public.verify(pkcs1.clone(), &hashed, signature).unwrap();
        });
        let signature = web
            .call(&SignData {
                key,
                mechanism: SignMechanism::RsaPss(hash),
                prehashed: false,
                data: MESSAGE,
            })
            .unwrap();
        pss(&public, &hashed, &signature.bytes).unwrap();
        sign_and_verify(&mut web, key, SignMechanism::RsaPss(hash), Some(hash), &|_| {});

        let mechanism = SignMechanism::RsaPkcs1DigestInfo;
        let signature =
            web.call(&SignData { key, mechanism, prehashed: false, data: &info }).unwrap();
        public.verify(pkcs1.clone(), &hashed, &signature.bytes).unwrap();
        info.push(0);
        let trailing = SignData { key, mechanism, prehashed: false, data: &info };
        assert_eq!(web.refused(&trailing), RefusalCode::WrongInput);
    }
    for hash in [Hash::Sha1, Hash::Sha224] {
        for mechanism in [SignMechanism::RsaPkcs1(hash), SignMechanism::RsaPss(hash)] {
            let sign = SignData { key, mechanism, prehashed: false, data: MESSAGE };
            assert_eq!(web.refused(&sign), RefusalCode::MechanismNotOffered);
        }
    }
}

#[test]
fn ecdsa_accepts_every_hash_on_every_curve() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let p256 = create_key(&mut web, KeyAlgorithm::P256, Attributes::SIGN, "p256");
    let p384 = create_key(&mut web, KeyAlgorithm::P384, Attributes::SIGN, "p384");
    let p521 = create_key(&mut web, KeyAlgorithm::P521, Attributes::SIGN, "p521");
    let k256 = create_key(&mut web, KeyAlgorithm::Secp256k1, Attributes::SIGN, "k256");
    let public_256 = p256::ecdsa::VerifyingKey::from_public_key_der(&spki(&mut web, p256)).unwrap();
    let public_384 = p384::ecdsa::VerifyingKey::from_public_key_der(&spki(&mut web, p384)).unwrap();
    for hash in [Hash::Sha256, Hash::Sha384, Hash::Sha512] {
        let hashed = digest(hash, MESSAGE);
        let der = SignMechanism::Ecdsa(hash, EcdsaEncoding::Der);
        let fixed = SignMechanism::Ecdsa(hash, EcdsaEncoding::Fixed);
        sign_and_verify(&mut web, p256, der, Some(hash), &|signature| {
            let signature = p256::ecdsa::Signature::from_der(signature).unwrap();
            public_256.verify_prehash(&hashed, &signature).unwrap();
        });
        sign_and_verify(&mut web, p256, fixed, Some(hash), &|signature| {
            let signature = p256::ecdsa::Signature::from_slice(signature).unwrap();
            public_256.verify_prehash(&hashed, &signature).unwrap();
        });
        sign_and_verify(&mut web, p384, fixed, Some(hash), &|signature| {
            let signature = p384::ecdsa::Signature::from_slice(signature).unwrap();
            public_384.verify_prehash(&hashed, &signature).unwrap();
        });
        sign_and_verify(&mut web, p521, fixed, Some(hash), &|signature| {
            assert_eq!(signature.len(), 132);
        });
        sign_and_verify(&mut web, k256, der, Some(hash), &|_| {});
    }
    let point = spki(&mut web, p521);
    let point = &point[point.len() - 133..];
    let der = SignMechanism::Ecdsa(Hash::Sha512, EcdsaEncoding::Der);
    sign_and_verify(&mut web, p521, der, Some(Hash::Sha512), &|signature| {
        UnparsedPublicKey::new(&ECDSA_P521_SHA512_ASN1, point).verify(MESSAGE, signature).unwrap();
    });
}

#[test]
fn ed25519_and_ml_dsa_sign_messages_only() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    for (algorithm, mechanism) in [
        (KeyAlgorithm::Ed25519, SignMechanism::Ed25519),
        (KeyAlgorithm::MlDsa44, SignMechanism::MlDsa),
        (KeyAlgorithm::MlDsa65, SignMechanism::MlDsa),
        (KeyAlgorithm::MlDsa87, SignMechanism::MlDsa),
    ] {
        let key = create_key(&mut web, algorithm, Attributes::SIGN, algorithm.name());
        sign_and_verify(&mut web, key, mechanism, None, &|_| {});
        let prehashed = SignData { key, mechanism, prehashed: true, data: &[1; 32] };
        assert_eq!(web.refused(&prehashed), RefusalCode::MechanismNotOffered);
    }
}

#[test]
fn macs_match_the_rfc_test_vectors() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    // RFC 4231, test case 2; RFC 4493, example 2.
    let hex = |text: &str| data_encoding::HEXLOWER.decode(text.as_bytes()).unwrap();
    let jefe = PlainKey::GenericSecret(Secret::new(b"Jefe".to_vec()));
    let hmac = import(&mut web, jefe, Attributes::SIGN, "hmac");
    let aes = PlainKey::Aes(Secret::new(hex("2b7e151628aed2a6abf7158809cf4f3c")));
    let cmac = import(&mut web, aes, Attributes::SIGN, "cmac");
    for (key, mechanism, data, mac) in [
        (
            hmac,
            SignMechanism::Hmac(Hash::Sha256),
            b"what do ya want for nothing?".to_vec(),
            hex("5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843"),
        ),
        (
            cmac,
            SignMechanism::AesCmac,
            hex("6bc1bee22e409f96e93d7e117393172a"),
            hex("070a16b46b4d4144f79bdd9dd04a287c"),
        ),
    ] {
        let data = &*data;
        let output = web.call(&SignData { key, mechanism, prehashed: false, data }).unwrap().bytes;
        assert_eq!(output, mac);
        let signer = Signer::Key(key);
        web.call(&VerifyData { signer, mechanism, prehashed: false, data, signature: &mac })
            .unwrap();
        let truncated =
            VerifyData { signer, mechanism, prehashed: false, data, signature: &mac[1..] };
        assert_eq!(web.refused(&truncated), RefusalCode::WrongSignature);
    }
    let wrong_mechanism = SignData {
        key: cmac,
        mechanism: SignMechanism::Hmac(Hash::Sha256),
        prehashed: false,
        data: b"",
    };
    assert_eq!(web.refused(&wrong_mechanism), RefusalCode::MechanismNotOffered);
    assert_eq!(
        web.call(&Digest { hash: Hash::Sha1, data: b"abc" }).unwrap().bytes,
        hex("a9993e364706816aba3e25717850c26c9cd0d89d")
    );
}

#[test]
fn ciphertexts_round_trip_and_tampering_is_detected() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let rsa = create_key(&mut web, KeyAlgorithm::Rsa2048, Attributes::ENCRYPT, "rsa");
    let mut cases = vec![];
    for algorithm in KeyAlgorithm::AES {
        let aes = create_key(&mut web, algorithm, Attributes::ENCRYPT, algorithm.name());
        for mechanism in [
            CipherMechanism::AesEcb,
            CipherMechanism::AesCbc,
            CipherMechanism::AesCtr,
            CipherMechanism::AesCbcPad,
            CipherMechanism::AesGcm { aad: b"header" },
        ] {
            cases.push((aes, mechanism));
        }
    }
    for hash in [Hash::Sha1, Hash::Sha256, Hash::Sha384, Hash::Sha512] {
        cases.push((rsa, CipherMechanism::RsaOaep { hash, label: b"label" }));
    }
    for (key, mechanism) in cases {
        let data = &[5; 48];
        let mut encrypt = || web.call(&Encrypt { key, mechanism, iv: &[], data }).unwrap();
        let first = encrypt();
        let second = encrypt();
        assert_eq!(first == second, mechanism == CipherMechanism::AesEcb, "{mechanism}");
        let decrypt = Decrypt { key, mechanism, iv: &first.iv, data: &first.bytes };
        assert_eq!(web.call(&decrypt).unwrap().bytes.expose(), data, "{mechanism}");
        if matches!(mechanism, CipherMechanism::AesGcm { .. } | CipherMechanism::RsaOaep { .. }) {
            let mut changed = first.bytes.clone();
            changed[3] ^= 1;
            let decrypt = Decrypt { data: &changed, ..decrypt };
            assert_eq!(web.refused(&decrypt), RefusalCode::DecryptionFailed, "{mechanism}");
        }
    }
}

#[test]
fn gcm_nonces_are_engine_generated_and_unique() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = create_key(&mut web, KeyAlgorithm::Aes256, Attributes::ENCRYPT, "k");
    let mechanism = CipherMechanism::AesGcm { aad: &[] };
    let given = Encrypt { key, mechanism, iv: &[0; 12], data: b"m" };
    assert_eq!(web.refused(&given), RefusalCode::WrongInput);
    let sibling = world.replica(1);
    let mut seen = std::collections::HashSet::new();
    for mut client in [web, sibling.client_of("web")] {
        for _ in 0..100 {
            let output = client.call(&Encrypt { key, mechanism, iv: &[], data: b"m" }).unwrap();
            assert!(seen.insert(output.iv), "a nonce was reused");
        }
    }
}

#[test]
fn pkcs1_decryption_needs_its_attribute_and_hides_padding_errors() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mechanism = CipherMechanism::RsaPkcs1;
    let iv = &[][..];
    let without = create_key(&mut web, KeyAlgorithm::Rsa2048, Attributes::ENCRYPT, "without");
    let refused = Decrypt { key: without, mechanism, iv, data: &[1; 256] };
    assert_eq!(web.refused(&refused), RefusalCode::KeyNotSuitable);

    let usage = Attributes::ENCRYPT.set(Attribute::Pkcs1Decrypt, true);
    let key = create_key(&mut web, KeyAlgorithm::Rsa2048, usage, "with");
    let encrypted = web.call(&Encrypt { key, mechanism, iv, data: MESSAGE }).unwrap().bytes;
    let mut decrypt = |data: &[u8]| web.call(&Decrypt { key, mechanism, iv, data }).unwrap().bytes;
    assert_eq!(decrypt(&encrypted).expose(), MESSAGE);
    let mut lengths = std::collections::HashSet::new();
    for changed in 0..20 {
        let mut wrong = encrypted.clone();
        wrong[255] ^= changed + 1;
        let first = decrypt(&wrong);
        let again = decrypt(&wrong);
        assert_eq!(first.expose(), again.expose(), "implicit rejection must be deterministic");
        assert_ne!(first.expose(), MESSAGE);
        lengths.insert(first.expose().len());
    }
    assert!(lengths.len() > 10, "substitute lengths must vary: {lengths:?}");
}

#[test]
fn both_sides_derive_the_same_key() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    for (n, algorithm) in
        [KeyAlgorithm::P256, KeyAlgorithm::P384, KeyAlgorithm::P521].into_iter().enumerate()
    {
        let ours = create_key(&mut web, algorithm, Attributes::DERIVE, &format!("ours-{n}"));
        let theirs = create_key(&mut web, algorithm, Attributes::DERIVE, &format!("theirs-{n}"));
        let our_public = spki(&mut web, ours);
        let their_public = spki(&mut web, theirs);
        for (kdf, raw) in [("raw", true), ("x963", false)] {
            let mut macs = vec![];
            for (side, key, peer) in
                [("ours", ours, &their_public), ("theirs", theirs, &our_public)]
            {
                let mechanism = match raw {
                    true => DeriveMechanism::Ecdh { peer },
                    false => DeriveMechanism::EcdhX963 { peer, hash: Hash::Sha256, info: b"info" },
                };
                let derive = DeriveKey {
                    idempotency_key: random_key(),
                    key,
                    mechanism,
                    algorithm: KeyAlgorithm::GenericSecret(32),
                    template: template(&format!("{kdf}-{side}-{n}"), Attributes::SIGN),
                };
                let derived = web.call(&derive).unwrap();
                assert!(!derived.attributes.has(Attribute::Local), "its creator may know it");
                let mechanism = SignMechanism::Hmac(Hash::Sha256);
                let mac_request =
                    SignData { key: derived.id, mechanism, prehashed: false, data: MESSAGE };
                macs.push(web.call(&mac_request).unwrap().bytes);
            }
            assert_eq!(macs[0], macs[1], "{algorithm} {kdf}");
        }
    }
    let base = create_key(&mut web, KeyAlgorithm::GenericSecret(32), Attributes::DERIVE, "base");
    let mechanism = DeriveMechanism::Hkdf { hash: Hash::Sha256, salt: b"", info: b"" };
    let algorithm = KeyAlgorithm::GenericSecret(13);
    let template = template("short", Attributes::SIGN);
    let short =
        DeriveKey { idempotency_key: random_key(), key: base, mechanism, algorithm, template };
    assert_eq!(web.refused(&short), RefusalCode::WrongInput, "13 bytes can be brute-forced");
}

#[test]
fn wrapped_keys_round_trip() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let aes = create_key(&mut web, KeyAlgorithm::Aes256, Attributes::WRAP, "aes");
    let oaep = create_key(&mut web, KeyAlgorithm::Rsa2048, Attributes::WRAP, "oaep");
    let rsa = create_key(&mut web, KeyAlgorithm::Rsa2048, Attributes::WRAP, "rsa");
    let usage = Attributes::SIGN.with(EXTRACTABLE);
    let secret = create_key(&mut web, KeyAlgorithm::GenericSecret(32), usage, "secret");
    let pair = create_key(&mut web, KeyAlgorithm::P256, usage, "pair");
    let hmac = SignMechanism::Hmac(Hash::Sha256);
    let mac = |web: &mut Client, key| {
        web.call(&SignData { key, mechanism: hmac, prehashed: false, data: MESSAGE }).unwrap().bytes
    };
    let before = mac(&mut web, secret);
    for (n, (wrapping, mechanism)) in [
        (aes, WrapMechanism::AesKw),
        (aes, WrapMechanism::AesKwp),
        (aes, WrapMechanism::AesGcm),
        (oaep, WrapMechanism::RsaOaep(Hash::Sha256)),
        (rsa, WrapMechanism::RsaAes(Hash::Sha256)),
    ]
    .into_iter()
    .enumerate()
    {
        let wrapped = web.call(&WrapKey { wrapping, key: secret, mechanism }).unwrap().bytes;
        let unwrap = UnwrapKey {
            idempotency_key: random_key(),
            unwrapping: wrapping,
            mechanism,
            form: KeyForm::GenericSecret,
            wrapped: &wrapped,
            template: template(&format!("unwrapped-{n}"), Attributes::SIGN),
        };
        let again = web.call(&unwrap).unwrap();
        assert_eq!(mac(&mut web, again.id), before, "{mechanism}");
        let mut changed = wrapped.clone();
        changed[9] ^= 1;
        let template = template(&format!("changed-{n}"), Attributes::SIGN);
        let changed =
            UnwrapKey { idempotency_key: random_key(), wrapped: &changed, template, ..unwrap };
        assert_eq!(web.refused(&changed), RefusalCode::DecryptionFailed, "{mechanism}");
    }
    let mechanism = WrapMechanism::RsaAes(Hash::Sha384);
    let wrapped = web.call(&WrapKey { wrapping: rsa, key: pair, mechanism }).unwrap().bytes;
    let original = spki(&mut web, pair);
    web.call(&keycore_wire::DeleteKey { key: pair }).unwrap();
    let unwrap = UnwrapKey {
        idempotency_key: random_key(),
        unwrapping: rsa,
        mechanism,
        form: KeyForm::Pkcs8,
        wrapped: &wrapped,
        template: template("pair-again", Attributes::SIGN),
    };
    let again = web.call(&unwrap).unwrap().id;
    assert_eq!(spki(&mut web, again), original);
}

#[test]
fn every_operation_needs_its_attribute() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let sign =
        create_key(&mut web, KeyAlgorithm::Aes256, Attributes::SIGN.with(EXTRACTABLE), "sign");
    let encrypt = create_key(&mut web, KeyAlgorithm::Aes256, Attributes::ENCRYPT, "encrypt");
    let wrap = create_key(&mut web, KeyAlgorithm::Aes256, Attributes::WRAP, "wrap");
    let derive = create_key(&mut web, KeyAlgorithm::Aes256, Attributes::DERIVE, "derive");
    let is_suitable = |code| code != RefusalCode::KeyNotSuitable;
    let iv = &[0; 16][..];
    let data = &[0; 16][..];
    for key in [sign, encrypt, wrap, derive] {
        let mechanism = SignMechanism::AesCmac;
        let output = web.call(&SignData { key, mechanism, prehashed: false, data });
        assert_eq!(output.err().is_none_or(|refusal| is_suitable(refusal.code)), key == sign);
        let verify = VerifyData {
            signer: Signer::Key(key),
            mechanism,
            prehashed: false,
            data,
            signature: &[0; 16],
        };
        assert_eq!(is_suitable(web.refused(&verify)), key == sign);
        let mechanism = CipherMechanism::AesCtr;
        let output = web.call(&Encrypt { key, mechanism, iv, data });
        assert_eq!(output.err().is_none_or(|refusal| is_suitable(refusal.code)), key == encrypt);
        let output = web.call(&Decrypt { key, mechanism, iv, data });
        assert_eq!(output.err().is_none_or(|refusal| is_suitable(refusal.code)), key == encrypt);
        let output =
            web.call(&WrapKey { wrapping: key, key: sign, mechanism: WrapMechanism::AesKw });
        assert_eq!(output.err().is_none_or(|refusal| is_suitable(refusal.code)), key == wrap);
        let unwrap = UnwrapKey {
            idempotency_key: random_key(),
            unwrapping: key,
            mechanism: WrapMechanism::AesKw,
            form: KeyForm::Aes,
            wrapped: &[0; 24],
            template: template("x", Attributes::SIGN),
        };
        assert_eq!(is_suitable(web.refused(&unwrap)), key == wrap);
        let derived = DeriveKey {
            idempotency_key: random_key(),
            key,
            mechanism: DeriveMechanism::Hkdf { hash: Hash::Sha256, salt: b"", info: b"" },
            algorithm: KeyAlgorithm::Aes128,
            template: template("derived", Attributes::SIGN),
        };
        let output = web.call(&derived);
        assert_eq!(output.err().is_none_or(|refusal| is_suitable(refusal.code)), key == derive);
    }
    let non_extractable = WrapKey { wrapping: wrap, key: encrypt, mechanism: WrapMechanism::AesKw };
    assert_eq!(web.refused(&non_extractable), RefusalCode::KeyNotSuitable, "it is not extractable");
    let second_handle = UnwrapKey {
        idempotency_key: random_key(),
        unwrapping: wrap,
        mechanism: WrapMechanism::AesKw,
        form: KeyForm::Aes,
        wrapped: &[0; 24],
        template: template("y", Attributes::of(&[Attribute::Unwrap])),
    };
    assert_eq!(web.refused(&second_handle), RefusalCode::InvalidAttributes);
}

#[test]
fn an_attribute_does_not_allow_the_inverse_operation() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let iv = &[0; 16][..];
    let data = &[0; 16][..];
    let mut key_with_usage = |usage: Attribute| {
        create_key(&mut web, KeyAlgorithm::Aes256, Attributes::of(&[usage]), usage.name())
    };
    let sign = key_with_usage(Attribute::Sign);
    let verify = key_with_usage(Attribute::Verify);
    let encrypt = key_with_usage(Attribute::Encrypt);
    let decrypt = key_with_usage(Attribute::Decrypt);
    let wrap = key_with_usage(Attribute::Wrap);
    let unwrap = key_with_usage(Attribute::Unwrap);
    let target =
        create_key(&mut web, KeyAlgorithm::Aes256, Attributes::SIGN.with(EXTRACTABLE), "target");

    let mechanism = SignMechanism::AesCmac;
    let signing = |key| SignData { key, mechanism, prehashed: false, data };
    let mac = web.call(&signing(sign)).unwrap().bytes;
    assert_eq!(web.refused(&signing(verify)), RefusalCode::KeyNotSuitable);
    let signer = Signer::Key(sign);
    let verifying = VerifyData { signer, mechanism, prehashed: false, data, signature: &mac };
    assert_eq!(web.refused(&verifying), RefusalCode::KeyNotSuitable);

    let mechanism = CipherMechanism::AesCbc;
    web.call(&Encrypt { key: encrypt, mechanism, iv, data }).unwrap();
    assert_eq!(
        web.refused(&Encrypt { key: decrypt, mechanism, iv, data }),
        RefusalCode::KeyNotSuitable
    );
    web.call(&Decrypt { key: decrypt, mechanism, iv, data }).unwrap();
    assert_eq!(
        web.refused(&Decrypt { key: encrypt, mechanism, iv, data }),
        RefusalCode::KeyNotSuitable
    );

    let mechanism = WrapMechanism::AesKw;
    let wrapped = web.call(&WrapKey { wrapping: wrap, key: target, mechanism }).unwrap().bytes;
    let wrapping = WrapKey { wrapping: unwrap, key: target, mechanism };
    assert_eq!(web.refused(&wrapping), RefusalCode::KeyNotSuitable);
    let unwrapping = UnwrapKey {
        idempotency_key: random_key(),
        unwrapping: wrap,
        mechanism,
        form: KeyForm::Aes,
        wrapped: &wrapped,
        template: template("again", Attributes::SIGN),
    };
    assert_eq!(web.refused(&unwrapping), RefusalCode::KeyNotSuitable);
}

#[test]
fn the_audit_log_has_key_and_mechanism_of_each_use_and_no_data() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = create_key(&mut web, KeyAlgorithm::Aes256, Attributes::ENCRYPT, "k");
    let mechanism = CipherMechanism::AesGcm { aad: b"header" };
    web.call(&Encrypt { key, mechanism, iv: &[], data: b"top secret plaintext" }).unwrap();
    let last = replica.audit.map(&replica.engine, |entry| format!("{entry:?}")).pop().unwrap();
    assert!(
        last.contains("Encrypt") && last.contains("aes-gcm") && last.contains("\"k\""),
        "{last}"
    );
    assert!(!last.contains("top secret"), "{last}");
}
