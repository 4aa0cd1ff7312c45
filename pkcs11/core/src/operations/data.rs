//! The data of a digest or a signature, which comes in one piece or in parts.

use core::ops::Deref;

use aws_lc_rs::digest;
use cryptoki_sys::{CKR_DATA_LEN_RANGE, CKR_OPERATION_NOT_INITIALIZED};
use keycore_wire::{Hash, MAX_CRYPTO_INPUT};
use zeroize::Zeroizing;

use crate::fault::{Fault, Result};

/// What was given so far.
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
    Whole(Collected),
}

/// All data, or its digest.
pub(crate) enum Complete<'a> {
    Digest(digest::Digest),
    Given(&'a [u8]),
    Collected(Collected),
}

impl Data {
    /// Data that is hashed as it comes, and can be of any length.
    pub(crate) fn hashed(hash: Hash) -> Self {
        Self { hash: Some(hash), parts: Parts::None }
    }

    /// Data that the engine needs whole. It can be as long as a request.
    pub(crate) fn whole() -> Self {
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
                None => Parts::Whole(Collected::default()),
            };
        }
        match &mut self.parts {
            Parts::None => {}
            Parts::Hashed(context) => context.update(part),
            Parts::Whole(collected) => collected.add(part, MAX_CRYPTO_INPUT)?,
        }
        Ok(())
    }

    /// Returns what was given: `whole`, or the parts if there is none.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`; `CKR_OPERATION_NOT_INITIALIZED` if there are both.
    pub(crate) fn complete(self, whole: Option<&[u8]>) -> Result<Complete<'_>> {
        match (self.parts, self.hash, whole) {
            (Parts::None, Some(hash), whole) => {
                Ok(Complete::Digest(digest::digest(algorithm(hash), whole.unwrap_or_default())))
            }
            (Parts::None, None, whole) => {
                let whole = whole.unwrap_or_default();
                check_length(whole.len(), MAX_CRYPTO_INPUT)?;
                Ok(Complete::Given(whole))
            }
            (Parts::Hashed(context), _, None) => Ok(Complete::Digest(context.finish())),
            (Parts::Whole(collected), _, None) => Ok(Complete::Collected(collected)),
            (Parts::Hashed(_) | Parts::Whole(_), _, Some(_)) => Err(in_parts()),
        }
    }
}

impl Deref for Complete<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Digest(digest) => digest.as_ref(),
            Self::Given(bytes) => bytes,
            Self::Collected(collected) => collected,
        }
    }
}

/// Bytes that are wiped, also where the buffer was before it grew.
#[derive(Clone, Default)]
pub(crate) struct Collected(Zeroizing<Vec<u8>>);

impl Collected {
    /// Adds a part, until there are `most` bytes.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`.
    pub(crate) fn add(&mut self, part: &[u8], most: usize) -> Result<()> {
        let length = self.0.len() + part.len();
        check_length(length, most)?;
        if length > self.0.capacity() {
            let mut larger = Zeroizing::new(Vec::with_capacity(length.next_power_of_two()));
            larger.extend_from_slice(&self.0);
            self.0 = larger;
        }
        self.0.extend_from_slice(part);
        Ok(())
    }
}

impl Deref for Collected {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// Refuses data that is longer than `most` bytes, which an engine takes at once.
///
/// # Errors
///
/// `CKR_DATA_LEN_RANGE`.
pub(crate) fn check_length(length: usize, most: usize) -> Result<()> {
    if length <= most {
        return Ok(());
    }
    let reason = format!(
        "this mechanism needs all data at once, and an engine accepts at most {most} bytes; sign \
         a digest, or encrypt with CKM_AES_CTR or CKM_AES_CBC"
    );
    Err(Fault::new(CKR_DATA_LEN_RANGE, reason))
}

/// The hash function in aws-lc-rs.
pub(crate) fn algorithm(hash: Hash) -> &'static digest::Algorithm {
    match hash {
        Hash::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        Hash::Sha224 => &digest::SHA224,
        Hash::Sha256 => &digest::SHA256,
        Hash::Sha384 => &digest::SHA384,
        Hash::Sha512 => &digest::SHA512,
    }
}

/// Refuses a call for the whole data after some of it came in parts.
pub(crate) fn in_parts() -> Fault {
    let reason = "a multi-part operation must be finished with its …Final function";
    Fault::new(CKR_OPERATION_NOT_INITIALIZED, reason)
}
