//! The encodings of ML-KEM keys (RFC 9935), and keys from a seed (FIPS 203, 7.1).

use core::ffi::c_int;
use core::mem::MaybeUninit;
use core::ptr;

use aws_lc_sys as sys;
use keycore_wire::KeyAlgorithm;
use keycore_wire::der::{INTEGER, OBJECT_IDENTIFIER, OCTET_STRING, SEQUENCE, element};
use zeroize::Zeroizing;

use crate::error::{Failed, check};
use crate::key::Key;

/// Tag of the seed in a private key (RFC 9935, 6).
const SEED: u8 = 0x80;

/// More than any encoding needs: an expanded ML-KEM-1024 key has 3,168 bytes.
const MAX_ENCODING_LEN: usize = 3 * 1024 + 256;

/// An ML-KEM key pair in each of its encodings.
pub struct MlKemKeyPair {
    /// The encapsulation key, as aws-lc-rs accepts it.
    pub public: Vec<u8>,
    /// The expanded decapsulation key, as aws-lc-rs accepts it.
    pub private: Zeroizing<Vec<u8>>,
    /// The DER SubjectPublicKeyInfo.
    pub spki: Vec<u8>,
    /// DER PKCS#8 with only the seed or, if that is unknown, the expanded key.
    pub pkcs8: Zeroizing<Vec<u8>>,
}

impl MlKemKeyPair {
    /// Length of a seed, in bytes.
    pub const SEED_LEN: usize = 64;

    /// Derives the key pair from the seed `d ‖ z`.
    pub fn from_seed(algorithm: KeyAlgorithm, seed: &[u8; Self::SEED_LEN]) -> Result<Self, Failed> {
        // AWS-LC's function that accepts a bare seed is experimental, and aws-lc-sys has no
        // portable binding for it. The seed is copied in last, because encoding leaves copies
        // behind.
        let oid = element(OBJECT_IDENTIFIER, &[algorithm.ml_kem_oid().ok_or(Failed)?]);
        let key = element(OCTET_STRING, &[&element(SEED, &[&[0; Self::SEED_LEN]])]);
        let fields = [&element(INTEGER, &[&[0]])[..], &element(SEQUENCE, &[&oid]), &key];
        let mut pkcs8 = Zeroizing::new(element(SEQUENCE, &fields));
        let start = pkcs8.len() - Self::SEED_LEN;
        pkcs8[start..].copy_from_slice(seed);
        Self::from_pkcs8(&pkcs8)
    }

    /// Parses a key with a seed, an expanded key, or both. AWS-LC checks an expanded key
    /// (FIPS 203, 7.3), and that it belongs to the seed.
    pub fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, Failed> {
        let key = Key::parse(pkcs8, sys::EVP_parse_private_key)?;
        key.check_type(sys::EVP_PKEY_KEM)?;
        Ok(Self {
            public: read(&key, sys::EVP_PKEY_get_raw_public_key)?.to_vec(),
            private: read(&key, sys::EVP_PKEY_get_raw_private_key)?,
            spki: marshal(&key, sys::EVP_marshal_public_key)?.to_vec(),
            pkcs8: marshal(&key, sys::EVP_marshal_private_key)?,
        })
    }
}

/// Returns one half of the key pair.
fn read(
    key: &Key,
    get: unsafe extern "C" fn(*const sys::EVP_PKEY, *mut u8, *mut usize) -> c_int,
) -> Result<Zeroizing<Vec<u8>>, Failed> {
    let mut out = Zeroizing::new(vec![0; MAX_ENCODING_LEN]);
    let mut length = out.len();
    // SAFETY: the key is valid, and the length is that of the buffer.
    check(unsafe { get(key.as_ptr(), out.as_mut_ptr(), &raw mut length) })?;
    out.truncate(length);
    Ok(out)
}

/// Returns one half of the key pair in DER.
fn marshal(
    key: &Key,
    write: unsafe extern "C" fn(*mut sys::CBB, *const sys::EVP_PKEY) -> c_int,
) -> Result<Zeroizing<Vec<u8>>, Failed> {
    let mut out = Zeroizing::new(vec![0; MAX_ENCODING_LEN]);
    let mut length = 0;
    let mut builder = MaybeUninit::<sys::CBB>::uninit();
    // SAFETY: the key is valid. `CBB_init_fixed` initializes the builder, which does not move,
    // writes only within `out`, and allocates nothing that would have to be freed.
    unsafe {
        let builder = builder.as_mut_ptr();
        check(sys::CBB_init_fixed(builder, out.as_mut_ptr(), out.len()))?;
        check(write(builder, key.as_ptr()))?;
        check(sys::CBB_finish(builder, ptr::null_mut(), &raw mut length))?;
    }
    out.truncate(length);
    Ok(out)
}
