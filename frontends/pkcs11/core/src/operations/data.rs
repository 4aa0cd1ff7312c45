//! The single-part or multi-part input of a digest or a signature.

use core::ops::Deref;

use aws_lc_rs::digest;
use cryptoki_sys::{CKR_DATA_LEN_RANGE, CKR_HOST_MEMORY, CKR_OPERATION_NOT_INITIALIZED};
use keycore_evp::Hasher;
use keycore_wire::{Hash, HashAlgorithm, WipedVec};

use crate::fault::{Fault, Result};

/// The input so far.
#[derive(Clone)]
pub(crate) struct Data {
    retention: Retention,
    parts: Parts,
}

/// The form in which an operation needs its input.
#[derive(Clone, Copy)]
enum Retention {
    Digest(HashAlgorithm),
    /// All of it, up to this many bytes.
    Bytes(usize),
}

enum Parts {
    None,
    Hashed(Hasher),
    Buffered(SecretBuffer),
    /// A copy of a hash state that could not be allocated.
    Lost,
}

impl Clone for Parts {
    fn clone(&self) -> Self {
        match self {
            Self::None => Self::None,
            Self::Hashed(hasher) => hasher.try_clone().map_or(Self::Lost, Self::Hashed),
            Self::Buffered(buffer) => Self::Buffered(buffer.clone()),
            Self::Lost => Self::Lost,
        }
    }
}

/// The complete input, or its digest.
pub(crate) enum CompleteData<'a> {
    Digest(Vec<u8>),
    Borrowed(&'a [u8]),
    Buffered(SecretBuffer),
}

impl Data {
    /// Creates an input that is hashed incrementally, and can have any length.
    pub(crate) fn hashed(hash: impl Into<HashAlgorithm>) -> Self {
        Self { retention: Retention::Digest(hash.into()), parts: Parts::None }
    }

    /// Creates an input that is buffered for the engine, up to `max` bytes.
    pub(crate) fn buffered(max: usize) -> Self {
        Self { retention: Retention::Bytes(max), parts: Parts::None }
    }

    /// Length of the digest; 0 if the data is not hashed.
    pub(crate) fn digest_len(&self) -> usize {
        match self.retention {
            Retention::Digest(hash) => hash.digest_len(),
            Retention::Bytes(_) => 0,
        }
    }

    /// Adds a part.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`.
    pub(crate) fn add(&mut self, part: &[u8]) -> Result<()> {
        if let Parts::None = self.parts {
            self.parts = match self.retention {
                Retention::Digest(hash) => {
                    Parts::Hashed(Hasher::new(hash).map_err(|_| no_memory())?)
                }
                Retention::Bytes(_) => Parts::Buffered(SecretBuffer::default()),
            };
        }
        match (&mut self.parts, self.retention) {
            (Parts::Hashed(hasher), _) => hasher.update(part).map_err(|_| no_memory()),
            (Parts::Buffered(buffer), Retention::Bytes(max)) => buffer.add(part, max),
            _ => Err(no_memory()),
        }
    }

    /// Returns the `single_part` input, or else the added parts.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`; `CKR_OPERATION_NOT_INITIALIZED` if there are both.
    pub(crate) fn complete(self, single_part: Option<&[u8]>) -> Result<CompleteData<'_>> {
        let whole = single_part.unwrap_or_default();
        let digest = match (self.parts, self.retention, single_part) {
            (Parts::None, Retention::Digest(hash), _) => keycore_evp::digest(hash, whole),
            (Parts::None, Retention::Bytes(max), _) => {
                return check_length(whole.len(), max).map(|()| CompleteData::Borrowed(whole));
            }
            (_, _, Some(_)) => return Err(multi_part_active()),
            (Parts::Hashed(hasher), ..) => hasher.finish(),
            (Parts::Buffered(buffer), ..) => return Ok(CompleteData::Buffered(buffer)),
            (Parts::Lost, ..) => return Err(no_memory()),
        };
        digest.map(CompleteData::Digest).map_err(|_| no_memory())
    }
}

impl Deref for CompleteData<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Digest(digest) => digest,
            Self::Borrowed(bytes) => bytes,
            Self::Buffered(buffer) => buffer,
        }
    }
}

/// A buffer that is zeroized on drop and on reallocation.
#[derive(Clone, Default)]
pub(crate) struct SecretBuffer(WipedVec);

impl SecretBuffer {
    /// Appends `part`, up to a total of `max` bytes.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`.
    pub(crate) fn add(&mut self, part: &[u8], max: usize) -> Result<()> {
        let length = self.0.len() + part.len();
        check_length(length, max)?;
        if length > self.0.capacity() {
            let mut larger = WipedVec::default();
            larger
                .try_reserve_exact(length.next_power_of_two().min(max))
                .map_err(|_| no_memory())?;
            larger.extend_from_slice(&self.0);
            self.0 = larger;
        }
        self.0.extend_from_slice(part);
        Ok(())
    }
}

impl Deref for SecretBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// Refuses input that is longer than `max` bytes.
///
/// # Errors
///
/// `CKR_DATA_LEN_RANGE`.
pub(crate) fn check_length(length: usize, max: usize) -> Result<()> {
    if length <= max {
        return Ok(());
    }
    let reason = format!("this mechanism needs all data at once, and accepts at most {max} bytes");
    Err(Fault::new(CKR_DATA_LEN_RANGE, reason))
}

fn no_memory() -> Fault {
    Fault::new(CKR_HOST_MEMORY, "the data or its hash state can't be allocated")
}

/// Returns the aws-lc-rs algorithm for a hash.
pub(crate) fn algorithm(hash: Hash) -> &'static digest::Algorithm {
    match hash {
        Hash::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        Hash::Sha224 => &digest::SHA224,
        Hash::Sha256 => &digest::SHA256,
        Hash::Sha384 => &digest::SHA384,
        Hash::Sha512 => &digest::SHA512,
    }
}

/// Returns the error for a single-part call during a multi-part operation.
pub(crate) fn multi_part_active() -> Fault {
    let reason = "a multi-part operation must be finished with its …Final function";
    Fault::new(CKR_OPERATION_NOT_INITIALIZED, reason)
}
