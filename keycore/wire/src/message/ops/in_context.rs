//! Operations for a client that acts on behalf of others, and names them in the audit log.

use serde::{Deserialize, Serialize};

use crate::ids::KeyId;
use crate::mechanism::CipherMechanism;
use crate::message::description::{
    Approved, AuditDescription, Described, TextBuilder, describe_without_details,
};
use crate::message::operations::Request;
use crate::message::ops::crypto::{
    Ciphertext, Decrypt, Encrypt, Plaintext, SignData, VerifyData, describe_cipher,
};
use crate::message::ops::encapsulation::{Decapsulate, Encapsulate};
use crate::message::ops::migration::{DecryptWithSubkey, ReEncryptFromSubkey};
use crate::message::ops::sign::Signature;
use crate::message::ops::sign_extended::{SignExtended, VerifyExtended};
use crate::message::request::{Done, Operation};
use crate::secret::Secret;

/// Maximum length of [`AuditContext`], all fields together, in bytes. A longer one is refused with
/// `Malformed`.
pub const MAX_AUDIT_CONTEXT: usize = 24 * 1024;

/// Maximum length of a data key, in bytes.
pub const MAX_DATA_KEY: u16 = 1024;

/// On whose behalf, and why, a client sends a request. All fields may be empty.
///
/// The engine writes it to the audit log, so it must contain no secret. It is only the client's
/// claim: it grants no rights, and approvers don't sign it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditContext<'a> {
    /// The service that the client offers, such as `kms`.
    pub service: &'a str,
    /// The action requested of that service, such as `Decrypt`.
    pub action: &'a str,
    /// The service's caller, such as an ARN.
    pub principal: &'a str,
    /// The service's id of that request.
    pub request_id: &'a str,
    /// Its parameters: a JSON object, which the engine does not parse.
    pub parameters: &'a str,
}

impl AuditContext<'_> {
    /// Returns the total length of all fields, in bytes.
    pub fn size(&self) -> usize {
        let Self { service, action, principal, request_id, parameters } = self;
        service.len() + action.len() + principal.len() + request_id.len() + parameters.len()
    }

    /// Whether the operation with this opcode has a context.
    pub fn applies_to_opcode(opcode: u8) -> bool {
        (EncryptInContext::OPCODE..=RecordChange::OPCODE).contains(&opcode)
            || matches!(opcode, SignExtended::OPCODE | VerifyExtended::OPCODE)
            || [DecryptWithSubkey::OPCODE, ReEncryptFromSubkey::OPCODE].contains(&opcode)
            || matches!(opcode, Encapsulate::OPCODE | Decapsulate::OPCODE)
    }
}

impl<'a> Request<'a> {
    /// The context, if the operation has one.
    pub fn context(&self) -> Option<&AuditContext<'a>> {
        match self {
            Self::EncryptInContext(EncryptInContext { context, .. })
            | Self::DecryptInContext(DecryptInContext { context, .. })
            | Self::SignInContext(SignInContext { context, .. })
            | Self::VerifyInContext(VerifyInContext { context, .. })
            | Self::GenerateDataKey(GenerateDataKey { context, .. })
            | Self::ReEncrypt(ReEncrypt { context, .. })
            | Self::SignExtended(SignExtended { context, .. })
            | Self::VerifyExtended(VerifyExtended { context, .. })
            | Self::DecryptWithSubkey(DecryptWithSubkey { context, .. })
            | Self::Encapsulate(Encapsulate { context, .. })
            | Self::Decapsulate(Decapsulate { context, .. })
            | Self::RecordEvent(RecordEvent { context, .. }) => Some(context),
            Self::RecordChange(change) => Some(&change.event.context),
            Self::ReEncryptFromSubkey(re_encrypt) => Some(&re_encrypt.request.context),
            _ => None,
        }
    }
}

/// [`Encrypt`], with a context for its audit record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EncryptInContext<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The operation.
    #[serde(borrow)]
    pub request: Encrypt<'a>,
}

impl Described for EncryptInContext<'_> {
    type Reply = Ciphertext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.request.about(reply)
    }
}

impl Approved for EncryptInContext<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        self.request.approval(builder)
    }
}

/// [`Decrypt`], with a context for its audit record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DecryptInContext<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The operation.
    #[serde(borrow)]
    pub request: Decrypt<'a>,
}

impl Described for DecryptInContext<'_> {
    type Reply = Plaintext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.request.about(reply)
    }
}

impl Approved for DecryptInContext<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        self.request.approval(builder)
    }
}

/// [`SignData`], with a context for its audit record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SignInContext<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The operation.
    #[serde(borrow)]
    pub request: SignData<'a>,
}

impl Described for SignInContext<'_> {
    type Reply = Signature;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.request.about(reply)
    }
}

impl Approved for SignInContext<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        self.request.approval(builder)
    }
}

/// [`VerifyData`], with a context for its audit record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VerifyInContext<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The operation.
    #[serde(borrow)]
    pub request: VerifyData<'a>,
}

impl Described for VerifyInContext<'_> {
    type Reply = Done;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.request.about(reply)
    }
}

/// Generates a random data key, and encrypts it with AES-GCM. The engine does not store it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GenerateDataKey<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// An AES key, which needs `encrypt`.
    pub key: KeyId,
    /// Additional data that is authenticated but not encrypted.
    #[serde(borrow, with = "serde_bytes")]
    pub aad: &'a [u8],
    /// 1 to [`MAX_DATA_KEY`] bytes.
    pub length: u16,
    /// Whether the reply also contains the plaintext data key.
    pub with_plaintext: bool,
}

impl Described for GenerateDataKey<'_> {
    type Reply = DataKey;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let with = if self.with_plaintext { "with" } else { "without" };
        AuditDescription::key(self.key)
            .with_details(format_args!("{} bytes, {with} plaintext", self.length))
    }
}

impl Approved for GenerateDataKey<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder
            .line("key", self.key)
            .line_sha256("aad", self.aad)
            .line("length", format_args!("{} bytes", self.length))
            .line("plaintext", if self.with_plaintext { "returned" } else { "not returned" })
    }
}

/// A new data key.
#[derive(Debug, Serialize, Deserialize)]
pub struct DataKey {
    /// The data key as [`Encrypt`] would return it.
    pub ciphertext: Ciphertext,
    /// The data key itself, if it was asked for.
    pub plaintext: Option<Secret>,
}

/// Decrypts data and encrypts it again, without the plaintext leaving the engine. Requires the
/// approvals of both keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReEncrypt<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The decryption request.
    #[serde(borrow)]
    pub from: Decrypt<'a>,
    /// The key that encrypts, which needs `encrypt`.
    pub to: KeyId,
    /// The cipher for the new ciphertext. The engine generates the initialization vector.
    #[serde(borrow)]
    pub mechanism: CipherMechanism<'a>,
}

impl Described for ReEncrypt<'_> {
    type Reply = Ciphertext;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let Self { from, to, mechanism, .. } = self;
        AuditDescription::key(from.key)
            .with_details(format_args!("{} to {mechanism} under {to}", from.mechanism))
    }
}

impl Approved for ReEncrypt<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        describe_cipher(self.from.approval(builder).line("to-key", self.to), &self.mechanism, &[])
    }
}

/// Writes a client's event to the audit log. The record's operation is always `RecordEvent`, so it
/// can't be mistaken for something that the engine did.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RecordEvent<'a> {
    /// The event.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The name of the error that the client answered with; empty for a success.
    pub error: &'a str,
}

/// Like [`RecordEvent`], for a request to change something. It writes a management record, which
/// is on disk before the reply and which key use never evicts.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RecordChange<'a> {
    /// The event.
    #[serde(borrow)]
    pub event: RecordEvent<'a>,
}

impl<'a> RecordChange<'a> {
    /// Creates the request for an event.
    pub fn new(event: RecordEvent<'a>) -> Self {
        Self { event }
    }
}

describe_without_details! {
    RecordEvent<'_> => Done;
    RecordChange<'_> => Done;
}
