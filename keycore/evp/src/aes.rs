//! AES key wrap with any key size and initial value, and AES-GCM with any nonce and tag length.

use core::ffi::{c_int, c_uint};
use core::mem::MaybeUninit;

use aws_lc_sys as sys;
use zeroize::Zeroizing;

use crate::error::{Failed, check, non_null};

/// Maximum number of bytes that AES key wrap adds: eight, and seven of padding.
const KW_OVERHEAD: usize = 15;

/// Wraps with RFC 3394 and this initial value, or without one, with RFC 5649.
pub fn aes_key_wrap(key: &[u8], iv: Option<&[u8; 8]>, plain: &[u8]) -> Result<Vec<u8>, Failed> {
    let wrapped = with_schedule(key, sys::AES_set_encrypt_key, plain, |schedule, out, length| {
        let input = plain.as_ptr();
        // SAFETY: the schedule is initialized, and `out` has `length` bytes, enough for any result.
        unsafe {
            match iv {
                Some(iv) => set_length(
                    sys::AES_wrap_key(schedule, iv.as_ptr(), out, input, plain.len()),
                    length,
                ),
                None => {
                    let capacity = *length;
                    sys::AES_wrap_key_padded(schedule, out, length, capacity, input, plain.len())
                }
            }
        }
    });
    Ok(wrapped?.to_vec())
}

/// Reverses [`aes_key_wrap`].
pub fn aes_key_unwrap(
    key: &[u8],
    iv: Option<&[u8; 8]>,
    wrapped: &[u8],
) -> Result<Zeroizing<Vec<u8>>, Failed> {
    with_schedule(key, sys::AES_set_decrypt_key, wrapped, |schedule, out, length| {
        let input = wrapped.as_ptr();
        // SAFETY: the schedule is initialized, and `out` has `length` bytes, enough for any result.
        unsafe {
            match iv {
                Some(iv) => set_length(
                    sys::AES_unwrap_key(schedule, iv.as_ptr(), out, input, wrapped.len()),
                    length,
                ),
                None => {
                    let capacity = *length;
                    sys::AES_unwrap_key_padded(
                        schedule,
                        out,
                        length,
                        capacity,
                        input,
                        wrapped.len(),
                    )
                }
            }
        }
    })
}

/// Decrypts an AES-GCM ciphertext that ends with a tag of `tag_len` bytes.
pub fn aes_gcm_open(
    key: &[u8],
    nonce: &[u8],
    aad: &[u8],
    sealed: &[u8],
    tag_len: usize,
) -> Result<Zeroizing<Vec<u8>>, Failed> {
    sys::init();
    let aead = match key.len() {
        16 => sys::EVP_aead_aes_128_gcm,
        24 => sys::EVP_aead_aes_192_gcm,
        _ => sys::EVP_aead_aes_256_gcm,
    };
    let mut out = Zeroizing::new(vec![0; sealed.len()]);
    let mut length = 0;
    // SAFETY: the lengths are those of the slices. The context is checked before its use, and is
    // zeroized when it is freed.
    check(unsafe {
        let context = non_null(sys::EVP_AEAD_CTX_new(aead(), key.as_ptr(), key.len(), tag_len))?;
        let code = sys::EVP_AEAD_CTX_open(
            context,
            out.as_mut_ptr(),
            &raw mut length,
            sealed.len(),
            nonce.as_ptr(),
            nonce.len(),
            sealed.as_ptr(),
            sealed.len(),
            aad.as_ptr(),
            aad.len(),
        );
        sys::EVP_AEAD_CTX_free(context);
        code
    })?;
    out.truncate(length);
    Ok(out)
}

/// Calls `operation` with the key schedule, an output buffer for `input`, and the buffer's length,
/// which it replaces with that of the output. Wipes the schedule afterwards.
fn with_schedule(
    key: &[u8],
    expand: unsafe extern "C" fn(*const u8, c_uint, *mut sys::AES_KEY) -> c_int,
    input: &[u8],
    operation: impl FnOnce(*const sys::AES_KEY, *mut u8, &mut usize) -> c_int,
) -> Result<Zeroizing<Vec<u8>>, Failed> {
    sys::init();
    let bits = c_uint::try_from(8 * key.len()).map_err(|_| Failed)?;
    let mut length = input.len() + KW_OVERHEAD;
    let mut out = Zeroizing::new(vec![0; length]);
    let mut schedule = MaybeUninit::<sys::AES_KEY>::uninit();
    // SAFETY: the key has this many bits. Unlike most functions, this one returns 0 on success.
    let code = match unsafe { expand(key.as_ptr(), bits, schedule.as_mut_ptr()) } {
        0 => operation(schedule.as_ptr(), out.as_mut_ptr(), &mut length),
        _ => 0,
    };
    // SAFETY: the length is that of the schedule.
    unsafe { sys::OPENSSL_cleanse(schedule.as_mut_ptr().cast(), size_of::<sys::AES_KEY>()) };
    check(code)?;
    out.truncate(length);
    Ok(out)
}

/// Stores a result that is a length or negative, and returns 1 if it is a length.
fn set_length(result: c_int, length: &mut usize) -> c_int {
    *length = usize::try_from(result).unwrap_or(0);
    (result >= 0).into()
}
