//! Tests of keys that the engines hold.

use std::time::Duration;

use keycore_client::Identity;
use keycore_wire::{KeyAlgorithm, Secret};
use rustls::SignatureScheme;
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::sign::SigningKey;

use super::{EngineKeys, algorithm, scheme};
use crate::signing::keys::KeyError;

fn spki(key: &rcgen::KeyPair) -> SubjectPublicKeyInfoDer<'static> {
    use rcgen::PublicKeyData;
    SubjectPublicKeyInfoDer::from(key.subject_public_key_info())
}

fn keys() -> EngineKeys {
    let identity =
        Identity::with_password("web".parse().unwrap(), Secret::new(b"not a password".to_vec()));
    let nowhere = std::path::PathBuf::from("/nonexistent/engine-0.sock");
    EngineKeys::new(vec![nowhere.into()], identity, Duration::from_millis(50))
}

#[test]
fn the_algorithm_is_read_from_the_public_key() {
    for (kind, expected) in [
        (&rcgen::PKCS_ECDSA_P256_SHA256, KeyAlgorithm::P256),
        (&rcgen::PKCS_ECDSA_P384_SHA384, KeyAlgorithm::P384),
        (&rcgen::PKCS_ECDSA_P521_SHA512, KeyAlgorithm::P521),
        (&rcgen::PKCS_ED25519, KeyAlgorithm::Ed25519),
        (&rcgen::PKCS_ML_DSA_44, KeyAlgorithm::MlDsa44),
        (&rcgen::PKCS_ML_DSA_65, KeyAlgorithm::MlDsa65),
        (&rcgen::PKCS_ML_DSA_87, KeyAlgorithm::MlDsa87),
    ] {
        let key = rcgen::KeyPair::generate_for(kind).unwrap();
        assert_eq!(algorithm::from_spki(&spki(&key)), Ok(expected));
    }
    let rsa = rcgen::KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, rcgen::RsaKeySize::_2048)
        .unwrap();
    assert_eq!(algorithm::from_spki(&spki(&rsa)), Ok(KeyAlgorithm::Rsa2048));
}

#[test]
fn malformed_and_unsupported_public_keys_are_rejected() {
    let nonsense = SubjectPublicKeyInfoDer::from(vec![0x30, 0x03, 0x02, 0x01, 0x00]);
    assert_eq!(algorithm::from_spki(&nonsense), Err(KeyError::Malformed));
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut trailing = spki(&key).as_ref().to_vec();
    trailing.push(0);
    assert_eq!(
        algorithm::from_spki(&SubjectPublicKeyInfoDer::from(trailing)),
        Err(KeyError::Malformed)
    );
    // secp256k1 (1.3.132.0.10): its identifier is as long as that of P-256, but no engine has such
    // keys.
    let mut other =
        vec![0x30, 0x16, 0x30, 0x10, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
    other.extend([0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x0a, 0x03, 0x02, 0x00, 0x04]);
    let error = algorithm::from_spki(&SubjectPublicKeyInfoDer::from(other)).unwrap_err();
    assert!(error.to_string().contains("1.3.132.0.10"), "{error}");
}

#[test]
fn prefers_pss_and_chooses_only_offered_schemes() {
    let offered = [SignatureScheme::RSA_PKCS1_SHA256, SignatureScheme::RSA_PSS_SHA384];
    let chosen = scheme::choose(KeyAlgorithm::Rsa2048, &offered);
    assert_eq!(chosen, Some(keycore_wire::SignatureScheme::RsaPssSha384));
    let chosen = scheme::choose(KeyAlgorithm::Rsa2048, &offered[..1]);
    assert_eq!(chosen, Some(keycore_wire::SignatureScheme::RsaPkcs1Sha256));
    assert_eq!(scheme::choose(KeyAlgorithm::P256, &offered), None);
    assert_eq!(scheme::choose(KeyAlgorithm::P384, &[SignatureScheme::ECDSA_NISTP256_SHA256]), None);
}

#[test]
fn blocking_signature_fails_without_an_engine() {
    let key = keys()
        .key(&spki(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()))
        .unwrap();
    let signer = key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]).unwrap();
    assert_eq!(signer.scheme(), SignatureScheme::ECDSA_NISTP256_SHA256);
    let error = signer.sign(b"message").unwrap_err().to_string();
    assert!(error.contains("no signature"), "{error}");
}

#[test]
fn keys_are_matched_with_certificates_by_their_public_keys() {
    let one = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let key = keys().key(&spki(&one)).unwrap();
    assert_eq!(key.public_key().unwrap(), spki(&one));
    assert_ne!(key.public_key().unwrap(), spki(&other));
}
