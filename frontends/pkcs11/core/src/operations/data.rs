//! The single-part or multi-part input of a digest or a signature.

use core::ops::Deref;

use aws_lc_rs::digest;
use cryptoki_sys::{CKR_DATA_LEN_RANGE, CKR_OPERATION_NOT_INITIALIZED};
use keycore_wire::{Hash, MAX_CRYPTO_INPUT};
use zeroize::Zeroizing;

use crate::fault::{Fault, Result};

/// The input so far.
#[derive(Clone)]
pub(crate) struct Data {
    /// The hash function, if only the digest is needed.
    hash: Option<Hash>,
    parts: Parts,
}

#[derive(Clone)]
enum Parts {
    None,
    Hashed(digest::Context),
    Buffered(SecretBuffer),
}

/// The complete input, or its digest.
pub(crate) enum CompleteData<'a> {
    Digest(digest::Digest),
    Borrowed(&'a [u8]),
    Buffered(SecretBuffer),
}

impl Data {
    /// Creates an input that is hashed incrementally, and can have any length.
    pub(crate) fn hashed(hash: Hash) -> Self {
        Self { hash: Some(hash), parts: Parts::None }
    }

    /// Creates an input that is buffered for the engine, and must fit in one request.
    pub(crate) fn buffered() -> Self {
        Self { hash: None, parts: Parts::None }
    }

    /// Length of the digest; 0 if the data is not hashed.
    pub(crate) fn digest_len(&self) -> usize {
        self.hash.map_or(0, Hash::digest_len)
    }

    /// Adds a part.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`.
    pub(crate) fn add(&mut self, part: &[u8]) -> Result<()> {
        if let Parts::None = self.parts {
            self.parts = match self.hash {
                Some(hash) => Parts::Hashed(digest::Context::new(algorithm(hash))),
                None => Parts::Buffered(SecretBuffer::default()),
            };
        }
        match &mut self.parts {
            Parts::None => {}
            Parts::Hashed(context) => context.update(part),
            Parts::Buffered(buffer) => buffer.add(part, MAX_CRYPTO_INPUT)?,
        }
        Ok(())
    }

    /// Returns the `single_part` input, or else the added parts.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`; `CKR_OPERATION_NOT_INITIALIZED` if there are both.
    pub(crate) fn complete(self, single_part: Option<&[u8]>) -> Result<CompleteData<'_>> {
        match (self.parts, self.hash, single_part) {
            (Parts::None, Some(hash), single_part) => Ok(CompleteData::Digest(digest::digest(
                algorithm(hash),
                single_part.unwrap_or_default(),
            ))),
            (Parts::None, None, single_part) => {
                let single_part = single_part.unwrap_or_default();
                check_length(single_part.len(), MAX_CRYPTO_INPUT)?;
                Ok(CompleteData::Borrowed(single_part))
            }
            (Parts::Hashed(context), _, None) => Ok(CompleteData::Digest(context.finish())),
            (Parts::Buffered(buffer), _, None) => Ok(CompleteData::Buffered(buffer)),
            (Parts::Hashed(_) | Parts::Buffered(_), _, Some(_)) => Err(multi_part_active()),
        }
    }
}

impl Deref for CompleteData<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Digest(digest) => digest.as_ref(),
            Self::Borrowed(bytes) => bytes,
            Self::Buffered(buffer) => buffer,
        }
    }
}

/// A buffer that is zeroized on drop and on reallocation.
#[derive(Clone, Default)]
pub(crate) struct SecretBuffer(Zeroizing<Vec<u8>>);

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
            let mut larger = Zeroizing::new(Vec::with_capacity(length.next_power_of_two()));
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

/// Refuses input that is longer than `max` bytes, the limit of one request.
///
/// # Errors
///
/// `CKR_DATA_LEN_RANGE`.
pub(crate) fn check_length(length: usize, max: usize) -> Result<()> {
    if length <= max {
        return Ok(());
    }
    let reason = format!(
        "this mechanism needs all data at once, and an engine accepts at most {max} bytes; sign \
         a digest, or encrypt with CKM_AES_CTR or CKM_AES_CBC"
    );
    Err(Fault::new(CKR_DATA_LEN_RANGE, reason))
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
