//! Signatures with a context: Ed25519ctx, Ed25519ph and ML-DSA.

use core::ffi::c_int;
use core::ptr;

use aws_lc_sys as sys;
use keycore_wire::SignAlgorithm;
use zeroize::Zeroizing;

use crate::error::{Failed, check, non_null};
use crate::key::{Key, PrivateKey};

const ED25519_KEY_LEN: usize = 32;
const ED25519_SIGNATURE_LEN: usize = 64;

/// Length of an ML-DSA-87 signature, in bytes.
pub(crate) const MAX_SIGNATURE_LEN: usize = 4627;

/// The type of `EVP_DigestSignInit` and `EVP_DigestVerifyInit`.
type Init = unsafe extern "C" fn(
    *mut sys::EVP_MD_CTX,
    *mut *mut sys::EVP_PKEY_CTX,
    *const sys::EVP_MD,
    *mut sys::ENGINE,
    *mut sys::EVP_PKEY,
) -> c_int;

/// Signs `data`, which is the algorithm's context, followed by the message.
pub fn sign_with_context(
    key: &PrivateKey,
    algorithm: SignAlgorithm,
    data: &[u8],
) -> Result<Vec<u8>, Failed> {
    let (context, message) = split(algorithm, data)?;
    let mut signature = vec![0; MAX_SIGNATURE_LEN];
    let out = signature.as_mut_ptr();
    let sign = match algorithm {
        SignAlgorithm::Ed25519Ctx(_) => sys::ED25519ctx_sign,
        SignAlgorithm::Ed25519Ph(_) => sys::ED25519ph_sign,
        _ => {
            let mut length = MAX_SIGNATURE_LEN;
            // SAFETY: the operation is initialized, and the lengths are those of the buffers.
            with_ml_dsa(&key.0, sys::EVP_DigestSignInit, context, |operation| unsafe {
                sys::EVP_DigestSign(
                    operation,
                    out,
                    &raw mut length,
                    message.as_ptr(),
                    message.len(),
                )
            })?;
            signature.truncate(length);
            return Ok(signature);
        }
    };
    // AWS-LC's private key is the seed, followed by the public key.
    let mut private = Zeroizing::new(vec![0; 2 * ED25519_KEY_LEN]);
    let (seed, public) = private.split_at_mut(ED25519_KEY_LEN);
    read_ed25519(&key.0, sys::EVP_PKEY_get_raw_private_key, seed)?;
    read_ed25519(&key.0, sys::EVP_PKEY_get_raw_public_key, public)?;
    // SAFETY: the lengths are those of the slices, and the other buffers are long enough.
    check(unsafe {
        sign(
            out,
            message.as_ptr(),
            message.len(),
            private.as_ptr(),
            context.as_ptr(),
            context.len(),
        )
    })?;
    signature.truncate(ED25519_SIGNATURE_LEN);
    Ok(signature)
}

/// Verifies what [`sign_with_context`] creates, with a key in a SubjectPublicKeyInfo.
pub fn verify_with_context(
    spki: &[u8],
    algorithm: SignAlgorithm,
    data: &[u8],
    signature: &[u8],
) -> Result<(), Failed> {
    let (context, message) = split(algorithm, data)?;
    let key = Key::parse(spki, sys::EVP_parse_public_key)?;
    let length = signature.len();
    let signature = signature.as_ptr();
    let verify = match algorithm {
        SignAlgorithm::Ed25519Ctx(_) => sys::ED25519ctx_verify,
        SignAlgorithm::Ed25519Ph(_) => sys::ED25519ph_verify,
        _ => {
            // SAFETY: the operation is initialized, and the lengths are those of the slices.
            return with_ml_dsa(&key, sys::EVP_DigestVerifyInit, context, |operation| unsafe {
                sys::EVP_DigestVerify(operation, signature, length, message.as_ptr(), message.len())
            });
        }
    };
    if length != ED25519_SIGNATURE_LEN {
        return Err(Failed);
    }
    let mut public = [0; ED25519_KEY_LEN];
    read_ed25519(&key, sys::EVP_PKEY_get_raw_public_key, &mut public)?;
    // SAFETY: the lengths are those of the slices. The signature and key have their fixed lengths.
    check(unsafe {
        verify(
            message.as_ptr(),
            message.len(),
            signature,
            public.as_ptr(),
            context.as_ptr(),
            context.len(),
        )
    })
}

/// Returns the context and the message.
fn split(algorithm: SignAlgorithm, data: &[u8]) -> Result<(&[u8], &[u8]), Failed> {
    algorithm.context_len().and_then(|length| data.split_at_checked(length)).ok_or(Failed)
}

/// Copies the seed or the public key of an Ed25519 key.
fn read_ed25519(
    key: &Key,
    get: unsafe extern "C" fn(*const sys::EVP_PKEY, *mut u8, *mut usize) -> c_int,
    out: &mut [u8],
) -> Result<(), Failed> {
    key.check_type(sys::EVP_PKEY_ED25519)?;
    let mut length = out.len();
    // SAFETY: the key is valid, and the length is that of the slice.
    check(unsafe { get(key.as_ptr(), out.as_mut_ptr(), &raw mut length) })
}

/// Calls `run` with an initialized ML-DSA operation that has this context.
fn with_ml_dsa(
    key: &Key,
    init: Init,
    context: &[u8],
    run: impl FnOnce(*mut sys::EVP_MD_CTX) -> c_int,
) -> Result<(), Failed> {
    key.check_type(sys::EVP_PKEY_PQDSA)?;
    let mut settings = ptr::null_mut();
    // SAFETY: the key is valid. `settings` belongs to the operation, and is used only if `init` has
    // set it. The length is that of the slice.
    unsafe {
        let operation = non_null(sys::EVP_MD_CTX_new())?;
        let result =
            check(init(operation, &raw mut settings, ptr::null(), ptr::null_mut(), key.as_ptr()))
                .and_then(|()| {
                    check(sys::EVP_PKEY_CTX_set1_signature_context_string(
                        settings,
                        context.as_ptr(),
                        context.len(),
                    ))
                })
                .and_then(|()| check(run(operation)));
        sys::EVP_MD_CTX_free(operation);
        result
    }
}
