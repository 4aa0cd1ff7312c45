//! The `PublicKey` operation.

use serde::{Deserialize, Serialize};

use crate::message::description::{AuditDescription, Described};
use crate::message::ops::find_key::KeySelector;
use crate::message::ops::generate_key::KeyInfo;

/// Returns the public key of one of the user's key pairs. Refused with `NotFound`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PublicKey {
    /// The key.
    pub key: KeySelector,
}

impl Described for PublicKey {
    type Reply = PublicKeyReply;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::selected(&self.key)
    }
}

/// A public key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKeyReply {
    /// The key that it belongs to.
    pub info: KeyInfo,
    /// DER SubjectPublicKeyInfo (RFC 5280, section 4.1).
    #[serde(with = "serde_bytes")]
    pub spki: Vec<u8>,
}
