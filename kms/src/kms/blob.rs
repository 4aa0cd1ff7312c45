//! The ciphertext of a symmetric key: format (1 byte), key (16), version (16), nonce (12),
//! ciphertext, tag (16). Clients keep it for ever, so this format must stay readable.

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use hsm_kms_records::{EncryptionContext, Uuid};
use keycore_wire::{Ciphertext, KeyId};

const FORMAT: u8 = 1;

/// Begins the AAD. That of XKS begins with a length, and can't have these first bytes.
const DOMAIN: &[u8] = b"\xff\xffkms\0";

/// Which key has made a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) key: Uuid,
    pub(super) version: KeyId,
}

impl Header {
    /// Takes a blob apart: the header, the nonce, and the ciphertext with its tag.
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

    pub(super) fn join(self, sealed: &Ciphertext) -> Vec<u8> {
        [&[FORMAT][..], &self.key.0, &self.version.0, &sealed.iv, &sealed.bytes].concat()
    }

    /// Each text has its length before it, so `{a: bc}` does not open `{ab: c}`.
    pub(super) fn aad(self, context: &EncryptionContext<'_>) -> Vec<u8> {
        let mut aad = [DOMAIN, &[FORMAT], &self.key.0, &self.version.0].concat();
        for text in context.iter().flat_map(|(key, value)| [key, value]) {
            aad.extend((text.len() as u32).to_be_bytes());
            aad.extend(text.as_bytes());
        }
        aad
    }
}

/// `KeyMaterialId` of a version: 64 hexadecimal digits.
pub(super) fn material_id(version: KeyId) -> String {
    HEXLOWER.encode(digest(&SHA256, &version.0).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_format_1_stay_as_they_are() {
        let header = Header { key: Uuid([b'k'; 16]), version: KeyId([b'v'; 16]) };
        let sealed = Ciphertext { iv: vec![b'n'; 12], bytes: vec![b'c'; 17] };
        let blob = b"\x01kkkkkkkkkkkkkkkkvvvvvvvvvvvvvvvvnnnnnnnnnnnnccccccccccccccccc";
        assert_eq!(header.join(&sealed), blob);
        assert_eq!(Header::split(blob), Some((header, &*sealed.iv, &*sealed.bytes)));
        assert!((0..blob.len()).all(|length| Header::split(&blob[..length]).is_none()));
        let pairs = b"\0\0\0\x01a\0\0\0\x02bc\0\0\0\x01z\0\0\0\0";
        let expected = [b"\xff\xffkms\0", &blob[..33], pairs].concat();
        assert_eq!(header.aad(&[("z", ""), ("a", "bc")].into()), expected);
    }
}
