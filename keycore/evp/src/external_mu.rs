//! ML-DSA signatures of an externally computed message representative mu (FIPS 204, 6.2).

use core::ffi::c_int;
use core::ptr;

use aws_lc_sys as sys;
use keycore_wire::ML_DSA_MU_LEN;

use crate::context::MAX_SIGNATURE_LEN;
use crate::error::{Failed, check, non_null};
use crate::key::{Key, PrivateKey};

/// Signs `mu` with an ML-DSA key.
pub fn sign_mu(key: &PrivateKey, mu: &[u8; ML_DSA_MU_LEN]) -> Result<Vec<u8>, Failed> {
    let mut signature = vec![0; MAX_SIGNATURE_LEN];
    let mut length = signature.len();
    // SAFETY: the operation is initialized, and the lengths are those of the buffers.
    with_operation(&key.0, sys::EVP_PKEY_sign_init, |operation| unsafe {
        let out = signature.as_mut_ptr();
        sys::EVP_PKEY_sign(operation, out, &raw mut length, mu.as_ptr(), mu.len())
    })?;
    signature.truncate(length);
    Ok(signature)
}

/// Verifies what [`sign_mu`] creates, with a key in a SubjectPublicKeyInfo.
pub fn verify_mu(spki: &[u8], mu: &[u8; ML_DSA_MU_LEN], signature: &[u8]) -> Result<(), Failed> {
    let key = Key::parse(spki, sys::EVP_parse_public_key)?;
    // SAFETY: the operation is initialized, and the lengths are those of the slices.
    with_operation(&key, sys::EVP_PKEY_verify_init, |operation| unsafe {
        sys::EVP_PKEY_verify(operation, signature.as_ptr(), signature.len(), mu.as_ptr(), mu.len())
    })
}

/// Calls `run` with an initialized operation of an ML-DSA key.
fn with_operation(
    key: &Key,
    init: unsafe extern "C" fn(*mut sys::EVP_PKEY_CTX) -> c_int,
    run: impl FnOnce(*mut sys::EVP_PKEY_CTX) -> c_int,
) -> Result<(), Failed> {
    key.check_type(sys::EVP_PKEY_PQDSA)?;
    // SAFETY: the key is valid, and the operation is checked for NULL and freed after its use.
    unsafe {
        let operation = non_null(sys::EVP_PKEY_CTX_new(key.as_ptr(), ptr::null_mut()))?;
        let result = check(init(operation)).and_then(|()| check(run(operation)));
        sys::EVP_PKEY_CTX_free(operation);
        result
    }
}
