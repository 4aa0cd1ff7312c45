//! RSAES-OAEP with any hash functions.

use core::ffi::c_int;
use core::ptr;

use aws_lc_sys as sys;
use keycore_wire::Oaep;
use zeroize::Zeroizing;

use crate::error::{Failed, check, non_null};
use crate::hash::function;
use crate::key::{Key, PrivateKey};

/// The type of `EVP_PKEY_encrypt` and `EVP_PKEY_decrypt`.
type Operation =
    unsafe extern "C" fn(*mut sys::EVP_PKEY_CTX, *mut u8, *mut usize, *const u8, usize) -> c_int;

/// Encrypts with an RSA key in a SubjectPublicKeyInfo.
pub fn oaep_encrypt(spki: &[u8], oaep: Oaep<'_>, data: &[u8]) -> Result<Vec<u8>, Failed> {
    let key = Key::parse(spki, sys::EVP_parse_public_key)?;
    Ok(run(&key, sys::EVP_PKEY_encrypt_init, sys::EVP_PKEY_encrypt, oaep, data)?.to_vec())
}

/// Decrypts with an RSA key.
pub fn oaep_decrypt(
    key: &PrivateKey,
    oaep: Oaep<'_>,
    data: &[u8],
) -> Result<Zeroizing<Vec<u8>>, Failed> {
    run(&key.0, sys::EVP_PKEY_decrypt_init, sys::EVP_PKEY_decrypt, oaep, data)
}

fn run(
    key: &Key,
    init: unsafe extern "C" fn(*mut sys::EVP_PKEY_CTX) -> c_int,
    operation: Operation,
    oaep: Oaep<'_>,
    data: &[u8],
) -> Result<Zeroizing<Vec<u8>>, Failed> {
    let rsa = key.rsa()?;
    // SAFETY: the key is valid, and each pointer is checked before its use. The lengths are those
    // of the buffers. The context owns the copy of the label if it accepts that.
    unsafe {
        let context = Context(non_null(sys::EVP_PKEY_CTX_new(key.as_ptr(), ptr::null_mut()))?);
        check(init(context.0))?;
        check(sys::EVP_PKEY_CTX_set_rsa_padding(context.0, sys::RSA_PKCS1_OAEP_PADDING))?;
        check(sys::EVP_PKEY_CTX_set_rsa_oaep_md(context.0, function(oaep.hash)?))?;
        check(sys::EVP_PKEY_CTX_set_rsa_mgf1_md(context.0, function(oaep.mgf1)?))?;
        if !oaep.label.is_empty() {
            let length = oaep.label.len();
            let label = non_null(sys::OPENSSL_memdup(oaep.label.as_ptr().cast(), length))?;
            check(sys::EVP_PKEY_CTX_set0_rsa_oaep_label(context.0, label.cast(), length))
                .inspect_err(|_| sys::OPENSSL_free(label))?;
        }
        let mut length = sys::RSA_size(rsa) as usize;
        let mut out = Zeroizing::new(vec![0; length]);
        check(operation(context.0, out.as_mut_ptr(), &raw mut length, data.as_ptr(), data.len()))?;
        out.truncate(length);
        Ok(out)
    }
}

/// An owned, non-null context.
struct Context(*mut sys::EVP_PKEY_CTX);

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: this value owns the context.
        unsafe { sys::EVP_PKEY_CTX_free(self.0) }
    }
}
