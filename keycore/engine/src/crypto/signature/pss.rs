//! RSASSA-PSS signatures with a salt of any length. aws-lc-rs verifies only those whose salt is as
//! long as the hash. By default OpenSSL uses the longest salt that fits, and Java one of 20 bytes.

use aws_lc_rs::digest::Digest;
use keycore_wire::Hash;
use rsa::{BoxedUint, PublicKey};

use crate::crypto::hash;

/// Sizes of the moduli that aws-lc can verify with, in bits.
const MODULUS: core::ops::RangeInclusive<usize> = 2048..=8192;

/// Verifies `signature` over `digest`. `public` is an RSAPublicKey (RFC 8017,
/// appendix A.1.1).
pub(super) fn verify(public: &[u8], hash: Hash, digest: &Digest, signature: &[u8]) -> bool {
    let Some(key) = read(public) else { return false };
    hash::algorithms(hash)
        .verify_pss_with_salt
        .is_some_and(|verify| verify(&key, digest.as_ref(), signature))
}

fn read(public: &[u8]) -> Option<PublicKey> {
    let parts = rsa::pkcs1::RsaPublicKeyRef::try_from(public).ok()?;
    let modulus = BoxedUint::from_be_slice_vartime(parts.modulus.as_bytes());
    let exponent = BoxedUint::from_be_slice_vartime(parts.public_exponent.as_bytes());
    PublicKey::new_with_size_limits(modulus, exponent, MODULUS).ok()
}
