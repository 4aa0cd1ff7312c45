//! Reads the type, size and curve of a key from its template.

use cryptoki_sys::{
    CK_KEY_TYPE, CK_ULONG, CKA_EC_PARAMS, CKA_MODULUS_BITS, CKA_PARAMETER_SET, CKA_PUBLIC_EXPONENT,
    CKA_VALUE_LEN, CKK_AES, CKK_EC, CKK_EC_EDWARDS, CKK_ML_DSA, CKK_ML_KEM, CKK_RSA, CKP_ML_DSA_44,
    CKP_ML_DSA_65, CKP_ML_DSA_87, CKR_ATTRIBUTE_VALUE_INVALID, CKR_CURVE_NOT_SUPPORTED,
    CKR_KEY_SIZE_RANGE,
};
use keycore_wire::der::{OBJECT_IDENTIFIER, Reader, SECP256K1, SECP256R1, SECP384R1, SECP521R1};
use keycore_wire::{KeyAlgorithm, MAX_GENERIC_SECRET};

use crate::fault::{Fault, Result};
use crate::objects::private_key::is_generic;
use crate::objects::public_key::{is_ed25519, ml_kem};
use crate::template::Template;

/// Returns an algorithm of this key type, for rules that don't depend on the size.
pub(crate) fn representative(key_type: CK_KEY_TYPE) -> Result<KeyAlgorithm> {
    match key_type {
        CKK_RSA => Ok(KeyAlgorithm::Rsa2048),
        CKK_EC => Ok(KeyAlgorithm::P256),
        CKK_EC_EDWARDS => Ok(KeyAlgorithm::Ed25519),
        CKK_ML_DSA => Ok(KeyAlgorithm::MlDsa44),
        CKK_ML_KEM => Ok(KeyAlgorithm::MlKem768),
        CKK_AES => Ok(KeyAlgorithm::Aes256),
        _ if is_generic(key_type) => Ok(KeyAlgorithm::GenericSecret(32)),
        _ => {
            let reason = format!("keys of the type {key_type:#x} are not supported");
            Err(Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason))
        }
    }
}

/// Returns the algorithm that a template specifies.
///
/// # Errors
///
/// `CKR_TEMPLATE_INCOMPLETE` if the template has no size or curve.
pub(crate) fn from_template(key_type: CK_KEY_TYPE, template: &Template) -> Result<KeyAlgorithm> {
    match key_type {
        CKK_RSA => rsa(template),
        CKK_EC => curve(template.required(CKA_EC_PARAMS)?),
        CKK_EC_EDWARDS if is_ed25519(template.required(CKA_EC_PARAMS)?) => {
            Ok(KeyAlgorithm::Ed25519)
        }
        CKK_EC_EDWARDS => Err(unsupported_curve()),
        CKK_ML_DSA => ml_dsa(template),
        CKK_ML_KEM => ml_kem(template).map(|(algorithm, _)| algorithm),
        _ => secret_key_algorithm(key_type, template.required_number(CKA_VALUE_LEN)?),
    }
}

/// Returns the algorithm of a secret key with this type and length.
pub(crate) fn secret_key_algorithm(key_type: CK_KEY_TYPE, bytes: CK_ULONG) -> Result<KeyAlgorithm> {
    let algorithm = match (key_type, bytes) {
        (CKK_AES, 16) => Some(KeyAlgorithm::Aes128),
        (CKK_AES, 24) => Some(KeyAlgorithm::Aes192),
        (CKK_AES, 32) => Some(KeyAlgorithm::Aes256),
        (CKK_AES, _) => None,
        _ => u16::try_from(bytes)
            .ok()
            .filter(|bytes| (1..=MAX_GENERIC_SECRET).contains(bytes))
            .map(KeyAlgorithm::GenericSecret),
    };
    algorithm.ok_or_else(|| {
        Fault::new(
            CKR_KEY_SIZE_RANGE,
            format!("{bytes} bytes is not a valid length for this key type"),
        )
    })
}

fn rsa(template: &Template) -> Result<KeyAlgorithm> {
    let exponent = template.bytes(CKA_PUBLIC_EXPONENT).unwrap_or_default();
    let exponent: Vec<_> = exponent.iter().skip_while(|byte| **byte == 0).collect();
    if !exponent.is_empty() && exponent != [&1, &0, &1] {
        let reason = "the RSA public exponent must be 65537";
        return Err(Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason));
    }
    match template.required_number(CKA_MODULUS_BITS)? {
        2048 => Ok(KeyAlgorithm::Rsa2048),
        3072 => Ok(KeyAlgorithm::Rsa3072),
        4096 => Ok(KeyAlgorithm::Rsa4096),
        bits => {
            let reason = format!("an RSA key must have 2048, 3072 or 4096 bits, not {bits}");
            Err(Fault::new(CKR_KEY_SIZE_RANGE, reason))
        }
    }
}

fn curve(parameters: &[u8]) -> Result<KeyAlgorithm> {
    match Reader::new(parameters).take(OBJECT_IDENTIFIER) {
        Ok(SECP256R1) => Ok(KeyAlgorithm::P256),
        Ok(SECP384R1) => Ok(KeyAlgorithm::P384),
        Ok(SECP521R1) => Ok(KeyAlgorithm::P521),
        Ok(SECP256K1) => Ok(KeyAlgorithm::Secp256k1),
        _ => Err(unsupported_curve()),
    }
}

fn ml_dsa(template: &Template) -> Result<KeyAlgorithm> {
    match template.required_number(CKA_PARAMETER_SET)? {
        CKP_ML_DSA_44 => Ok(KeyAlgorithm::MlDsa44),
        CKP_ML_DSA_65 => Ok(KeyAlgorithm::MlDsa65),
        CKP_ML_DSA_87 => Ok(KeyAlgorithm::MlDsa87),
        _ => Err(Fault::new(
            CKR_ATTRIBUTE_VALUE_INVALID,
            "CKA_PARAMETER_SET is not an ML-DSA parameter set",
        )),
    }
}

fn unsupported_curve() -> Fault {
    let reason = "supported curves are P-256, P-384, P-521, secp256k1 and, with the Edwards \
         mechanism, Ed25519";
    Fault::new(CKR_CURVE_NOT_SUPPORTED, reason)
}
