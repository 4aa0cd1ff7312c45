//! The encrypted content: a nonce, then chunks of 64 KiB, each with a tag. The nonce of the last
//! chunk marks it as the last.

use std::io::{self, Write};

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use zeroize::{Zeroize, Zeroizing};

use super::{FileKey, TAG_LEN};
use crate::error::BackupError;

/// Plaintext length of a chunk, in bytes.
const CHUNK_LEN: usize = 64 * 1024;

/// Length of the nonce before the chunks, in bytes.
pub(crate) const PAYLOAD_NONCE_LEN: usize = 16;

/// Generates the chunk nonces: a counter, and a final byte that marks the last chunk.
struct NonceCounter(u64);

impl NonceCounter {
    fn nonce(&mut self, last: bool) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[3..11].copy_from_slice(&self.0.to_be_bytes());
        nonce[11] = last.into();
        self.0 += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Encrypts a stream. One chunk of plaintext is in memory at a time; it is wiped afterwards.
pub(crate) struct StreamSealer {
    key: LessSafeKey,
    counter: NonceCounter,
    chunk: Zeroizing<Vec<u8>>,
}

impl StreamSealer {
    pub(crate) fn new(key: &FileKey, nonce: &[u8; PAYLOAD_NONCE_LEN]) -> Result<Self, BackupError> {
        let chunk = Zeroizing::new(Vec::with_capacity(CHUNK_LEN));
        Ok(Self { key: key.payload_key(nonce)?, counter: NonceCounter(0), chunk })
    }

    /// Buffers plaintext. A full chunk is written only once more plaintext follows, because only
    /// then is it known not to be the last.
    pub(crate) fn write(
        &mut self,
        mut plain: &[u8],
        out: &mut impl Write,
    ) -> Result<(), BackupError> {
        while !plain.is_empty() {
            if self.chunk.len() == CHUNK_LEN {
                self.seal(false, out)?;
            }
            let (head, rest) = plain.split_at(plain.len().min(CHUNK_LEN - self.chunk.len()));
            self.chunk.extend_from_slice(head);
            plain = rest;
        }
        Ok(())
    }

    /// Writes the last chunk.
    pub(crate) fn finish(mut self, out: &mut impl Write) -> Result<(), BackupError> {
        self.seal(true, out)
    }

    fn seal(&mut self, last: bool, out: &mut impl Write) -> Result<(), BackupError> {
        let nonce = self.counter.nonce(last);
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut self.chunk)?;
        let written: io::Result<()> =
            out.write_all(&self.chunk).and_then(|()| out.write_all(tag.as_ref()));
        self.chunk.clear();
        Ok(written?)
    }
}

/// Decrypts a stream that arrives in pieces of any size.
pub(crate) struct StreamOpener {
    key: LessSafeKey,
    counter: NonceCounter,
    /// The ciphertext of a chunk, which is decrypted in place.
    chunk: Zeroizing<Vec<u8>>,
}

impl StreamOpener {
    pub(crate) fn new(key: &FileKey, nonce: &[u8; PAYLOAD_NONCE_LEN]) -> Result<Self, BackupError> {
        let chunk = Zeroizing::new(Vec::with_capacity(CHUNK_LEN + TAG_LEN));
        Ok(Self { key: key.payload_key(nonce)?, counter: NonceCounter(0), chunk })
    }

    /// Buffers ciphertext. A full chunk is decrypted and appended to `plain` once more ciphertext
    /// follows.
    pub(crate) fn push(
        &mut self,
        mut sealed: &[u8],
        plain: &mut Vec<u8>,
    ) -> Result<(), BackupError> {
        while !sealed.is_empty() {
            if self.chunk.len() == CHUNK_LEN + TAG_LEN {
                self.open(false, plain)?;
            }
            let (head, rest) =
                sealed.split_at(sealed.len().min(CHUNK_LEN + TAG_LEN - self.chunk.len()));
            self.chunk.extend_from_slice(head);
            sealed = rest;
        }
        Ok(())
    }

    /// Ends the stream: the remaining bytes are the last chunk.
    pub(crate) fn finish(mut self, plain: &mut Vec<u8>) -> Result<(), BackupError> {
        if self.chunk.len() < TAG_LEN || (self.chunk.len() == TAG_LEN && self.counter.0 > 0) {
            return Err(BackupError::Truncated("it ends in the middle"));
        }
        self.open(true, plain)
    }

    fn open(&mut self, last: bool, plain: &mut Vec<u8>) -> Result<(), BackupError> {
        let chunk_index = self.counter.0;
        let nonce = self.counter.nonce(last);
        match self.key.open_in_place(nonce, Aad::empty(), &mut self.chunk) {
            Ok(opened) => plain.extend_from_slice(opened),
            // The chunk does not authenticate as the last one, so the file is truncated or damaged.
            Err(_) if last => {
                return Err(BackupError::Truncated(
                    "its end is missing, or its last 64 KiB are damaged",
                ));
            }
            Err(_) => {
                let offset = chunk_index.saturating_mul((CHUNK_LEN + TAG_LEN) as u64);
                return Err(BackupError::Damaged(format!(
                    "the 64 KiB at {offset} bytes of its payload were changed"
                )));
            }
        }
        self.chunk.zeroize();
        Ok(())
    }
}
