//! The ciphertext format of symmetric keys: format (1 byte), key (16), version (16), nonce (12),
//! ciphertext, tag (16). Clients store these blobs permanently, so the format must stay readable.

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use hsm_kms_records::{EncryptionContext, Uuid};
use keycore_wire::{Ciphertext, KeyId};

use crate::cluster::Key;

const FORMAT: u8 = 1;

/// The domain separator at the start of the AAD. An XKS AAD starts with a length that can't be
/// 0xffff.
pub(crate) const DOMAIN: &[u8] = b"\xff\xffkms\0";

/// Identifies the key and version that encrypted a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) key: Uuid,
    pub(super) version: KeyId,
}

impl Header {
    pub(super) fn new(key: &Key, version: KeyId) -> Self {
        Self { key: key.id(), version: key.public_version_id(version) }
    }

    /// Splits a blob into the header, the nonce, and the ciphertext with its tag.
    pub(super) fn split(blob: &[u8]) -> Option<(Self, &[u8], &[u8])> {
        let (key, rest) = blob.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        let (version, rest) = rest.split_first_chunk()?;
        let (nonce, rest) = rest.split_at_checked(12)?;
        (rest.len() > 16).then_some((
            Self { key: Uuid(*key), version: KeyId(*version) },
            nonce,
            rest,
        ))
    }

    pub(super) fn join(self, encrypted: &Ciphertext) -> Vec<u8> {
        [&[FORMAT][..], &self.key.0, &self.version.0, &encrypted.iv, &encrypted.bytes].concat()
    }

    /// Returns the AAD. Each string is length-prefixed, so that `{a: bc}` differs from `{ab: c}`.
    pub(super) fn aad(self, context: &EncryptionContext<'_>) -> Vec<u8> {
        let mut aad = [DOMAIN, &[FORMAT], &self.key.0, &self.version.0].concat();
        for text in context.iter().flat_map(|(key, value)| [key, value]) {
            aad.extend((text.len() as u32).to_be_bytes());
            aad.extend(text.as_bytes());
        }
        aad
    }
}

/// Returns the `KeyMaterialId` of a version: 64 hexadecimal digits.
pub(super) fn material_id(key: &Key, version: KeyId) -> String {
    HEXLOWER.encode(digest(&SHA256, &key.public_version_id(version).0).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_stable() {
        let header = Header { key: Uuid([b'k'; 16]), version: KeyId([b'v'; 16]) };
        let encrypted = Ciphertext { iv: vec![b'n'; 12], bytes: vec![b'c'; 17] };
        let blob = b"\x01kkkkkkkkkkkkkkkkvvvvvvvvvvvvvvvvnnnnnnnnnnnnccccccccccccccccc";
        assert_eq!(header.join(&encrypted), blob);
        assert_eq!(Header::split(blob), Some((header, &*encrypted.iv, &*encrypted.bytes)));
        assert!((0..blob.len()).all(|length| Header::split(&blob[..length]).is_none()));
        let pairs = b"\0\0\0\x01a\0\0\0\x02bc\0\0\0\x01z\0\0\0\0";
        let expected = [b"\xff\xffkms\0", &blob[..33], pairs].concat();
        assert_eq!(header.aad(&[("z", ""), ("a", "bc")].into()), expected);
    }
}
