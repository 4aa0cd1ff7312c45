//! Determines the algorithm of a public key.

use keycore_wire::{KeyAlgorithm, der};
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521,
    OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519, Oid,
};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The reason why a public key has no [`KeyAlgorithm`].
#[derive(Debug, thiserror::Error)]
pub enum SpkiError {
    /// It is no `SubjectPublicKeyInfo`.
    #[error("the public key is malformed")]
    Malformed,
    /// It is of another type, which the text describes.
    #[error("the public key is {0}")]
    Unsupported(String),
}

/// Returns the algorithm of a public key (RFC 3279, RFC 5480, RFC 8410, RFC 9881).
///
/// # Errors
///
/// [`SpkiError`] unless the engines have such keys.
pub fn from_spki(spki: &[u8]) -> Result<KeyAlgorithm, SpkiError> {
    let (rest, spki) = SubjectPublicKeyInfo::from_der(spki).map_err(|_| SpkiError::Malformed)?;
    if !rest.is_empty() {
        return Err(SpkiError::Malformed);
    }
    let oid = &spki.algorithm.algorithm;
    if *oid == OID_PKCS1_RSAENCRYPTION {
        let Ok(PublicKey::RSA(key)) = spki.parsed() else { return Err(SpkiError::Malformed) };
        return match key.key_size() {
            2048 => Ok(KeyAlgorithm::Rsa2048),
            3072 => Ok(KeyAlgorithm::Rsa3072),
            4096 => Ok(KeyAlgorithm::Rsa4096),
            bits => Err(SpkiError::Unsupported(format!("RSA of {bits} bits"))),
        };
    }
    if *oid == OID_SIG_ED25519 {
        return Ok(KeyAlgorithm::Ed25519);
    }
    if let Some(algorithm) = ml_dsa(oid) {
        return Ok(algorithm);
    }
    if *oid != OID_KEY_TYPE_EC_PUBLIC_KEY {
        return Err(SpkiError::Unsupported(format!("of type {oid}")));
    }
    let curve = spki.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    match curve.ok_or(SpkiError::Malformed)? {
        curve if curve == OID_EC_P256 => Ok(KeyAlgorithm::P256),
        curve if curve == OID_NIST_EC_P384 => Ok(KeyAlgorithm::P384),
        curve if curve == OID_NIST_EC_P521 => Ok(KeyAlgorithm::P521),
        curve => Err(SpkiError::Unsupported(format!("on the curve {curve}"))),
    }
}

/// Returns the ML-DSA parameter set of a key or a signature with this identifier.
pub fn ml_dsa(oid: &Oid<'_>) -> Option<KeyAlgorithm> {
    match oid.as_bytes() {
        der::ML_DSA_44 => Some(KeyAlgorithm::MlDsa44),
        der::ML_DSA_65 => Some(KeyAlgorithm::MlDsa65),
        der::ML_DSA_87 => Some(KeyAlgorithm::MlDsa87),
        _ => None,
    }
}

/// Returns the algorithm of a certificate's key if it is no longer recommended.
pub fn old_key(certificate: &[u8]) -> Option<KeyAlgorithm> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let key = from_spki(certificate.public_key().raw).ok()?;
    key.is_old_for_certificates().then_some(key)
}
