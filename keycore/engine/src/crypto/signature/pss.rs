//! RSASSA-PSS signatures with a salt of any length. aws-lc-rs verifies only those whose salt is as
//! long as the hash. By default OpenSSL uses the longest salt that fits, and Java one of 20 bytes.

use aws_lc_rs::digest::{self, Digest};
use keycore_wire::Hash;
use rsa::traits::{PublicKeyParts, SignatureScheme};
use rsa::{BigUint, RsaPublicKey};

use crate::crypto::hash;

/// Sizes of the moduli that aws-lc can verify with, in bits.
const MODULUS: core::ops::RangeInclusive<usize> = 2048..=8192;

/// The last byte of an encoded message.
const TRAILER: u8 = 0xbc;

/// Verifies `signature` over `digest`. `public` is an RSAPublicKey (RFC 8017,
/// appendix A.1.1).
pub(super) fn verify(public: &[u8], hash: Hash, digest: &Digest, signature: &[u8]) -> bool {
    let Some(key) = read(public) else { return false };
    if signature.len() != key.size() {
        return false;
    }
    let Some(salt) = salt_length(&key, hash, signature) else { return false };
    hash::algorithms(hash)
        .verify_pss_with_salt
        .is_some_and(|padding| padding(salt).verify(&key, digest.as_ref(), signature).is_ok())
}

fn read(public: &[u8]) -> Option<RsaPublicKey> {
    let parts = rsa::pkcs1::RsaPublicKey::try_from(public).ok()?;
    let number = |bytes: &[u8]| BigUint::from_bytes_be(bytes);
    let modulus = number(parts.modulus.as_bytes());
    let exponent = number(parts.public_exponent.as_bytes());
    if !MODULUS.contains(&modulus.bits()) {
        return None;
    }
    RsaPublicKey::new_with_max_size(modulus, exponent, *MODULUS.end()).ok()
}

/// Returns the length of the salt in an encoded message (RFC 8017, section 9.1.2, steps 4 to 10).
/// The `rsa` crate then verifies the message.
fn salt_length(key: &RsaPublicKey, hash: Hash, signature: &[u8]) -> Option<usize> {
    let signature = BigUint::from_bytes_be(signature);
    if signature >= *key.n() {
        return None;
    }
    let number = signature.modpow(key.e(), key.n()).to_bytes_be();
    let bits = key.n().bits() - 1;
    let length = bits.div_ceil(8);
    let mut encoded = vec![0; length.checked_sub(number.len())?];
    encoded.extend_from_slice(&number);
    let (&TRAILER, rest) = encoded.split_last()? else { return None };
    let (masked, seed) = rest.split_at_checked(rest.len().checked_sub(hash.digest_len())?)?;
    let mut block: Vec<u8> =
        masked.iter().zip(mask(hash, seed, masked.len())).map(|(a, b)| a ^ b).collect();
    *block.first_mut()? &= 0xff >> (8 * length - bits);
    let start = block.iter().position(|byte| *byte != 0)?;
    (block[start] == 1).then(|| block.len() - start - 1)
}

/// MGF1 (RFC 8017, appendix B.2.1).
fn mask(hash: Hash, seed: &[u8], length: usize) -> Vec<u8> {
    let mut mask = Vec::with_capacity(length + hash.digest_len());
    let mut counter = 0u32;
    while mask.len() < length {
        let mut context = digest::Context::new(hash::algorithms(hash).digest);
        context.update(seed);
        context.update(&counter.to_be_bytes());
        mask.extend_from_slice(context.finish().as_ref());
        counter += 1;
    }
    mask
}
