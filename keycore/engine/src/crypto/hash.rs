//! A table of the algorithms in aws-lc-rs that use a hash, with one row for each hash.

#[cfg(not(feature = "fips"))]
use ::rsa::{
    Pss, PublicKey,
    sha2::digest::{Digest as HashFunction, FixedOutputReset},
    sha2::{Sha256, Sha384, Sha512},
};
use aws_lc_rs::digest;
use aws_lc_rs::hkdf;
use aws_lc_rs::hmac;
use aws_lc_rs::kdf::KbkdfCtrHmacAlgorithmId;
use aws_lc_rs::rsa::{self, OaepAlgorithm};
use aws_lc_rs::signature::{self, RsaEncoding, VerificationAlgorithm};
use keycore_wire::Hash;

use super::not_supported;
use crate::denial::Denial;

/// The algorithms that use a hash. `None` if aws-lc-rs does not have one with this hash.
pub(crate) struct Algorithms {
    pub(crate) digest: &'static digest::Algorithm,
    /// Object identifier in a DigestInfo (RFC 8017, appendix B.1).
    pub(crate) oid: &'static [u8],
    pub(crate) hmac: Option<hmac::Algorithm>,
    pub(crate) hkdf: Option<hkdf::Algorithm>,
    pub(crate) counter_kdf: Option<KbkdfCtrHmacAlgorithmId>,
    pub(crate) oaep: Option<&'static OaepAlgorithm>,
    pub(crate) sign_pkcs1: Option<&'static dyn RsaEncoding>,
    pub(crate) verify_pkcs1: Option<&'static dyn VerificationAlgorithm>,
    pub(crate) sign_pss: Option<&'static dyn RsaEncoding>,
    pub(crate) verify_pss: Option<&'static dyn VerificationAlgorithm>,
    /// Verifies signatures whose salt is not as long as the hash.
    #[cfg(not(feature = "fips"))]
    pub(crate) verify_pss_with_salt: Option<VerifyPss>,
}

#[cfg(not(feature = "fips"))]
type VerifyPss = fn(key: &PublicKey, digest: &[u8], signature: &[u8]) -> bool;

#[cfg(not(feature = "fips"))]
fn verify_any_salt<H: HashFunction + FixedOutputReset>(
    key: &PublicKey,
    digest: &[u8],
    signature: &[u8],
) -> bool {
    key.verify(Pss { salt_len: None, ..Pss::<H>::new() }, digest, signature).is_ok()
}

static SHA1: Algorithms = Algorithms {
    digest: &digest::SHA1_FOR_LEGACY_USE_ONLY,
    oid: &[0x2b, 0x0e, 0x03, 0x02, 0x1a],
    hmac: Some(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY),
    hkdf: Some(hkdf::HKDF_SHA1_FOR_LEGACY_USE_ONLY),
    counter_kdf: None,
    oaep: Some(&rsa::OAEP_SHA1_MGF1SHA1),
    sign_pkcs1: None,
    verify_pkcs1: Some(&signature::RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY),
    sign_pss: None,
    verify_pss: None,
    #[cfg(not(feature = "fips"))]
    verify_pss_with_salt: None,
};

static SHA224: Algorithms = Algorithms {
    digest: &digest::SHA224,
    oid: &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x04],
    hmac: Some(hmac::HMAC_SHA224),
    hkdf: None,
    counter_kdf: Some(KbkdfCtrHmacAlgorithmId::Sha224),
    oaep: None,
    sign_pkcs1: None,
    verify_pkcs1: None,
    sign_pss: None,
    verify_pss: None,
    #[cfg(not(feature = "fips"))]
    verify_pss_with_salt: None,
};

static SHA256: Algorithms = Algorithms {
    digest: &digest::SHA256,
    oid: &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x01],
    hmac: Some(hmac::HMAC_SHA256),
    hkdf: Some(hkdf::HKDF_SHA256),
    counter_kdf: Some(KbkdfCtrHmacAlgorithmId::Sha256),
    oaep: Some(&rsa::OAEP_SHA256_MGF1SHA256),
    sign_pkcs1: Some(&signature::RSA_PKCS1_SHA256),
    verify_pkcs1: Some(&signature::RSA_PKCS1_2048_8192_SHA256),
    sign_pss: Some(&signature::RSA_PSS_SHA256),
    verify_pss: Some(&signature::RSA_PSS_2048_8192_SHA256),
    #[cfg(not(feature = "fips"))]
    verify_pss_with_salt: Some(verify_any_salt::<Sha256>),
};

static SHA384: Algorithms = Algorithms {
    digest: &digest::SHA384,
    oid: &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x02],
    hmac: Some(hmac::HMAC_SHA384),
    hkdf: Some(hkdf::HKDF_SHA384),
    counter_kdf: Some(KbkdfCtrHmacAlgorithmId::Sha384),
    oaep: Some(&rsa::OAEP_SHA384_MGF1SHA384),
    sign_pkcs1: Some(&signature::RSA_PKCS1_SHA384),
    verify_pkcs1: Some(&signature::RSA_PKCS1_2048_8192_SHA384),
    sign_pss: Some(&signature::RSA_PSS_SHA384),
    verify_pss: Some(&signature::RSA_PSS_2048_8192_SHA384),
    #[cfg(not(feature = "fips"))]
    verify_pss_with_salt: Some(verify_any_salt::<Sha384>),
};

static SHA512: Algorithms = Algorithms {
    digest: &digest::SHA512,
    oid: &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x03],
    hmac: Some(hmac::HMAC_SHA512),
    hkdf: Some(hkdf::HKDF_SHA512),
    counter_kdf: Some(KbkdfCtrHmacAlgorithmId::Sha512),
    oaep: Some(&rsa::OAEP_SHA512_MGF1SHA512),
    sign_pkcs1: Some(&signature::RSA_PKCS1_SHA512),
    verify_pkcs1: Some(&signature::RSA_PKCS1_2048_8192_SHA512),
    sign_pss: Some(&signature::RSA_PSS_SHA512),
    verify_pss: Some(&signature::RSA_PSS_2048_8192_SHA512),
    #[cfg(not(feature = "fips"))]
    verify_pss_with_salt: Some(verify_any_salt::<Sha512>),
};

/// Returns the row of a hash.
pub(crate) fn algorithms(hash: Hash) -> &'static Algorithms {
    match hash {
        Hash::Sha1 => &SHA1,
        Hash::Sha224 => &SHA224,
        Hash::Sha256 => &SHA256,
        Hash::Sha384 => &SHA384,
        Hash::Sha512 => &SHA512,
    }
}

/// The HMAC algorithm with a hash, in aws-lc-rs.
pub(crate) fn hmac(hash: Hash) -> Result<hmac::Algorithm, Denial> {
    algorithms(hash).hmac.ok_or_else(|| unsupported_hash("HMAC", hash))
}

/// Returns the denial for an `algorithm` that is not supported with `hash`.
pub(crate) fn unsupported_hash(algorithm: &str, hash: Hash) -> Denial {
    not_supported(format!("{algorithm} is not offered with {hash}"))
}

/// Hashes `data`.
pub(crate) fn digest(hash: Hash, data: &[u8]) -> digest::Digest {
    digest::digest(algorithms(hash).digest, data)
}
