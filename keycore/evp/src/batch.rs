//! Signatures in batches. AWS-LC provides the nonces, the padding and the verification, and the
//! multi-buffer library only the arithmetic with the keys.

use core::ffi::c_int;
use core::{ptr, slice};

use aws_lc_sys as sys;
use keycore_wire::der::ecdsa_from_fixed;
use keycore_wire::{EcdsaEncoding, HashAlgorithm, KeyAlgorithm, SignAlgorithm, SignMechanism};
use zeroize::Zeroizing;

use crate::error::{Failed, check, non_null};
use crate::hash::{Hasher, digest, function};
use crate::key::Key;
use crate::multi_buffer::{BatchUnavailable, EcdsaLane, MAX_LANES, MultiBuffer, P384_LEN, RsaLane};
use crate::rsa::verify_with;

mod known_answers;

/// A secret number. It is on the heap, so that moving it leaves no copy.
type Limbs = Zeroizing<Vec<u64>>;

/// A type of key whose signatures can share a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BatchKind {
    /// ECDSA on P-384.
    P384,
    /// RSA with 2048 bits.
    Rsa2048,
    /// RSA with 3072 bits.
    Rsa3072,
}

impl BatchKind {
    /// Returns `None` for an algorithm that is not batched.
    pub fn from_algorithm(algorithm: KeyAlgorithm) -> Option<Self> {
        match algorithm {
            KeyAlgorithm::P384 => Some(Self::P384),
            KeyAlgorithm::Rsa2048 => Some(Self::Rsa2048),
            KeyAlgorithm::Rsa3072 => Some(Self::Rsa3072),
            _ => None,
        }
    }

    /// The number of signatures from which a batch is faster than AWS-LC. A batch takes the same
    /// time whether it is full or not.
    pub fn min_len(self) -> usize {
        match self {
            Self::P384 => 2,
            Self::Rsa2048 => 3,
            Self::Rsa3072 => 4,
        }
    }

    fn bits(self) -> u16 {
        match self {
            Self::P384 => 384,
            Self::Rsa2048 => 2048,
            Self::Rsa3072 => 3072,
        }
    }
}

/// A private key that can sign in a batch. It is wiped when it is dropped.
pub struct BatchKey {
    key: Key,
    kind: BatchKind,
}

/// One signature of a batch.
pub struct BatchInput<'a> {
    /// The key that signs.
    pub key: &'a BatchKey,
    /// RSA with PKCS#1 v1.5, RSA with PSS, or ECDSA in DER.
    pub mechanism: SignMechanism,
    /// The message, which is not hashed yet.
    pub message: &'a [u8],
}

impl BatchKey {
    /// Loads a key from PKCS#8. Fails for an RSA key whose primes differ in length, which the
    /// library does not support.
    pub fn from_pkcs8(kind: BatchKind, pkcs8: &[u8]) -> Result<Self, Failed> {
        let key = Key::parse(pkcs8, sys::EVP_parse_private_key)?;
        // SAFETY: the key is valid, and so are the parts that it owns.
        let is_supported = unsafe {
            if kind == BatchKind::P384 {
                let ec = non_null(sys::EVP_PKEY_get0_EC_KEY(key.as_ptr()))?;
                sys::EC_GROUP_get_curve_name(sys::EC_KEY_get0_group(ec)) == sys::NID_secp384r1
            } else {
                let rsa = key.rsa()?;
                let has_half = |prime: *const sys::BIGNUM| {
                    !prime.is_null() && sys::BN_num_bits(prime) == u32::from(kind.bits() / 2)
                };
                sys::RSA_bits(rsa) == u32::from(kind.bits())
                    && has_half(sys::RSA_get0_p(rsa))
                    && has_half(sys::RSA_get0_q(rsa))
            }
        };
        if is_supported { Ok(Self { key, kind }) } else { Err(Failed) }
    }

    /// The key's type.
    pub fn kind(&self) -> BatchKind {
        self.kind
    }
}

impl MultiBuffer {
    /// Loads the system's copy of the library, and tests its answers. A damaged file can crash the
    /// process.
    pub fn load() -> Result<Self, BatchUnavailable> {
        let library = Self::open()?;
        match known_answers::check(&library) {
            Ok(()) => Ok(library),
            Err(Failed) => Err(BatchUnavailable::WrongAnswer(library.name())),
        }
    }

    /// Returns a result for each input. RSA signatures are verified. An input whose key is of
    /// another kind fails, like any other failure without affecting the rest.
    ///
    /// # Panics
    ///
    /// If there are more than [`MAX_LANES`] inputs.
    pub fn sign(&self, kind: BatchKind, inputs: &[BatchInput<'_>]) -> Vec<Result<Vec<u8>, Failed>> {
        assert!(inputs.len() <= MAX_LANES);
        if kind == BatchKind::P384 {
            let prepared: Vec<_> = inputs.iter().map(Ecdsa::new).collect();
            let lanes: Vec<_> = prepared.iter().flatten().map(Ecdsa::lane).collect();
            let mut outputs = self.sign_p384(&lanes).into_iter();
            let finish = |prepared: &Result<Ecdsa, Failed>| {
                prepared.as_ref().map_err(|_| Failed)?;
                let numbers = outputs.next().ok_or(Failed)??;
                ecdsa_from_fixed(numbers.as_flattened()).ok_or(Failed)
            };
            prepared.iter().map(finish).collect()
        } else {
            let prepared: Vec<_> = inputs.iter().map(|input| Rsa::new(kind, input)).collect();
            let lanes: Vec<_> = prepared.iter().flatten().map(Rsa::lane).collect();
            let mut outputs = self.sign_rsa(kind.bits(), &lanes).into_iter();
            let finish = |prepared: &Result<Rsa<'_>, Failed>| {
                let prepared = prepared.as_ref().map_err(|_| Failed)?;
                let signature = outputs.next().ok_or(Failed)??;
                prepared.verify(&signature)?;
                Ok(signature.to_vec())
            };
            prepared.iter().map(finish).collect()
        }
    }
}

/// The inputs of an ECDSA signature.
struct Ecdsa {
    digest: [u8; P384_LEN],
    nonce: Limbs,
    key: Limbs,
}

impl Ecdsa {
    fn new(input: &BatchInput<'_>) -> Result<Self, Failed> {
        let (BatchKind::P384, SignMechanism::Ecdsa(hash, EcdsaEncoding::Der)) =
            (input.key.kind, input.mechanism)
        else {
            return Err(Failed);
        };
        // ECDSA uses the leftmost bits of a long digest (FIPS 186-5, section 6.4.1).
        let mut leftmost = digest(hash.into(), input.message)?;
        leftmost.truncate(P384_LEN);
        let mut digest = [0; P384_LEN];
        digest[P384_LEN - leftmost.len()..].copy_from_slice(&leftmost);
        // SAFETY: the key is a valid EC key, and owns the number.
        let key = unsafe {
            let ec = sys::EVP_PKEY_get0_EC_KEY(input.key.key.as_ptr());
            limbs(sys::EC_KEY_get0_private_key(ec), P384_LEN)?
        };
        Ok(Self { nonce: nonce(&key, &digest)?, digest, key })
    }

    fn lane(&self) -> EcdsaLane<'_> {
        EcdsaLane { digest: &self.digest, nonce: &self.nonce, key: &self.key }
    }
}

/// Returns a random number below the order of P-384. The library refuses zero.
///
/// Like AWS-LC's own ECDSA, this mixes the key and the digest into the generator. A cloned machine
/// then does not use one nonce for two messages.
fn nonce(key: &[u64], digest: &[u8]) -> Result<Limbs, Failed> {
    let mut hasher = Hasher::new(HashAlgorithm::Sha256)?;
    // SAFETY: the length is that of the slice, and any bytes are valid.
    hasher.update(unsafe { slice::from_raw_parts(key.as_ptr().cast(), size_of_val(key)) })?;
    hasher.update(digest)?;
    let additional = Zeroizing::new(hasher.finish()?);
    let mut nonce = Zeroizing::new(vec![0u64; P384_LEN / 8]);
    let bytes = nonce.as_mut_ptr().cast();
    // SAFETY: `bytes` has this length, and `additional` the 32 bytes that the generator reads. The
    // number is checked for null, and freed once.
    unsafe {
        check(sys::RAND_bytes_with_user_prediction_resistance(
            bytes,
            P384_LEN,
            additional.as_ptr(),
        ))?;
        let number = non_null(sys::BN_le2bn(bytes, P384_LEN, ptr::null_mut()))?;
        let is_in_range = sys::BN_cmp(number, sys::EC_GROUP_get0_order(sys::EC_group_p384())) < 0;
        sys::BN_clear_free(number);
        // One in 2^194 is not, so there is no second attempt.
        if is_in_range { Ok(nonce) } else { Err(Failed) }
    }
}

/// The inputs of an RSA signature.
struct Rsa<'a> {
    key: &'a Key,
    algorithm: SignAlgorithm,
    digest: Vec<u8>,
    padded: Vec<u8>,
    numbers: [Limbs; 5],
}

impl<'a> Rsa<'a> {
    fn new(kind: BatchKind, input: &BatchInput<'a>) -> Result<Self, Failed> {
        let (SignMechanism::RsaPkcs1(hash) | SignMechanism::RsaPss(hash)) = input.mechanism else {
            return Err(Failed);
        };
        if input.key.kind != kind {
            return Err(Failed);
        }
        let key = &input.key.key;
        let rsa = key.rsa()?;
        let hash = HashAlgorithm::from(hash);
        let digest = digest(hash, input.message)?;
        let md = function(hash)?;
        let mut padded = vec![0; usize::from(kind.bits() / 8)];
        let algorithm = if matches!(input.mechanism, SignMechanism::RsaPss(_)) {
            let salt_len = digest.len().try_into().map_err(|_| Failed)?;
            let out = padded.as_mut_ptr();
            // SAFETY: `out` is as long as the modulus, and `digest` as the hash's output.
            check(unsafe {
                sys::RSA_padding_add_PKCS1_PSS_mgf1(
                    rsa,
                    out,
                    digest.as_ptr(),
                    md,
                    md,
                    c_int::from(salt_len),
                )
            })?;
            SignAlgorithm::RsaPss { hash, salt_len }
        } else {
            pad_pkcs1(hash, &digest, &mut padded)?;
            SignAlgorithm::RsaPkcs1(hash)
        };
        let number = |get: unsafe extern "C" fn(*const sys::RSA) -> *const sys::BIGNUM| {
            // SAFETY: the key is valid, and owns the number.
            unsafe { limbs(get(rsa), padded.len() / 2) }
        };
        let numbers = [
            number(sys::RSA_get0_p)?,
            number(sys::RSA_get0_q)?,
            number(sys::RSA_get0_dmp1)?,
            number(sys::RSA_get0_dmq1)?,
            number(sys::RSA_get0_iqmp)?,
        ];
        Ok(Self { key, algorithm, digest, padded, numbers })
    }

    fn lane(&self) -> RsaLane<'_> {
        RsaLane { padded: &self.padded, key: self.numbers.each_ref().map(|number| &number[..]) }
    }

    fn verify(&self, signature: &[u8]) -> Result<(), Failed> {
        verify_with(self.key, self.algorithm, &self.digest, signature)
    }
}

/// Writes EMSA-PKCS1-v1_5 (RFC 8017, section 9.2). AWS-LC exports only its DigestInfo.
fn pad_pkcs1(hash: HashAlgorithm, digest: &[u8], padded: &mut [u8]) -> Result<(), Failed> {
    let mut info = ptr::null_mut();
    let mut info_len = 0;
    let mut is_allocated = 0;
    // SAFETY: the length is that of the slice. After a success, `info` has `info_len` bytes, and is
    // freed if AWS-LC has allocated it.
    let digest_info = unsafe {
        let nid = sys::EVP_MD_type(function(hash)?);
        check(sys::RSA_add_pkcs1_prefix(
            &mut info,
            &mut info_len,
            &mut is_allocated,
            nid,
            digest.as_ptr(),
            digest.len(),
        ))?;
        let copy = slice::from_raw_parts(info, info_len).to_vec();
        if is_allocated != 0 {
            sys::OPENSSL_free(info.cast());
        }
        copy
    };
    let start = padded.len() - digest_info.len();
    padded[..2].copy_from_slice(&[0, 1]);
    padded[2..start - 1].fill(0xff);
    padded[start - 1] = 0;
    padded[start..].copy_from_slice(&digest_info);
    Ok(())
}

/// Copies a number into `length` bytes of limbs. The library only runs on little-endian processors.
///
/// # Safety
///
/// `number` must be valid or null.
unsafe fn limbs(number: *const sys::BIGNUM, length: usize) -> Result<Limbs, Failed> {
    let number = non_null(number.cast_mut())?;
    let mut limbs = Zeroizing::new(vec![0u64; length / 8]);
    let length = size_of_val(&limbs[..]);
    // SAFETY: the number is valid, and the length is that of the buffer.
    check(unsafe { sys::BN_bn2le_padded(limbs.as_mut_ptr().cast(), length, number) })?;
    Ok(limbs)
}
