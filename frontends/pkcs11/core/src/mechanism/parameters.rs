//! Checks the parameters that several calls share, so that all of them accept the same values.

use cryptoki_sys::{
    CK_ULONG, CKG_MGF1_SHA1, CKG_MGF1_SHA3_224, CKG_MGF1_SHA3_256, CKG_MGF1_SHA3_384,
    CKG_MGF1_SHA3_512, CKG_MGF1_SHA224, CKG_MGF1_SHA256, CKG_MGF1_SHA384, CKG_MGF1_SHA512,
};
use keycore_wire::{HashAlgorithm, Oaep};

use super::Parameter;
use super::table::{self, invalid_parameter};
use crate::fault::Result;

/// Maximum length of the AAD or OAEP label, in bytes, so that it fits in a request with the data.
pub(crate) const MAX_AAD_LEN: usize = 32 * 1024;

/// Length of the longest AES-GCM IV, in bytes.
const MAX_IV_LEN: u16 = 256;

/// Checks the parameter of RSAES-OAEP.
pub(crate) fn oaep(parameter: &Parameter) -> Result<Oaep<'_>> {
    let Parameter::Oaep { hash, mask, label } = parameter else {
        return Err(invalid_parameter(
            "RSA-OAEP requires CK_RSA_PKCS_OAEP_PARAMS, and RSA-AES a key of 128, 192 or 256 bits",
        ));
    };
    if label.len() > MAX_AAD_LEN {
        return Err(invalid_parameter("an OAEP label has at most 32 KiB"));
    }
    Ok(Oaep::new(table::hash(*hash)?, mgf1_hash(*mask)?, label))
}

/// Returns the hash of a mask generation function, given as `CKG_…`.
pub(crate) fn mgf1_hash(mgf: CK_ULONG) -> Result<HashAlgorithm> {
    match mgf {
        CKG_MGF1_SHA1 => Ok(HashAlgorithm::Sha1),
        CKG_MGF1_SHA224 => Ok(HashAlgorithm::Sha224),
        CKG_MGF1_SHA256 => Ok(HashAlgorithm::Sha256),
        CKG_MGF1_SHA384 => Ok(HashAlgorithm::Sha384),
        CKG_MGF1_SHA512 => Ok(HashAlgorithm::Sha512),
        CKG_MGF1_SHA3_224 => Ok(HashAlgorithm::Sha3_224),
        CKG_MGF1_SHA3_256 => Ok(HashAlgorithm::Sha3_256),
        CKG_MGF1_SHA3_384 => Ok(HashAlgorithm::Sha3_384),
        CKG_MGF1_SHA3_512 => Ok(HashAlgorithm::Sha3_512),
        _ => Err(invalid_parameter(
            "the mask generation function must be MGF1 with SHA-1, SHA-2 or SHA-3",
        )),
    }
}

/// Returns the length of an AES-GCM tag in bytes. Tags below 96 bits are refused: they are safe
/// only with the usage limits of SP 800-38D, appendix C.
pub(crate) fn gcm_tag_len(bits: CK_ULONG) -> Result<u8> {
    u8::try_from(bits / 8)
        .ok()
        .filter(|length| bits.is_multiple_of(8) && (12..=16).contains(length))
        .ok_or_else(|| invalid_parameter("an AES-GCM tag must have 96, 104, 112, 120 or 128 bits"))
}

/// Returns the length of an AES-GCM IV in bytes.
pub(crate) fn gcm_iv_len(iv: &[u8]) -> Result<u16> {
    u16::try_from(iv.len())
        .ok()
        .filter(|length| (1..=MAX_IV_LEN).contains(length))
        .ok_or_else(|| invalid_parameter("an AES-GCM IV must have 1 to 256 bytes"))
}
