//! Verifies the signatures of certificates and requests.

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use crate::Error;

/// Minimum size of an RSA modulus, in bits.
const MIN_RSA_BITS: usize = 2048;

const RSA: &str = "1.2.840.113549.1.1.1";
const EC: &str = "1.2.840.10045.2.1";
const ED25519: &str = "1.3.101.112";
const ML_DSA_44: &str = "2.16.840.1.101.3.4.3.17";
const ML_DSA_65: &str = "2.16.840.1.101.3.4.3.18";
const ML_DSA_87: &str = "2.16.840.1.101.3.4.3.19";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";

/// Verifies the `signature` of `message` with a public key. `bad_signature` creates the error for
/// an invalid signature.
///
/// # Errors
///
/// The result of `bad_signature`, or [`Error::UnsupportedAlgorithm`] for SHA-1, RSA below 2048 bits
/// and RSASSA-PSS.
pub(crate) fn verify(
    key: &SubjectPublicKeyInfo<'_>,
    algorithm: &AlgorithmIdentifier<'_>,
    message: &[u8],
    signature: &[u8],
    bad_signature: impl FnOnce() -> Error,
) -> Result<(), Error> {
    let unsupported = |what| Err(Error::UnsupportedAlgorithm { what });
    if let Ok(PublicKey::RSA(key)) = key.parsed()
        && key.key_size() < MIN_RSA_BITS
    {
        return unsupported("the RSA key (less than 2048 bits)");
    }
    let Some(verification) = verification_algorithm(key, algorithm) else {
        let curve = key
            .algorithm
            .parameters
            .as_ref()
            .filter(|_| key.algorithm.algorithm.to_id_string() == EC);
        return unsupported(match algorithm.algorithm.to_id_string().as_str() {
            _ if curve.is_some_and(|curve| curve.tag() != Tag::Oid) => {
                "the key (explicit curve parameters)"
            }
            _ if curve.is_some_and(|curve| !is_nist_curve(curve)) => "the key (not a NIST curve)",
            "1.2.840.113549.1.1.5" | "1.2.840.10045.4.1" => "the signature (SHA-1)",
            "1.2.840.113549.1.1.10" => "the signature (RSASSA-PSS)",
            _ => "the signature",
        });
    };
    UnparsedPublicKey::new(verification, key.subject_public_key.data.as_ref())
        .verify(message, signature)
        .map_err(|_| bad_signature())
}

fn is_nist_curve(curve: &Any<'_>) -> bool {
    curve.as_oid().is_ok_and(|curve| [P256, P384, P521].contains(&curve.to_id_string().as_str()))
}

fn verification_algorithm(
    key: &SubjectPublicKeyInfo<'_>,
    algorithm: &AlgorithmIdentifier<'_>,
) -> Option<&'static dyn VerificationAlgorithm> {
    let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    let curve = curve.map(|curve| curve.to_id_string()).unwrap_or_default();
    let kind = key.algorithm.algorithm.to_id_string();
    Some(match (algorithm.algorithm.to_id_string().as_str(), kind.as_str(), curve.as_str()) {
        ("1.2.840.113549.1.1.11", RSA, _) => &signature::RSA_PKCS1_2048_8192_SHA256,
        ("1.2.840.113549.1.1.12", RSA, _) => &signature::RSA_PKCS1_2048_8192_SHA384,
        ("1.2.840.113549.1.1.13", RSA, _) => &signature::RSA_PKCS1_2048_8192_SHA512,
        ("1.2.840.10045.4.3.2", EC, P256) => &signature::ECDSA_P256_SHA256_ASN1,
        ("1.2.840.10045.4.3.3", EC, P256) => &signature::ECDSA_P256_SHA384_ASN1,
        ("1.2.840.10045.4.3.4", EC, P256) => &signature::ECDSA_P256_SHA512_ASN1,
        ("1.2.840.10045.4.3.2", EC, P384) => &signature::ECDSA_P384_SHA256_ASN1,
        ("1.2.840.10045.4.3.3", EC, P384) => &signature::ECDSA_P384_SHA384_ASN1,
        ("1.2.840.10045.4.3.4", EC, P384) => &signature::ECDSA_P384_SHA512_ASN1,
        ("1.2.840.10045.4.3.2", EC, P521) => &signature::ECDSA_P521_SHA256_ASN1,
        ("1.2.840.10045.4.3.3", EC, P521) => &signature::ECDSA_P521_SHA384_ASN1,
        ("1.2.840.10045.4.3.4", EC, P521) => &signature::ECDSA_P521_SHA512_ASN1,
        (ED25519, ED25519, _) => &signature::ED25519,
        (ML_DSA_44, ML_DSA_44, _) => &signature::ML_DSA_44,
        (ML_DSA_65, ML_DSA_65, _) => &signature::ML_DSA_65,
        (ML_DSA_87, ML_DSA_87, _) => &signature::ML_DSA_87,
        _ => return None,
    })
}
