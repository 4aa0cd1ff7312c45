//! Operations for keys that come from another key manager, with their versions and ciphertexts.

use serde::{Deserialize, Serialize};

use crate::ids::{IdempotencyKey, KeyId};
use crate::message::description::{Approved, AuditDescription, Described, TextBuilder};
use crate::message::ops::crypto::{Ciphertext, Decrypt, Plaintext};
use crate::message::ops::generate_key::KeyInfo;
use crate::message::ops::import_key::PlainKey;
use crate::message::ops::in_context::{AuditContext, ReEncrypt};

/// Adds a version to a key as [`RotateAndKeep`](crate::RotateAndKeep) does, also if the key was
/// imported.
///
/// An imported version can only follow another imported one, so a key that the engines generated is
/// never replaced by one that is known outside.
#[derive(Debug, Serialize, Deserialize)]
pub struct AddKeyVersion {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The newest version; it has to be `token` and `modifiable`.
    pub key: KeyId,
    /// The new version, which must have the key's algorithm. `None` generates it.
    pub material: Option<PlainKey>,
}

impl Described for AddKeyVersion {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let origin = if self.material.is_some() { "imported" } else { "generated" };
        AuditDescription::key(reply.map_or(self.key, |new| new.id))
            .with_details(format_args!("{origin}; replaces {}, which is kept", self.key))
    }
}

impl Approved for AddKeyVersion {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder = builder.line("key", self.key);
        match &self.material {
            Some(PlainKey::Pkcs8(key) | PlainKey::Aes(key) | PlainKey::GenericSecret(key)) => {
                builder.line("new-version", "imported").line_sha256("material", key.expose())
            }
            None => builder.line("new-version", "generated"),
        }
    }
}

/// Decrypts with AES-GCM under a subkey, as Vault does for a derived key.
///
/// The subkey is HKDF-SHA-256 (RFC 5869) of an AES key without a salt, and is as long as that key.
/// It is never stored or returned.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DecryptWithSubkey<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The operation. Its key needs `decrypt`.
    #[serde(borrow)]
    pub request: Decrypt<'a>,
    /// HKDF's `info`.
    #[serde(borrow, with = "serde_bytes")]
    pub info: &'a [u8],
}

impl Described for DecryptWithSubkey<'_> {
    type Reply = Plaintext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.request.about(reply)
    }
}

impl Approved for DecryptWithSubkey<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        self.request.approval(builder).line_sha256("info", self.info)
    }
}

/// [`ReEncrypt`] that decrypts as [`DecryptWithSubkey`] does. Encryption uses no subkey.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReEncryptFromSubkey<'a> {
    /// The operation.
    #[serde(borrow)]
    pub request: ReEncrypt<'a>,
    /// HKDF's `info`.
    #[serde(borrow, with = "serde_bytes")]
    pub info: &'a [u8],
}

impl Described for ReEncryptFromSubkey<'_> {
    type Reply = Ciphertext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.request.about(reply)
    }
}

impl Approved for ReEncryptFromSubkey<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        self.request.approval(builder).line_sha256("info", self.info)
    }
}
