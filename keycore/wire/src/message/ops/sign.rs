//! The `Sign` operation.

use serde::{Deserialize, Serialize};

use crate::algorithm::SignatureScheme;
use crate::ids::KeyId;
use crate::message::description::{Approved, AuditDescription, Described, Target, TextBuilder};

/// Maximum length of a message to sign, in bytes.
pub const MAX_SIGN_MESSAGE: usize = 64 * 1024;

/// Signs a message with one of the user's keys.
///
/// A key of usage `TlsServer` or `TlsClient` signs only its own certification request here;
/// anything else is refused with `NotATlsHandshake`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Sign<'a> {
    /// The key.
    pub key: KeyId,
    /// The signature scheme.
    pub scheme: SignatureScheme,
    /// The whole message, not its hash; at most [`MAX_SIGN_MESSAGE`] bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub message: &'a [u8],
}

impl Described for Sign<'_> {
    type Reply = Signature;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(Target::Signature {
            key: Some(self.key),
            spki: None,
            site: "",
            scheme: Some(self.scheme),
            message: self.message,
        })
    }
}

impl Approved for Sign<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder
            .line("key", self.key)
            .line("scheme", self.scheme.name())
            .line_sha256("message", self.message)
    }
}

/// A signature, in the encoding that its scheme has in TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    /// The bytes.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}
