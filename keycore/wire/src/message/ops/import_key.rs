//! The `ImportKey` operation.

use serde::{Deserialize, Serialize};

use crate::ids::IdempotencyKey;
use crate::message::description::{AuditDescription, Described};
use crate::message::ops::generate_key::KeyInfo;
use crate::message::ops::generate_key::KeyTemplate;
use crate::secret::Secret;

/// Maximum length of a private key that can be imported, in bytes of DER: RSA-4096 takes about
/// 2,400, ML-DSA-87 4,950.
pub const MAX_PKCS8: usize = 8192;

/// Imports a key that was generated elsewhere. The caller becomes its owner.
///
/// Retries and labels are handled as in `GenerateKey`. Refused with `AlreadyExists` if the user
/// already has the same key pair, and with `InvalidKey` if it is not a valid key of a supported
/// algorithm. An imported key wraps sensitive keys only if an admin trusts it, because the person
/// who imported it may know it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ImportKey {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The properties of the new key.
    pub template: KeyTemplate,
    /// The key.
    pub key: PlainKey,
}

impl Described for ImportKey {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new_key(&self.template.label)
    }
}

/// Unencrypted key material.
#[derive(Debug, Serialize, Deserialize)]
pub enum PlainKey {
    /// A private key: unencrypted PKCS#8 (RFC 5958) in DER, at most [`MAX_PKCS8`] bytes. The
    /// encoding identifies the algorithm.
    Pkcs8(Secret),
    /// An AES key of 16, 24 or 32 bytes.
    Aes(Secret),
    /// A generic secret of 1 to 512 bytes.
    GenericSecret(Secret),
}
