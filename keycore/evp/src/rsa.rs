//! RSASSA-PKCS1-v1_5 and RSASSA-PSS over a digest.

use aws_lc_sys as sys;
use keycore_wire::SignAlgorithm;

use crate::error::{Failed, check};
use crate::hash::function;
use crate::key::{Key, PrivateKey};

/// Signs a digest with an RSA key. The algorithm must be an RSA algorithm.
pub fn rsa_sign(
    key: &PrivateKey,
    algorithm: SignAlgorithm,
    digest: &[u8],
) -> Result<Vec<u8>, Failed> {
    let [hash, mgf1] = hash_functions(algorithm, digest)?;
    let rsa = key.0.rsa()?;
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
            SignAlgorithm::RsaPss { salt_len, .. } | SignAlgorithm::RsaPssMgf1 { salt_len, .. } => {
                let salt_len = salt_len.into();
                sys::RSA_sign_pss_mgf1(
                    rsa, &mut 0, out, capacity, digest, digest_len, hash, mgf1, salt_len,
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
    verify_with(&Key::parse(spki, sys::EVP_parse_public_key)?, algorithm, digest, signature)
}

/// Like [`rsa_verify`], with a parsed key.
pub(crate) fn verify_with(
    key: &Key,
    algorithm: SignAlgorithm,
    digest: &[u8],
    signature: &[u8],
) -> Result<(), Failed> {
    let [hash, mgf1] = hash_functions(algorithm, digest)?;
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
            SignAlgorithm::RsaPss { salt_len, .. } | SignAlgorithm::RsaPssMgf1 { salt_len, .. } => {
                let salt_len = salt_len.into();
                sys::RSA_verify_pss_mgf1(
                    rsa, digest, digest_len, hash, mgf1, salt_len, signature, length,
                )
            }
            _ => 0,
        }
    })
}

/// Returns the algorithm's hash function and that of MGF1, if `digest` has the right length.
fn hash_functions(
    algorithm: SignAlgorithm,
    digest: &[u8],
) -> Result<[*const sys::EVP_MD; 2], Failed> {
    let hash =
        algorithm.prehash().filter(|hash| hash.digest_len() == digest.len()).ok_or(Failed)?;
    let mgf1 = match algorithm {
        SignAlgorithm::RsaPssMgf1 { mgf1, .. } => mgf1,
        _ => hash,
    };
    Ok([function(hash)?, function(mgf1)?])
}
