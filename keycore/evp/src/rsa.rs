//! RSASSA-PKCS1-v1_5 and RSASSA-PSS over a digest.

use core::mem::MaybeUninit;
use core::ops::RangeInclusive;

use aws_lc_sys as sys;
use keycore_wire::SignAlgorithm;

use crate::error::{Failed, check, non_null};
use crate::hash::function;

/// The modulus sizes that aws-lc-rs verifies with, in bits.
const MODULUS_BITS: RangeInclusive<u32> = 2048..=8192;

/// Signs a digest with an RSA key in PKCS#8. The algorithm must be an RSA algorithm.
pub fn rsa_sign(pkcs8: &[u8], algorithm: SignAlgorithm, digest: &[u8]) -> Result<Vec<u8>, Failed> {
    let hash = hash_function(algorithm, digest)?;
    let key = Key::parse(pkcs8, sys::EVP_parse_private_key)?;
    let rsa = key.rsa()?;
    // SAFETY: `rsa` is valid while `key` lives.
    let mut signature = vec![0; unsafe { sys::RSA_size(rsa) } as usize];
    let out = signature.as_mut_ptr();
    let capacity = signature.len();
    let digest_len = digest.len();
    let digest = digest.as_ptr();
    // SAFETY: as above. The lengths are those of the slices, and `out` is as long as the modulus.
    check(unsafe {
        match algorithm {
            SignAlgorithm::RsaPkcs1(_) => {
                sys::RSA_sign(sys::EVP_MD_type(hash), digest, digest_len, out, &mut 0, rsa)
            }
            SignAlgorithm::RsaPss { salt_len, .. } => {
                let salt_len = salt_len.into();
                sys::RSA_sign_pss_mgf1(
                    rsa, &mut 0, out, capacity, digest, digest_len, hash, hash, salt_len,
                )
            }
            _ => 0,
        }
    })?;
    Ok(signature)
}

/// Verifies the signature of a digest with an RSA key in a SubjectPublicKeyInfo.
pub fn rsa_verify(
    spki: &[u8],
    algorithm: SignAlgorithm,
    digest: &[u8],
    signature: &[u8],
) -> Result<(), Failed> {
    let hash = hash_function(algorithm, digest)?;
    let key = Key::parse(spki, sys::EVP_parse_public_key)?;
    let rsa = key.rsa()?;
    let digest_len = digest.len();
    let digest = digest.as_ptr();
    let length = signature.len();
    let signature = signature.as_ptr();
    // SAFETY: `rsa` is valid while `key` lives, and the lengths are those of the slices.
    check(unsafe {
        match algorithm {
            SignAlgorithm::RsaPkcs1(_) => {
                sys::RSA_verify(sys::EVP_MD_type(hash), digest, digest_len, signature, length, rsa)
            }
            SignAlgorithm::RsaPss { salt_len, .. } => {
                let salt_len = salt_len.into();
                sys::RSA_verify_pss_mgf1(
                    rsa, digest, digest_len, hash, hash, salt_len, signature, length,
                )
            }
            _ => 0,
        }
    })
}

/// An owned, non-null key.
struct Key(*mut sys::EVP_PKEY);

impl Key {
    /// Parses a key with one of AWS-LC's parsers, and rejects trailing bytes.
    fn parse(
        der: &[u8],
        parser: unsafe extern "C" fn(*mut sys::CBS) -> *mut sys::EVP_PKEY,
    ) -> Result<Self, Failed> {
        let mut reader = MaybeUninit::<sys::CBS>::uninit();
        // SAFETY: `CBS_init` initializes the reader, which does not outlive `der`. The parser
        // copies what it keeps.
        unsafe {
            sys::CBS_init(reader.as_mut_ptr(), der.as_ptr(), der.len());
            let key = Self(non_null(parser(reader.as_mut_ptr()))?);
            if reader.assume_init().len == 0 { Ok(key) } else { Err(Failed) }
        }
    }

    /// Returns the RSA key inside, which is valid while `self` lives.
    fn rsa(&self) -> Result<*mut sys::RSA, Failed> {
        // SAFETY: the key is valid. The function returns NULL for other key types.
        let rsa = non_null(unsafe { sys::EVP_PKEY_get0_RSA(self.0) })?;
        // SAFETY: the pointer was just checked.
        if MODULUS_BITS.contains(&unsafe { sys::RSA_bits(rsa) }) { Ok(rsa) } else { Err(Failed) }
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        // SAFETY: this value owns the key. AWS-LC zeroizes it.
        unsafe { sys::EVP_PKEY_free(self.0) }
    }
}

/// Returns the algorithm's hash function, if `digest` has the length of its output.
fn hash_function(algorithm: SignAlgorithm, digest: &[u8]) -> Result<*const sys::EVP_MD, Failed> {
    function(algorithm.prehash().filter(|hash| hash.digest_len() == digest.len()).ok_or(Failed)?)
}
