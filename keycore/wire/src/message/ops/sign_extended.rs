//! Signatures and MACs with a [`SignAlgorithm`], and of messages that don't fit in one request.

use serde::{Deserialize, Serialize};

use crate::hex::Hex;
use crate::ids::KeyId;
use crate::message::description::{
    Approved, AuditDescription, Described, Target, TextBuilder, describe_without_details,
};
use crate::message::ops::crypto::Signer;
use crate::message::ops::in_context::AuditContext;
use crate::message::ops::sign::Signature;
use crate::message::request::Done;
use crate::sign_algorithm::SignAlgorithm;

/// Maximum length of an uploaded message, in bytes.
pub const MAX_UPLOADED_MESSAGE: usize = 64 << 20;

/// Like [`SignInContext`](crate::SignInContext), with more hashes and any PSS salt length.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SignExtended<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The key, which needs `sign`.
    pub key: KeyId,
    /// The signature or MAC algorithm.
    pub algorithm: SignAlgorithm,
    /// Whether `data` is the message's digest, for RSA and ECDSA, or ML-DSA's mu.
    pub prehashed: bool,
    /// The message or its digest; at most [`MAX_CRYPTO_INPUT`](crate::MAX_CRYPTO_INPUT) bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub data: &'a [u8],
}

impl Described for SignExtended<'_> {
    type Reply = Signature;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        describe_signature(self.key, self.data).with_reply_details(reply, |_| self.algorithm)
    }
}

impl Approved for SignExtended<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        describe_algorithm(builder.line("key", self.key), self.algorithm)
            .line("data-is", if self.prehashed { "the message's digest" } else { "the message" })
            .line_sha256("data", self.data)
    }
}

/// Verifies what [`SignExtended`] creates. Refused with `WrongSignature` if it is invalid.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VerifyExtended<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The key that it is verified with.
    #[serde(borrow)]
    pub signer: Signer<'a>,
    /// The signature or MAC algorithm.
    pub algorithm: SignAlgorithm,
    /// Whether `data` is the message's digest, for RSA and ECDSA, or ML-DSA's mu.
    pub prehashed: bool,
    /// The message or its digest; at most [`MAX_CRYPTO_INPUT`](crate::MAX_CRYPTO_INPUT) bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub data: &'a [u8],
    /// The signature.
    #[serde(borrow, with = "serde_bytes")]
    pub signature: &'a [u8],
}

impl Described for VerifyExtended<'_> {
    type Reply = Done;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let description = match self.signer {
            Signer::Key(id) => AuditDescription::key(id),
            Signer::PublicKey(_) => AuditDescription::new(Target::Nothing),
        };
        description.with_reply_details(reply, |_| self.algorithm)
    }
}

/// Uploads a part of a message for [`SignUploaded`] or [`VerifyUploaded`] on the same connection.
///
/// The offset 0 starts a new message. Refused with `ChangedMeanwhile` if the engine lacks the
/// earlier parts, for example after a failover: start again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UploadMessage<'a> {
    /// Length of the whole message; at most [`MAX_UPLOADED_MESSAGE`] bytes.
    pub length: u32,
    /// Position of this part in the message.
    pub offset: u32,
    /// The part.
    #[serde(borrow, with = "serde_bytes")]
    pub part: &'a [u8],
}

describe_without_details! { UploadMessage<'_> => Done; }

/// Signs and discards the uploaded message. Refused with `ChangedMeanwhile` if the engine has no
/// message with this digest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SignUploaded {
    /// The key, which needs `sign`.
    pub key: KeyId,
    /// The signature or MAC algorithm.
    pub algorithm: SignAlgorithm,
    /// SHA-256 of the message.
    pub sha256: [u8; 32],
}

impl Described for SignUploaded {
    type Reply = Signature;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        describe_signature(self.key, &self.sha256).with_reply_details(reply, |_| {
            format!("{} of the message with sha256 {}", self.algorithm, Hex(&self.sha256))
        })
    }
}

impl Approved for SignUploaded {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        describe_algorithm(builder.line("key", self.key), self.algorithm)
            .line("message-sha256", Hex(&self.sha256))
    }
}

/// Verifies what [`SignUploaded`] creates, and discards the uploaded message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VerifyUploaded<'a> {
    /// The key, which needs `verify`.
    pub key: KeyId,
    /// The signature or MAC algorithm.
    pub algorithm: SignAlgorithm,
    /// SHA-256 of the message.
    pub sha256: [u8; 32],
    /// The signature.
    #[serde(borrow, with = "serde_bytes")]
    pub signature: &'a [u8],
}

impl Described for VerifyUploaded<'_> {
    type Reply = Done;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_reply_details(reply, |_| self.algorithm)
    }
}

fn describe_signature(key: KeyId, message: &[u8]) -> AuditDescription<'_> {
    let key = Some(key);
    AuditDescription::new(Target::Signature { key, spki: None, site: "", scheme: None, message })
}

fn describe_algorithm(builder: TextBuilder<'_>, algorithm: SignAlgorithm) -> TextBuilder<'_> {
    let builder = builder.line("mechanism", algorithm);
    match algorithm {
        SignAlgorithm::Ecdsa(_, encoding) => builder.line("encoding", encoding.description()),
        _ => builder,
    }
}
