//! Key encapsulation with ML-KEM (FIPS 203).

use serde::{Deserialize, Serialize};

use crate::algorithm::{KeyAlgorithm, ML_KEM_SECRET_LEN};
use crate::derive_algorithm::{DeriveAlgorithm, ML_KEM_MECHANISM};
use crate::ids::{IdempotencyKey, KeyId};
use crate::message::description::{Approved, AuditDescription, Described, Target, TextBuilder};
use crate::message::ops::crypto::Plaintext;
use crate::message::ops::generate_key::KeyTemplate;
use crate::message::ops::in_context::AuditContext;
use crate::message::ops::mechanism_extended::AgreeExtended;
use crate::secret::Secret;

/// The attribute in the public metadata of a key from [`EncapsulateKey`] that holds its ciphertext.
/// It is stored so that a retry gets the same one. No PKCS#11 attribute has more than 32 bits.
pub const CIPHERTEXT_ATTRIBUTE: u64 = 1 << 32;

/// The ML-KEM key for which a secret is encapsulated.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum KemRecipient<'a> {
    /// A key in the engine, which needs `encrypt`. Only its public half is used, so no approvals
    /// are required.
    Key(KeyId),
    /// Any public key, as a DER SubjectPublicKeyInfo.
    PublicKey(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
}

impl<'a> KemRecipient<'a> {
    /// Adds the mechanism and the recipient to the details of an audit record.
    pub(crate) fn describe(self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder = builder.text(ML_KEM_MECHANISM);
        match self {
            Self::Key(key) => builder.text(format_args!(" for key {key}")),
            Self::PublicKey(spki) => builder.text(" for the public key with sha256 ").sha256(spki),
        }
    }
}

/// Generates a shared secret, and returns it with its ciphertext. The engine stores nothing.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Encapsulate<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The key that can recover the secret.
    #[serde(borrow)]
    pub recipient: KemRecipient<'a>,
}

impl Described for Encapsulate<'_> {
    type Reply = Encapsulation;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        match self.recipient {
            KemRecipient::Key(key) => {
                AuditDescription::key(key).with_reply_details(reply, |_| ML_KEM_MECHANISM)
            }
            KemRecipient::PublicKey(_) => {
                let details = self.recipient.describe(TextBuilder::default());
                AuditDescription { details, ..AuditDescription::new(Target::Nothing) }
            }
        }
    }
}

/// A new shared secret.
#[derive(Debug, Serialize, Deserialize)]
pub struct Encapsulation {
    /// The ciphertext, for the recipient.
    #[serde(with = "serde_bytes")]
    pub ciphertext: Vec<u8>,
    /// The secret, of [`ML_KEM_SECRET_LEN`] bytes.
    pub secret: Secret,
}

/// Like [`Encapsulate`], but stores the secret as a derived key. It is sent in
/// [`CreateKey`](crate::CreateKey), whose reply has the ciphertext as [`CIPHERTEXT_ATTRIBUTE`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EncapsulateKey<'a> {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The key that can recover the secret.
    #[serde(borrow)]
    pub recipient: KemRecipient<'a>,
    /// Type of the new key: AES or generic secret. It is the leftmost bytes of the shared secret.
    pub algorithm: KeyAlgorithm,
    /// The properties of the new key.
    pub template: KeyTemplate,
}

/// Returns the shared secret of a ciphertext. [`DeriveAlgorithm::MlKem`] stores it as a key
/// instead.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Decapsulate<'a> {
    /// The context for the audit record.
    #[serde(borrow)]
    pub context: AuditContext<'a>,
    /// The ML-KEM key, which needs `decrypt` and `readable-secrets`.
    pub key: KeyId,
    /// The ciphertext.
    #[serde(borrow, with = "serde_bytes")]
    pub ciphertext: &'a [u8],
}

impl<'a> From<&Decapsulate<'a>> for AgreeExtended<'a> {
    fn from(&Decapsulate { key, ciphertext, .. }: &Decapsulate<'a>) -> Self {
        Self { key, mechanism: DeriveAlgorithm::MlKem { ciphertext }, length: ML_KEM_SECRET_LEN }
    }
}

impl Described for Decapsulate<'_> {
    type Reply = Plaintext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_reply_details(reply, |_| ML_KEM_MECHANISM)
    }
}

impl Approved for Decapsulate<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder
            .line("key", self.key)
            .line_sha256("ciphertext", self.ciphertext)
            .line("secret", "returned")
    }
}
