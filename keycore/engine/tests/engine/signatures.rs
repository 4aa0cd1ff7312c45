//! Every algorithm and scheme, verified by other implementations.

use aws_lc_rs::signature::{
    ECDSA_P256K1_SHA256_ASN1, ECDSA_P521_SHA512_ASN1, ED25519, ML_DSA_44, ML_DSA_65, ML_DSA_87,
    UnparsedPublicKey,
};
use keycore_engine::LoopLoad;
use keycore_wire::SignatureScheme as Scheme;
use keycore_wire::{
    Attributes, CipherMechanism, Decrypt, EcdsaEncoding, Encrypt, Hash, KeyAlgorithm, KeySelector,
    PublicKey, RefusalCode, Sign, SignData, SignMechanism, Signer, TlsSign, TlsSignTimed,
    VerifyData, der,
};
use p256::ecdsa::signature::Verifier;
use p256::pkcs8::DecodePublicKey;
use rsa::{pkcs1v15, pss};
use sha2::{Sha256, Sha384, Sha512};

use crate::harness::{World, handshake};

fn verify(scheme: Scheme, spki: &[u8], message: &[u8], signature: &[u8]) {
    let rsa = || rsa::PublicKey::from_public_key_der(spki).unwrap();
    let v15 = || pkcs1v15::Signature::try_from(signature).unwrap();
    let pss = || pss::Signature::try_from(signature).unwrap();
    // All public keys except those of RSA, P-256 and P-384 are the last bytes of their
    // SubjectPublicKeyInfo.
    let tail = |length: usize| spki[spki.len() - length..].to_vec();
    match scheme {
        Scheme::RsaPkcs1Sha256 => {
            pkcs1v15::VerifyingKey::<Sha256>::new(rsa()).verify(message, &v15()).unwrap();
        }
        Scheme::RsaPkcs1Sha384 => {
            pkcs1v15::VerifyingKey::<Sha384>::new(rsa()).verify(message, &v15()).unwrap();
        }
        Scheme::RsaPkcs1Sha512 => {
            pkcs1v15::VerifyingKey::<Sha512>::new(rsa()).verify(message, &v15()).unwrap();
        }
        Scheme::RsaPssSha256 => {
            pss::VerifyingKey::<Sha256>::new(rsa()).verify(message, &pss()).unwrap();
        }
        Scheme::RsaPssSha384 => {
            pss::VerifyingKey::<Sha384>::new(rsa()).verify(message, &pss()).unwrap();
        }
        Scheme::RsaPssSha512 => {
            pss::VerifyingKey::<Sha512>::new(rsa()).verify(message, &pss()).unwrap();
        }
        Scheme::EcdsaP256Sha256 => {
            let signature = p256::ecdsa::DerSignature::try_from(signature).unwrap();
            p256::ecdsa::VerifyingKey::from_public_key_der(spki)
                .unwrap()
                .verify(message, &signature)
                .unwrap();
        }
        Scheme::EcdsaP384Sha384 => {
            let signature = p384::ecdsa::DerSignature::try_from(signature).unwrap();
            p384::ecdsa::VerifyingKey::from_public_key_der(spki)
                .unwrap()
                .verify(message, &signature)
                .unwrap();
        }
        Scheme::EcdsaP521Sha512 => {
            UnparsedPublicKey::new(&ECDSA_P521_SHA512_ASN1, tail(133))
                .verify(message, signature)
                .unwrap();
        }
        Scheme::Ed25519 => {
            UnparsedPublicKey::new(&ED25519, tail(32)).verify(message, signature).unwrap();
        }
        Scheme::EcdsaSecp256k1Sha256 => {
            UnparsedPublicKey::new(&ECDSA_P256K1_SHA256_ASN1, tail(65))
                .verify(message, signature)
                .unwrap();
        }
        Scheme::MlDsa44 => {
            UnparsedPublicKey::new(&ML_DSA_44, tail(1312)).verify(message, signature).unwrap();
        }
        Scheme::MlDsa65 => {
            UnparsedPublicKey::new(&ML_DSA_65, tail(1952)).verify(message, signature).unwrap();
        }
        Scheme::MlDsa87 => {
            UnparsedPublicKey::new(&ML_DSA_87, tail(2592)).verify(message, signature).unwrap();
        }
    }
}

#[test]
fn every_scheme_of_every_algorithm_verifies() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let spki = |web: &mut crate::harness::Client, id| {
        web.call(&PublicKey { key: KeySelector::Id(id) }).unwrap().spki
    };
    for algorithm in KeyAlgorithm::PAIRS {
        let sign = web.generate(algorithm, Attributes::SIGN, algorithm.name());
        assert_eq!(sign.algorithm, algorithm);
        let sign_spki = spki(&mut web, sign.id);
        for &scheme in algorithm.schemes() {
            let message = b"anything at all";
            let signature = web.call(&Sign { key: sign.id, scheme, message }).unwrap();
            verify(scheme, &sign_spki, message, &signature.bytes);
        }
    }
    for algorithm in KeyAlgorithm::TLS {
        let tls = web.generate(algorithm, Attributes::TLS_SERVER, &format!("tls-{algorithm}"));
        let tls_spki = spki(&mut web, tls.id);
        for &scheme in algorithm.schemes() {
            if !scheme.is_pkcs1() {
                let message = handshake();
                let request = TlsSign {
                    key: tls.spki_sha256.unwrap(),
                    scheme,
                    site: "www",
                    message: &message,
                };
                let signature = web.call(&request).unwrap();
                verify(scheme, &tls_spki, &message, &signature.bytes);
            }
        }
    }
}

#[test]
fn cheap_signatures_need_no_worker_once_the_key_is_cached() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let message = handshake();
    for (algorithm, cheap, cheap_when_idle) in [
        (KeyAlgorithm::P256, true, true),
        (KeyAlgorithm::Ed25519, true, true),
        (KeyAlgorithm::P521, false, true),
        (KeyAlgorithm::Rsa2048, false, true),
        (KeyAlgorithm::Rsa3072, false, false),
    ] {
        web.loop_load = LoopLoad::Busy;
        let key =
            web.generate(algorithm, Attributes::TLS_SERVER, algorithm.name()).spki_sha256.unwrap();
        let request =
            TlsSign { key, scheme: algorithm.schemes()[0], site: "www", message: &message };
        let (first, inline) = web.call_and_report_inline(&request);
        assert_eq!((first.is_ok(), inline), (true, false));
        let (second, inline) = web.call_and_report_inline(&request);
        assert_eq!((second.is_ok(), inline), (true, cheap));
        web.loop_load = LoopLoad::Idle;
        let (third, inline) = web.call_and_report_inline(&request);
        assert_eq!((third.is_ok(), inline), (true, cheap_when_idle), "{algorithm}");
    }
}

#[test]
fn long_aes_requests_need_a_worker_unless_the_loop_is_idle() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::Aes256, Attributes::ENCRYPT, "k").id;
    let mechanism = CipherMechanism::AesGcm { aad: &[] };
    let encrypt = Encrypt { key, mechanism, iv: &[], data: &[1; 4097] };
    let sealed = web.call(&encrypt).unwrap();
    let decrypt = Decrypt { key, mechanism, iv: &sealed.iv, data: &sealed.bytes };
    for (load, expected) in [(LoopLoad::Busy, false), (LoopLoad::Idle, true)] {
        web.loop_load = load;
        let (encrypted, inline) = web.call_and_report_inline(&encrypt);
        assert_eq!((encrypted.is_ok(), inline), (true, expected));
        let (decrypted, inline) = web.call_and_report_inline(&decrypt);
        assert_eq!((decrypted.unwrap().bytes.expose(), inline), (encrypt.data, expected));
    }
}

#[test]
fn long_macs_need_a_worker_unless_the_loop_is_idle() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::GenericSecret(32), Attributes::SIGN, "k").id;
    let mechanism = SignMechanism::Hmac(Hash::Sha256);
    let data = &[1; 4097];
    let sign = SignData { key, mechanism, prehashed: false, data };
    let signature = &web.call(&sign).unwrap().bytes;
    let verify =
        VerifyData { signer: Signer::Key(key), mechanism, prehashed: false, data, signature };
    for (load, expected) in [(LoopLoad::Busy, false), (LoopLoad::Idle, true)] {
        web.loop_load = load;
        let (signed, inline) = web.call_and_report_inline(&sign);
        assert_eq!((&signed.unwrap().bytes, inline), (signature, expected));
        let (verified, inline) = web.call_and_report_inline(&verify);
        assert_eq!((verified.is_ok(), inline), (true, expected));
    }
}

#[test]
fn long_messages_are_hashed_by_a_worker() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "k").id;
    let message = vec![1; 4097];
    let mut signs_inline = |message| {
        let (signed, inline) =
            web.call_and_report_inline(&Sign { key, scheme: Scheme::EcdsaP256Sha256, message });
        signed.unwrap();
        inline
    };
    assert!(!signs_inline(b"the first one loads the key"));
    assert_eq!((signs_inline(&message[1..]), signs_inline(&message)), (true, false));
}

#[test]
fn a_scheme_of_another_algorithm_is_refused() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let p256 = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "p256").id;
    for scheme in Scheme::ALL.into_iter().filter(|scheme| *scheme != Scheme::EcdsaP256Sha256) {
        assert_eq!(
            web.refused(&Sign { key: p256, scheme, message: b"m" }),
            RefusalCode::KeyNotSuitable
        );
    }
}

#[test]
fn messages_are_bounded() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, "k");
    let message = vec![1; 64 * 1024 + 1];
    let sign = |message| Sign { key: key.id, scheme: Scheme::Ed25519, message };
    web.call(&sign(&message[1..])).unwrap();
    assert_eq!(web.refused(&sign(&message)), RefusalCode::Malformed);
    let site = "w".repeat(254);
    let tls = |site, message| TlsSign {
        key: key.spki_sha256.unwrap(),
        scheme: Scheme::Ed25519,
        site,
        message,
    };
    assert_eq!(web.refused(&tls("www", &message[..513])), RefusalCode::Malformed);
    assert_eq!(web.refused(&tls(&site, &handshake())), RefusalCode::Malformed);
}

/// In the audit log, a timed signature looks like any other, so searches for a site's signatures
/// find it, too.
#[test]
fn a_timed_signature_behaves_like_tls_sign() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let tls = web.generate(KeyAlgorithm::P256, Attributes::TLS_SERVER, "tls");
    let plain = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "plain");
    let message = handshake();
    let sign = |key: &keycore_wire::KeyInfo, message| TlsSign {
        key: key.spki_sha256.unwrap(),
        scheme: Scheme::EcdsaP256Sha256,
        site: "www.example.org",
        message,
    };
    let spki = web.call(&PublicKey { key: KeySelector::Id(tls.id) }).unwrap().spki;
    let timed = web.call(&TlsSignTimed(sign(&tls, &message))).unwrap();
    verify(Scheme::EcdsaP256Sha256, &spki, &message, &timed.bytes);
    assert_eq!((timed.queued_us, timed.computing_us), (0, 0), "the engine has no clock");
    let (timed, inline) = web.call_and_report_inline(&TlsSignTimed(sign(&tls, &message)));
    assert!(inline && timed.is_ok());
    web.call(&sign(&tls, &message)).unwrap();
    for refused in [sign(&tls, b"anything else"), sign(&plain, &message)] {
        assert_eq!(web.refused(&TlsSignTimed(refused)), web.refused(&refused));
    }
    let recorded = replica.audit.map(&replica.engine, |entry| {
        format!("{} {:#x} {:?} {:?}", entry.operation, entry.opcode, entry.outcome, entry.subject)
    });
    let signed: Vec<_> = recorded.iter().filter(|line| line.starts_with("TlsSign")).collect();
    assert_eq!(signed.len(), 7);
    assert!(signed[..3].iter().all(|line| *line == signed[0]), "{signed:?}");
    assert_eq!((signed[3], signed[5]), (signed[4], signed[6]));
}

#[test]
fn secp256k1_signatures_have_a_low_s() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::Secp256k1, Attributes::SIGN, "wallet").id;
    let mechanism = SignMechanism::Ecdsa(Hash::Sha256, EcdsaEncoding::Der);
    let data = b"data";
    // Enough for a number with a leading zero byte.
    for _ in 0..300 {
        let signature =
            &web.call(&SignData { key, mechanism, prehashed: false, data }).unwrap().bytes;
        assert!(der::ecdsa_to_fixed(signature, 32).unwrap()[32] < 0x80);
        let signer = Signer::Key(key);
        web.call(&VerifyData { signer, mechanism, prehashed: false, data, signature }).unwrap();
    }
}
