//! Private and public keys in AWS-LC.

use core::ffi::c_int;
use core::mem::MaybeUninit;
use core::ops::RangeInclusive;

use aws_lc_sys as sys;

use crate::error::{Failed, non_null};

/// The modulus sizes that aws-lc-rs verifies with, in bits.
const MODULUS_BITS: RangeInclusive<u32> = 2048..=8192;

/// A parsed private key. It is wiped when it is dropped.
pub struct PrivateKey(pub(crate) Key);

impl PrivateKey {
    /// Parses a key in PKCS#8.
    pub fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, Failed> {
        Key::parse(pkcs8, sys::EVP_parse_private_key).map(Self)
    }
}

/// An owned, non-null key.
pub(crate) struct Key(*mut sys::EVP_PKEY);

impl Key {
    /// Parses a key with one of AWS-LC's parsers, and rejects trailing bytes.
    pub(crate) fn parse(
        der: &[u8],
        parser: unsafe extern "C" fn(*mut sys::CBS) -> *mut sys::EVP_PKEY,
    ) -> Result<Self, Failed> {
        sys::init();
        let mut reader = MaybeUninit::<sys::CBS>::uninit();
        // SAFETY: `CBS_init` initializes the reader, which does not outlive `der`. The parser
        // copies what it keeps.
        unsafe {
            sys::CBS_init(reader.as_mut_ptr(), der.as_ptr(), der.len());
            let key = Self(non_null(parser(reader.as_mut_ptr()))?);
            if reader.assume_init().len == 0 { Ok(key) } else { Err(Failed) }
        }
    }

    /// Returns the key for a call into AWS-LC. It is valid while `self` lives.
    pub(crate) fn as_ptr(&self) -> *mut sys::EVP_PKEY {
        self.0
    }

    /// Fails unless the key has this type, one of `EVP_PKEY_…`.
    pub(crate) fn check_type(&self, expected: c_int) -> Result<(), Failed> {
        // SAFETY: the key is valid.
        if unsafe { sys::EVP_PKEY_id(self.0) } == expected { Ok(()) } else { Err(Failed) }
    }

    /// Returns the RSA key inside, which is valid while `self` lives.
    pub(crate) fn rsa(&self) -> Result<*mut sys::RSA, Failed> {
        // SAFETY: the key is valid. The function returns NULL for other key types.
        let rsa = non_null(unsafe { sys::EVP_PKEY_get0_RSA(self.0) })?;
        // SAFETY: the pointer was just checked.
        if MODULUS_BITS.contains(&unsafe { sys::RSA_bits(rsa) }) { Ok(rsa) } else { Err(Failed) }
    }
}

// SAFETY: AWS-LC's keys are not tied to a thread, and its operations on them are thread-safe.
unsafe impl Send for Key {}
// SAFETY: as above; nothing modifies a key after it has been parsed.
unsafe impl Sync for Key {}

impl Drop for Key {
    fn drop(&mut self) {
        // SAFETY: this value owns the key. AWS-LC zeroizes it.
        unsafe { sys::EVP_PKEY_free(self.0) }
    }
}
