//! Tests of operations, against a fake engine.

use std::sync::{Arc, LazyLock};

use cryptoki_sys::{
    CKF_DIGEST, CKF_ENCRYPT, CKF_SERIAL_SESSION, CKF_SIGN, CKG_GENERATE, CKG_MGF1_SHA256,
    CKG_MGF1_SHA384, CKG_NO_GENERATE, CKM_AES_CBC, CKM_AES_CBC_PAD, CKM_AES_CMAC, CKM_AES_CTR,
    CKM_AES_ECB, CKM_AES_GCM, CKM_ECDSA, CKM_ECDSA_SHA1, CKM_ECDSA_SHA256, CKM_ECDSA_SHA384,
    CKM_ECDSA_SHA512, CKM_EDDSA, CKM_RSA_PKCS, CKM_RSA_PKCS_OAEP, CKM_RSA_PKCS_PSS, CKM_SHA256,
    CKM_SHA256_HMAC, CKM_SHA256_HMAC_GENERAL, CKM_SHA256_RSA_PKCS, CKM_SHA384,
    CKM_SHA384_RSA_PKCS_PSS, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE, CKR_ENCRYPTED_DATA_INVALID,
    CKR_ENCRYPTED_DATA_LEN_RANGE, CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_KEY_TYPE_INCONSISTENT,
    CKR_MECHANISM_INVALID, CKR_MECHANISM_PARAM_INVALID, CKR_OPERATION_ACTIVE,
    CKR_OPERATION_NOT_INITIALIZED, CKR_SAVED_STATE_INVALID, CKR_SIGNATURE_INVALID,
    CKR_SIGNATURE_LEN_RANGE,
};
use keycore_wire::{Attributes, KeyAlgorithm};

use self::fake_engine::{FakeEngine, NONCE, sha256};
use super::cipher::{Cipher, Direction, Length};
use super::data::Data;
use super::messages::Messages;
use super::saved::STATE_ID_LEN;
use super::signature::{Signing, Verifying};
use super::{ActiveOperations, Operation, Purpose, SavedStates};
use crate::fault::Result;
use crate::mechanism::{Mechanism, MessageParameter, Parameter};
use crate::module::Module;
use crate::objects::{Object, ObjectCache, SessionObject};
use crate::output::Output;
use crate::template::Template;
use crate::vendor::CKM_ML_DSA_EXTERNAL_MU;

mod fake_engine;

thread_local! {
    static ENGINE: LazyLock<FakeEngine> = const { LazyLock::new(FakeEngine::new) };
}

fn with_engine<T>(test: impl FnOnce(&FakeEngine) -> T) -> T {
    ENGINE.with(|engine| test(engine))
}

fn plain(kind: u64) -> Mechanism {
    Mechanism { kind, parameter: Parameter::None }
}

fn pss(kind: u64, salt: u64) -> Mechanism {
    let parameter = Parameter::Pss { hash: CKM_SHA384, mask: CKG_MGF1_SHA384, salt };
    Mechanism { kind, parameter }
}

/// Splits `data` into parts of pseudorandom lengths that depend only on `seed`.
fn split_randomly(data: &[u8], seed: u64) -> Vec<&[u8]> {
    let mut rest = data;
    let mut state = seed * 2 + 1;
    let mut parts = Vec::new();
    while !rest.is_empty() {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let max = [1, 16, 40, 70_000][usize::try_from(seed % 4).unwrap()];
        let length = usize::try_from(state >> 33).unwrap() % (max + 1);
        let (part, after) = rest.split_at(length.min(rest.len()));
        parts.push(part);
        rest = after;
    }
    parts
}

fn sign(
    engine: &FakeEngine,
    key: &Object,
    mechanism: &Mechanism,
    parts: &[&[u8]],
) -> Result<Vec<u8>> {
    let mut signing = Signing::new(mechanism, key)?;
    for part in parts {
        signing.add(part)?;
    }
    let length = signing.length();
    let signature = signing.sign(engine, None)?;
    assert_eq!(signature.len(), length, "the predicted length must match");
    Ok(signature)
}

/// The public half of a key pair, or the secret key itself.
fn verifier(key: &Object) -> Object {
    match key {
        Object::PrivateKey(key) => Object::PublicKey(Arc::clone(key)),
        other => other.clone(),
    }
}

fn code<T>(result: Result<T>) -> u64 {
    result.map_or_else(|fault| fault.code, |_| 0)
}

#[test]
fn single_part_and_multi_part_signatures_are_interchangeable() {
    let digest = sha256(b"digest");
    let info = b"\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20";
    let info = [info, digest.as_ref()].concat();
    let message = &[7; 999][..];
    let truncated_hmac =
        Mechanism { kind: CKM_SHA256_HMAC_GENERAL, parameter: Parameter::Number(12) };
    let cases = [
        (KeyAlgorithm::Rsa2048, plain(CKM_SHA256_RSA_PKCS), message),
        (KeyAlgorithm::Rsa2048, plain(CKM_RSA_PKCS), &info),
        (KeyAlgorithm::Rsa2048, pss(CKM_SHA384_RSA_PKCS_PSS, 48), message),
        (KeyAlgorithm::Rsa2048, pss(CKM_RSA_PKCS_PSS, 48), &[9; 48]),
        (KeyAlgorithm::P256, plain(CKM_ECDSA_SHA256), message),
        (KeyAlgorithm::P256, plain(CKM_ECDSA_SHA384), message),
        (KeyAlgorithm::P384, plain(CKM_ECDSA_SHA256), message),
        (KeyAlgorithm::P256, plain(CKM_ECDSA), digest.as_ref()),
        (KeyAlgorithm::P256, plain(CKM_ECDSA), &[1; 20]),
        (KeyAlgorithm::P384, plain(CKM_ECDSA), &[1; 33]),
        (KeyAlgorithm::P256, plain(CKM_ECDSA), &[1; 63]),
        (KeyAlgorithm::Ed25519, plain(CKM_EDDSA), message),
        (KeyAlgorithm::GenericSecret(32), plain(CKM_SHA256_HMAC), message),
        (KeyAlgorithm::GenericSecret(32), truncated_hmac, message),
        (KeyAlgorithm::Aes256, plain(CKM_AES_CMAC), message),
    ];
    with_engine(|engine| {
        for (algorithm, mechanism, data) in cases {
            let key = engine.object(algorithm, Attributes::SIGN);
            let single_part =
                Signing::new(&mechanism, &key).unwrap().sign(engine, Some(data)).unwrap();
            for seed in 0..8 {
                let parts = split_randomly(data, seed);
                let multi_part = sign(engine, &key, &mechanism, &parts).unwrap();
                let verify = || Verifying::new(&mechanism, &verifier(&key)).unwrap();
                assert_eq!(
                    verify().verify(engine, Some(data), &multi_part),
                    Ok(()),
                    "{mechanism:?}"
                );
                let mut verifying = verify();
                for part in parts {
                    verifying.add(part).unwrap();
                }
                assert_eq!(verifying.verify(engine, None, &single_part), Ok(()), "{mechanism:?}");
                let mut wrong = multi_part.clone();
                *wrong.last_mut().unwrap() ^= 1;
                let refused = verify().verify(engine, Some(data), &wrong);
                assert_eq!(code(refused), CKR_SIGNATURE_INVALID, "{mechanism:?}");
                let short = verify().verify(engine, Some(data), &wrong[1..]);
                assert_eq!(code(short), CKR_SIGNATURE_LEN_RANGE, "{mechanism:?}");
            }
        }
    });
}

fn hex(text: &str) -> Vec<u8> {
    (0..text.len())
        .step_by(2)
        .map(|offset| u8::from_str_radix(&text[offset..offset + 2], 16).unwrap())
        .collect()
}

/// RFC 6979, appendix A.2.5, and RFC 8032, section 7.1, test 3, with session public keys.
#[test]
fn known_signatures_verify() {
    let p256 = "3059301306072a8648ce3d020106082a8648ce3d03010703420004\
                60fed4ba255a9d31c961eb74c6356d68c049b8923b61fa6ce669622e60f29fb6\
                7903fe1008b8bc99a41ae9e95628bc64f2f1b20c2d7e9f5177a3c294d4462299";
    let ed25519 = "302a300506032b6570032100\
                   fc51cd8e6218a1a38da47ed00230f0580816ed13ba3303ac5deb911548908025";
    let cases = [
        (
            p256,
            CKM_ECDSA_SHA1,
            &b"sample"[..],
            "61340c88c3aaebeb4f6d667f672ca9759a6ccaa9fa8811313039ee4a35471d32\
             6d7f147dac089441bb2e2fe8f7a3fa264b9c475098fdcf6e00d7c996e1b8b7eb",
        ),
        (
            p256,
            CKM_ECDSA_SHA256,
            b"sample",
            "efd48b2aacb6a8fd1140dd9cd45e81d69d2c877b56aaf991c34d0ea84eaf3716\
             f7cb1c942d657c41d436c7a1b6e29f65f3e900dbb9aff4064dc4ab2f843acda8",
        ),
        (
            p256,
            CKM_ECDSA_SHA512,
            b"sample",
            "8496a60b5e9b47c825488827e0495b0e3fa109ec4568fd3f8d1097678eb97f00\
             2362ab1adbe2b8adf9cb9edab740ea6049c028114f2460f96554f61fae3302fe",
        ),
        (
            ed25519,
            CKM_EDDSA,
            b"\xaf\x82",
            "6291d657deec24024827e69c3abe01a30ce548a284743a445e3680d7db5ac3ac\
             18ff9b538d16f290ae67f760984dc6594a7c15e9716ed28dc027beceea1ec40a",
        ),
    ];
    with_engine(|engine| {
        for (spki, kind, message, signature) in cases {
            let attributes = Template::default().with_flag(cryptoki_sys::CKA_VERIFY, true);
            let key = SessionObject { attributes, spki: hex(spki), pair: None };
            let key = Object::Session(Arc::new(key));
            let verifying = Verifying::new(&plain(kind), &key).unwrap();
            let verified = verifying.verify(engine, Some(message), &hex(signature));
            assert_eq!(verified, Ok(()), "{kind:#x}");
        }
    });
}

#[test]
fn public_keys_verify_without_an_engine() {
    with_engine(|engine| {
        let key = engine.object(KeyAlgorithm::P256, Attributes::SIGN);
        let mechanism = plain(CKM_ECDSA_SHA256);
        let signature = sign(engine, &key, &mechanism, &[b"message"]).unwrap();
        engine.requests.borrow_mut().clear();
        let verifying = Verifying::new(&mechanism, &verifier(&key)).unwrap();
        verifying.verify(engine, Some(b"message"), &signature).unwrap();
        assert!(engine.requests.borrow().is_empty());
        // Other salt lengths are verified locally too.
        let key = verifier(&engine.object(KeyAlgorithm::Rsa2048, Attributes::SIGN));
        let verifying = Verifying::new(&pss(CKM_RSA_PKCS_PSS, 20), &key).unwrap();
        let verified = verifying.verify(engine, Some(&[1; 48]), &[0; 256]);
        assert_eq!(code(verified), CKR_SIGNATURE_INVALID);
        assert!(engine.requests.borrow().is_empty());
    });
}

#[test]
fn a_tls_key_signs_whole_messages_only() {
    // A CertificationRequestInfo begins with the version 0.
    let request = [&[0x30, 8, 2, 1, 0][..], &[0x30, 3, 1, 2, 3]].concat();
    with_engine(|engine| {
        let key = engine.object(KeyAlgorithm::P256, Attributes::TLS_SERVER);
        let mechanism = plain(CKM_ECDSA_SHA256);
        for (message, operation) in [(&[b' '; 130][..], "TlsSign"), (&request, "Sign")] {
            engine.requests.borrow_mut().clear();
            let signature = sign(engine, &key, &mechanism, &split_randomly(message, 1)).unwrap();
            assert_eq!(*engine.requests.borrow(), [operation]);
            let verifying = Verifying::new(&mechanism, &verifier(&key)).unwrap();
            assert_eq!(verifying.verify(engine, Some(message), &signature), Ok(()));
        }
        let raw = Signing::new(&plain(CKM_ECDSA), &key).err().unwrap();
        assert_eq!(raw.code, CKR_KEY_FUNCTION_NOT_PERMITTED);
        assert!(raw.reason.contains("CKM_ECDSA_SHA256"), "{raw}");
        let ml_dsa = Object::PrivateKey(engine.key(KeyAlgorithm::MlDsa44, Attributes::TLS_SERVER));
        let mu = Signing::new(&plain(CKM_ML_DSA_EXTERNAL_MU), &ml_dsa).err().unwrap();
        assert_eq!(mu.code, CKR_KEY_FUNCTION_NOT_PERMITTED);
        assert!(mu.reason.contains("use CKM_ML_DSA ") && !mu.reason.contains("ECDSA"), "{mu}");
        let rsa = engine.object(KeyAlgorithm::Rsa2048, Attributes::TLS_CLIENT);
        for mechanism in [plain(CKM_RSA_PKCS), pss(CKM_RSA_PKCS_PSS, 48)] {
            assert_eq!(code(Signing::new(&mechanism, &rsa)), CKR_KEY_FUNCTION_NOT_PERMITTED);
        }
        assert_eq!(code(Signing::new(&pss(CKM_SHA384_RSA_PKCS_PSS, 48), &rsa)), 0);
    });
}

#[test]
fn wrong_keys_parameters_and_lengths_are_refused() {
    with_engine(|engine| {
        let signing = |algorithm, attributes, mechanism: Mechanism| {
            code(Signing::new(&mechanism, &engine.object(algorithm, attributes)))
        };
        let p256 = KeyAlgorithm::P256;
        let rsa = KeyAlgorithm::Rsa2048;
        for (expected, actual) in [
            (CKR_MECHANISM_INVALID, signing(p256, Attributes::SIGN, plain(0x8000_0001))),
            (CKR_MECHANISM_INVALID, signing(p256, Attributes::SIGN, plain(CKM_SHA256))),
            (CKR_KEY_TYPE_INCONSISTENT, signing(p256, Attributes::SIGN, plain(CKM_RSA_PKCS))),
            (CKR_KEY_FUNCTION_NOT_PERMITTED, signing(p256, Attributes::DERIVE, plain(CKM_ECDSA))),
            (CKR_MECHANISM_PARAM_INVALID, signing(rsa, Attributes::SIGN, plain(CKM_RSA_PKCS_PSS))),
            (
                CKR_MECHANISM_PARAM_INVALID,
                signing(rsa, Attributes::SIGN, pss(CKM_RSA_PKCS_PSS, 207)),
            ),
        ] {
            assert_eq!(actual, expected);
        }
        let key = engine.object(p256, Attributes::SIGN);
        assert_eq!(code(sign(engine, &key, &plain(CKM_ECDSA), &[&[1; 65]])), CKR_DATA_LEN_RANGE);
        let key = engine.object(rsa, Attributes::SIGN);
        let signed = sign(engine, &key, &plain(CKM_RSA_PKCS), &[b"no DigestInfo"]);
        assert_eq!(code(signed), CKR_DATA_INVALID);
        let key = engine.object(KeyAlgorithm::Ed25519, Attributes::SIGN);
        let long = vec![0; 64 * 1024];
        assert!(sign(engine, &key, &plain(CKM_EDDSA), &[&long]).is_ok());
        let too_long = sign(engine, &key, &plain(CKM_EDDSA), &[&long[..]; 1025]);
        assert_eq!(code(too_long), CKR_DATA_LEN_RANGE);
    });
}

#[test]
fn single_part_and_multi_part_digests_agree() {
    let message: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    for seed in 0..8 {
        let mut data = Data::hashed(keycore_wire::Hash::Sha256);
        for part in split_randomly(&message, seed) {
            data.add(part).unwrap();
        }
        assert_eq!(*data.complete(None).unwrap(), *sha256(&message).as_ref());
    }
}

/// Runs a multi-part operation, and returns its concatenated output.
fn run(engine: &FakeEngine, mut operation: Operation, parts: &[&[u8]]) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    for part in parts {
        let length = operation.update_len(part);
        let output = operation.add(engine, part)?;
        assert_eq!(output.len(), length, "the predicted length must match");
        out.extend(output);
    }
    let length = operation.length(None)?;
    let output = operation.complete(engine, None)?;
    check(length, output.bytes.len());
    out.extend_from_slice(&output.bytes);
    Ok(out)
}

fn check(expected: Length, actual: usize) {
    match expected {
        Length::Exactly(length) => assert_eq!(actual, length),
        Length::AtMost(length) => assert!(actual <= length && actual + 16 > length),
    }
}

fn cipher(engine: &FakeEngine, purpose: Purpose, mechanism: &Mechanism) -> Result<Operation> {
    let key = engine.object(KeyAlgorithm::Aes256, Attributes::ENCRYPT);
    Operation::new(purpose, mechanism, &key)
}

fn gcm(iv: &[u8]) -> Mechanism {
    let parameter =
        Parameter::Gcm { iv: iv.to_vec(), additional: b"additional".to_vec(), tag_bits: 128 };
    Mechanism { kind: CKM_AES_GCM, parameter }
}

#[test]
fn single_part_and_multi_part_ciphers_agree() {
    let counter = Parameter::Counter { bits: 128, block: [0xff; 16] };
    let block = Parameter::Bytes(vec![5; 16]);
    let cases = [
        (Mechanism { kind: CKM_AES_CBC, parameter: block.clone() }, 16),
        (Mechanism { kind: CKM_AES_CBC_PAD, parameter: block }, 1),
        (Mechanism { kind: CKM_AES_CTR, parameter: counter }, 1),
        (plain(CKM_AES_ECB), 16),
    ];
    let data: Vec<u8> = (0..=255).cycle().take(200_000).collect();
    with_engine(|engine| {
        for (mechanism, step) in cases {
            // Include the boundary cases around the maximum request length.
            for length in [0, 1, 15, 16, 17, 64, 100, 65_519, 65_520, 65_521, 65_536, 199_984] {
                let data = &data[..length / step * step];
                let begin = |purpose| cipher(engine, purpose, &mechanism).unwrap();
                let encryption = begin(Purpose::Encrypt);
                let expected = encryption.length(Some(data)).unwrap();
                let ciphertext = encryption.complete(engine, Some(data)).unwrap().bytes;
                check(expected, ciphertext.len());
                let decryption = begin(Purpose::Decrypt);
                let decrypted = decryption.complete(engine, Some(&ciphertext)).unwrap().bytes;
                assert_eq!(*decrypted, data, "{mechanism:?}, {length} bytes");
                for seed in 0..4 {
                    if length > 1000 && seed < 3 {
                        continue;
                    }
                    let parts =
                        run(engine, begin(Purpose::Encrypt), &split_randomly(data, seed)).unwrap();
                    assert!(parts == *ciphertext, "{mechanism:?}, {length} bytes, seed {seed}");
                    let parts =
                        run(engine, begin(Purpose::Decrypt), &split_randomly(&ciphertext, seed))
                            .unwrap();
                    assert!(parts == data, "{mechanism:?}, {length} bytes, seed {seed}");
                }
            }
        }
    });
}

#[test]
fn gcm_uses_the_nonce_from_the_engine() {
    with_engine(|engine| {
        let message = [3; 1000];
        let encryption = cipher(engine, Purpose::Encrypt, &gcm(&[0; 12])).unwrap();
        let output = encryption.complete(engine, Some(&message)).unwrap();
        assert_eq!(output.iv.as_deref(), Some(&NONCE[..]));
        let ciphertext = output.bytes;
        for seed in 0..4 {
            let encryption = cipher(engine, Purpose::Encrypt, &gcm(&[0; 12])).unwrap();
            assert_eq!(
                run(engine, encryption, &split_randomly(&message, seed)).unwrap(),
                *ciphertext
            );
            let decryption = cipher(engine, Purpose::Decrypt, &gcm(&NONCE)).unwrap();
            assert_eq!(
                run(engine, decryption, &split_randomly(&ciphertext, seed)).unwrap(),
                message
            );
        }
        let with_caller_iv = cipher(engine, Purpose::Encrypt, &gcm(&NONCE));
        assert_eq!(code(with_caller_iv), CKR_MECHANISM_PARAM_INVALID);
        let max_len = vec![0; 64 * 1024];
        let encryption = cipher(engine, Purpose::Encrypt, &gcm(&[0; 12])).unwrap();
        let ciphertext = run(engine, encryption, &[&max_len]).unwrap();
        let decryption = cipher(engine, Purpose::Decrypt, &gcm(&NONCE)).unwrap();
        assert!(run(engine, decryption, &[&ciphertext]).unwrap() == max_len);
        // For longer data, the library generates the IV.
        let longer = vec![0; 64 * 1024 + 1];
        let encryption = cipher(engine, Purpose::Encrypt, &gcm(&[0; 12])).unwrap();
        let output = encryption.complete(engine, Some(&longer)).unwrap();
        let decryption = cipher(engine, Purpose::Decrypt, &gcm(&output.iv.unwrap())).unwrap();
        assert!(run(engine, decryption, &[&output.bytes]).unwrap() == longer);
    });
}

#[test]
fn gcm_with_a_caller_iv_matches_the_engine_gcm() {
    with_engine(|engine| {
        let key = engine.object(KeyAlgorithm::Aes256, Attributes::ENCRYPT);
        let with_caller_iv =
            || Cipher::with_given_iv(Direction::Encrypt, &gcm(&NONCE), &key).unwrap();
        for length in [0, 1, 16, 1000, 65_519, 65_520, 65_521, 65_536] {
            let message = vec![3; length];
            let engine_gcm = cipher(engine, Purpose::Encrypt, &gcm(&[0; 12])).unwrap();
            let expected = run(engine, engine_gcm, &[&message]).unwrap();
            let actual =
                run(engine, Operation::Cipher(with_caller_iv()), &split_randomly(&message, 3))
                    .unwrap();
            assert!(actual == expected, "{length} bytes");
        }
    });
}

#[test]
fn gcm_fetches_the_hash_subkey_once_and_asks_for_every_message() {
    with_engine(|engine| {
        let key = engine.object(KeyAlgorithm::Aes256, Attributes::ENCRYPT);
        for (message, requests) in [(&b"first"[..], 2), (b"second", 1), (b"", 1)] {
            engine.requests.borrow_mut().clear();
            let encryption = Cipher::with_given_iv(Direction::Encrypt, &gcm(&NONCE), &key).unwrap();
            let sealed = encryption.end(engine, Some(message)).unwrap().bytes;
            assert_eq!(engine.requests.borrow().len(), requests);
            let decryption = cipher(engine, Purpose::Decrypt, &gcm(&NONCE)).unwrap();
            assert_eq!(run(engine, decryption, &[&sealed]).unwrap(), message);
        }
    });
}

#[test]
fn a_logout_zeroizes_the_hash_subkey() {
    with_engine(|engine| {
        let key = engine.key(KeyAlgorithm::Aes256, Attributes::ENCRYPT);
        let mut cache = ObjectCache::default();
        cache.keys.set(Arc::clone(&key));
        let subkey = |fetched| *key.hash_subkey.get_or_fetch(|| Ok([fetched; 16].into())).unwrap();
        assert_eq!([subkey(1), subkey(2)], [[1; 16]; 2]);
        cache.remove_private();
        assert_eq!(subkey(3), [3; 16]);

        // An operation may still have a key that a refresh has replaced.
        cache.keys.set(engine.key(KeyAlgorithm::Aes256, Attributes::ENCRYPT));
        assert_eq!(subkey(4), [3; 16]);
        cache.remove_private();
        assert_eq!(subkey(5), [5; 16]);

        // A later logout would not find a deleted key.
        cache.keys.remove(key.info.id);
        assert_eq!(subkey(6), [6; 16]);
    });
}

#[test]
fn a_public_key_encrypts_without_an_engine() {
    let parameter =
        Parameter::Oaep { hash: CKM_SHA256, mask: CKG_MGF1_SHA256, label: b"label".to_vec() };
    let mechanism = Mechanism { kind: CKM_RSA_PKCS_OAEP, parameter };
    with_engine(|engine| {
        let private = engine.object(KeyAlgorithm::Rsa2048, Attributes::ENCRYPT);
        engine.requests.borrow_mut().clear();
        let encryption = Operation::new(Purpose::Encrypt, &mechanism, &verifier(&private)).unwrap();
        let ciphertext = run(engine, encryption, &[b"mess", b"age"]).unwrap();
        assert!(engine.requests.borrow().is_empty());
        let decryption = Operation::new(Purpose::Decrypt, &mechanism, &private).unwrap();
        assert_eq!(decryption.length(Some(&ciphertext)), Ok(Length::AtMost(256)));
        let plaintext = decryption.complete(engine, Some(&ciphertext)).unwrap().bytes;
        assert_eq!(*plaintext, b"message");
        // Without pkcs1-decrypt, the result could never be decrypted.
        let pkcs1 = Operation::new(Purpose::Encrypt, &plain(CKM_RSA_PKCS), &verifier(&private));
        assert_eq!(code(pkcs1), CKR_KEY_FUNCTION_NOT_PERMITTED);
    });
}

#[test]
fn invalid_cipher_lengths_are_refused() {
    let cbc = Mechanism { kind: CKM_AES_CBC, parameter: Parameter::Bytes(vec![5; 16]) };
    let pad = Mechanism { kind: CKM_AES_CBC_PAD, ..cbc.clone() };
    let counter = Parameter::Counter { bits: 8, block: [0xfe; 16] };
    let short_counter = Mechanism { kind: CKM_AES_CTR, parameter: counter };
    with_engine(|engine| {
        let length = |purpose, mechanism: &Mechanism, data: &[u8]| {
            code(cipher(engine, purpose, mechanism).unwrap().length(Some(data)))
        };
        assert_eq!(length(Purpose::Encrypt, &cbc, &[0; 17]), CKR_DATA_LEN_RANGE);
        assert_eq!(length(Purpose::Decrypt, &cbc, &[0; 17]), CKR_ENCRYPTED_DATA_LEN_RANGE);
        assert_eq!(length(Purpose::Decrypt, &pad, &[]), CKR_ENCRYPTED_DATA_LEN_RANGE);
        assert_eq!(length(Purpose::Decrypt, &gcm(&NONCE), &[0; 15]), CKR_ENCRYPTED_DATA_LEN_RANGE);
        // Two blocks are left before the counter's 8 bits overflow.
        let encrypt = |data: &[&[u8]]| {
            run(engine, cipher(engine, Purpose::Encrypt, &short_counter).unwrap(), data)
        };
        assert!(encrypt(&[&[0; 20], &[0; 12]]).is_ok());
        assert_eq!(code(encrypt(&[&[0; 20], &[0; 13]])), CKR_DATA_LEN_RANGE);
    });
}

#[test]
fn messages_carry_their_own_nonce_and_tag() {
    with_engine(|engine| {
        let key = engine.object(KeyAlgorithm::Aes256, Attributes::ENCRYPT);
        let messages = |purpose| Messages::new(purpose, &plain(CKM_AES_GCM), &key).unwrap();
        let mut parameter = MessageParameter {
            iv: vec![0; 12],
            fixed_bits: 0,
            generator: CKG_GENERATE,
            tag: vec![0; 16],
        };
        let encryption = messages(Purpose::MessageEncrypt);
        engine.requests.borrow_mut().clear();
        let length_query = encryption.encrypt(engine, &mut parameter, b"aad", b"text", None);
        assert_eq!(length_query, Ok(Output::Needs(4)));
        assert!(engine.requests.borrow().is_empty(), "a length query must not use the key");
        let output = encryption.encrypt(engine, &mut parameter, b"aad", b"text", Some(4));
        let Ok(Output::Bytes(ciphertext)) = output else { panic!("{output:?}") };
        assert_eq!((ciphertext.len(), &parameter.iv[..]), (4, &NONCE[..]));
        let decryption = messages(Purpose::MessageDecrypt);
        let decrypt =
            |aad: &[u8]| decryption.decrypt(engine, &parameter, aad, &ciphertext, Some(4));
        assert_eq!(decrypt(b"aad"), Ok(Output::Bytes(b"text".to_vec())));
        assert_eq!(code(decrypt(b"other")), CKR_ENCRYPTED_DATA_INVALID);
        parameter.generator = CKG_NO_GENERATE;
        let with_caller_iv = encryption.encrypt(engine, &mut parameter, b"aad", b"text", Some(4));
        assert_eq!(code(with_caller_iv), CKR_MECHANISM_PARAM_INVALID);
    });
}

#[test]
fn a_saved_state_can_be_restored_twice() {
    with_engine(|engine| {
        let key = engine.object(KeyAlgorithm::GenericSecret(32), Attributes::SIGN);
        let mut signing = Operation::new(Purpose::Sign, &plain(CKM_SHA256_HMAC), &key).unwrap();
        signing.add(engine, b"first ").unwrap();
        let mut active = ActiveOperations::default();
        active.begin(Purpose::Sign, signing).unwrap();
        let mut saved = SavedStates::default();
        let state_id = saved.save(active.copies().unwrap()).unwrap();
        let macs: Vec<_> = [&b"second"[..], b"third"]
            .into_iter()
            .map(|part| {
                let (purpose, operation) = saved.find(&state_id).unwrap().pop().unwrap();
                assert_eq!(purpose, Purpose::Sign);
                run(engine, operation, &[part]).unwrap()
            })
            .collect();
        let single_part_mac =
            |data: &[u8]| sign(engine, &key, &plain(CKM_SHA256_HMAC), &[data]).unwrap();
        assert_eq!(macs, [single_part_mac(b"first second"), single_part_mac(b"first third")]);
        assert_eq!(code(saved.find(&[0; 32])), CKR_SAVED_STATE_INVALID);
    });
}

/// Returns a module with an open session and no reachable engine.
fn module() -> (Module, u64) {
    let directory = tempfile::tempdir().unwrap();
    let settings = directory.path().join("pkcs11.toml");
    std::fs::write(&settings, "engines = [\"/nonexistent/engine\"]\n").unwrap();
    let module = Module::new();
    module.initialize(Some(&format!("config={}", settings.display())), true).unwrap();
    let session = module.open_session(module.slots().unwrap()[0], CKF_SERIAL_SESSION).unwrap();
    (module, session)
}

#[test]
fn length_queries_do_not_end_a_digest() {
    let (module, session) = module();
    let expected = sha256(b"message").as_ref().to_vec();
    let begin = || module.begin(session, Purpose::Digest, &plain(CKM_SHA256), None);
    begin().unwrap();
    assert_eq!(code(begin()), CKR_OPERATION_ACTIVE);
    let digest = |buffer_len| module.process(session, Purpose::Digest, b"message", buffer_len);
    for buffer_len in [None, Some(0), Some(31)] {
        assert_eq!(digest(buffer_len), Ok(Output::Needs(32)));
    }
    assert_eq!(digest(Some(32)), Ok(Output::Bytes(expected.clone())));
    assert_eq!(code(digest(Some(32))), CKR_OPERATION_NOT_INITIALIZED);

    begin().unwrap();
    for part in [&b"mess"[..], b"age"] {
        module.update(session, Purpose::Digest, part, None).unwrap();
    }
    assert_eq!(module.finish(session, Purpose::Digest, None), Ok(Output::Needs(32)));
    assert_eq!(module.finish(session, Purpose::Digest, Some(99)), Ok(Output::Bytes(expected)));
}

#[test]
fn errors_and_cancelling_end_an_operation() {
    let (module, session) = module();
    let begin = || module.begin(session, Purpose::Digest, &plain(CKM_SHA256), None);
    begin().unwrap();
    module.update(session, Purpose::Digest, b"part", None).unwrap();
    let single_part = module.process(session, Purpose::Digest, b"message", Some(32));
    assert_eq!(code(single_part), CKR_OPERATION_NOT_INITIALIZED);
    begin().unwrap();
    module.cancel(session, CKF_SIGN | CKF_ENCRYPT).unwrap();
    assert_eq!(code(begin()), CKR_OPERATION_ACTIVE);
    module.cancel(session, CKF_DIGEST).unwrap();
    begin().unwrap();
}

#[test]
fn a_state_moves_to_another_session() {
    let (module, session) = module();
    assert_eq!(code(module.operation_state(session, None)), CKR_OPERATION_NOT_INITIALIZED);
    module.begin(session, Purpose::Digest, &plain(CKM_SHA256), None).unwrap();
    module.update(session, Purpose::Digest, b"mess", None).unwrap();
    assert_eq!(module.operation_state(session, None), Ok(Output::Needs(STATE_ID_LEN)));
    let state = module.operation_state(session, Some(STATE_ID_LEN));
    let Ok(Output::Bytes(state)) = state else { panic!("{state:?}") };
    let other = module.open_session(module.slots().unwrap()[0], CKF_SERIAL_SESSION).unwrap();
    module.set_operation_state(other, &state).unwrap();
    for session in [session, other] {
        module.update(session, Purpose::Digest, b"age", None).unwrap();
        let digest = module.finish(session, Purpose::Digest, Some(32));
        assert_eq!(digest, Ok(Output::Bytes(sha256(b"message").as_ref().to_vec())));
    }
    assert_eq!(code(module.set_operation_state(other, &[0; 32])), CKR_SAVED_STATE_INVALID);
}
