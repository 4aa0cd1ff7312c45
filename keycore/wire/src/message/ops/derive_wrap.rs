//! Operations that derive, wrap and unwrap keys.

use serde::{Deserialize, Serialize};

use crate::algorithm::KeyAlgorithm;
use crate::ids::{IdempotencyKey, KeyId};
use crate::mechanism::{DeriveMechanism, WrapMechanism};
use crate::message::description::{Approved, AuditDescription, Described, TextBuilder};
use crate::message::ops::generate_key::KeyInfo;
use crate::message::ops::generate_key::KeyTemplate;

/// Maximum length of a wrapped key, in bytes: the longest private key plus the wrapping overhead.
pub const MAX_WRAPPED: usize = 12 * 1024;

/// Derives a secret key from a key with the `derive` attribute. The new key belongs to the caller.
/// It counts as imported, because the other party of a key agreement knows it, too.
///
/// Retries, labels and attributes are handled as in `GenerateKey`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeriveKey<'a> {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The key to derive from.
    pub key: KeyId,
    /// The derivation algorithm and its parameters.
    #[serde(borrow)]
    pub mechanism: DeriveMechanism<'a>,
    /// Type of the new key: AES or generic secret.
    pub algorithm: KeyAlgorithm,
    /// The properties of the new key.
    pub template: KeyTemplate,
}

impl Described for DeriveKey<'_> {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new_key(&self.template.label)
            .with_reply_details(reply, |_| format!("{} from key {}", self.mechanism, self.key))
    }
}

impl Approved for DeriveKey<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder = describe_derivation(builder.line("key", self.key), &self.mechanism);
        self.template.approval(builder.line("algorithm", self.algorithm))
    }
}

/// Wraps a key with the `extractable` attribute under a key with the `wrap` attribute.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct WrapKey {
    /// The wrapping key. For an RSA key pair, the public key is used.
    pub wrapping: KeyId,
    /// The key to wrap. A secret key is wrapped as raw bytes, a private key as PKCS#8.
    pub key: KeyId,
    /// The wrapping algorithm.
    pub mechanism: WrapMechanism,
}

impl Described for WrapKey {
    type Reply = WrappedKey;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_reply_details(reply, |_| {
            format!("{} under key {}", self.mechanism, self.wrapping)
        })
    }
}

impl Approved for WrapKey {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder
            .line("key", self.key)
            .line("wrapping-key", self.wrapping)
            .line("mechanism", self.mechanism)
    }
}

/// A key that was wrapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    /// The wrapped key; at most [`MAX_WRAPPED`] bytes.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// Type of the key inside a wrapped key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyForm {
    /// A private key in PKCS#8.
    Pkcs8,
    /// An AES key.
    Aes,
    /// A generic secret.
    GenericSecret,
}

impl KeyForm {
    /// Returns the description used in approval texts.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Pkcs8 => "a private key in PKCS#8",
            Self::Aes => "an AES key",
            Self::GenericSecret => "a generic secret",
        }
    }
}

/// Unwraps and imports a key. The unwrapping key needs the `unwrap` attribute. Any defect of the
/// wrapped key is refused with the same code, `DecryptionFailed`.
///
/// Retries, labels and attributes are handled as in `GenerateKey`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UnwrapKey<'a> {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The unwrapping key.
    pub unwrapping: KeyId,
    /// The wrapping algorithm.
    pub mechanism: WrapMechanism,
    /// Type of the wrapped key.
    pub form: KeyForm,
    /// The wrapped key; at most [`MAX_WRAPPED`] bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub wrapped: &'a [u8],
    /// The properties of the new key.
    pub template: KeyTemplate,
}

impl Described for UnwrapKey<'_> {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new_key(&self.template.label).with_reply_details(reply, |_| {
            format!("{} under key {}", self.mechanism, self.unwrapping)
        })
    }
}

impl Approved for UnwrapKey<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder = builder
            .line("unwrapping-key", self.unwrapping)
            .line("mechanism", self.mechanism)
            .line("form", self.form.description())
            .line_sha256("wrapped", self.wrapped);
        self.template.approval(builder)
    }
}

/// Adds the derivation algorithm and its parameters to an approval text.
pub(crate) fn describe_derivation<'a>(
    builder: TextBuilder<'a>,
    mechanism: &DeriveMechanism<'a>,
) -> TextBuilder<'a> {
    let builder = builder.line("mechanism", mechanism);
    match mechanism {
        DeriveMechanism::Ecdh { peer } => builder.line_sha256("peer", peer),
        DeriveMechanism::EcdhX963 { peer, info, .. } => {
            builder.line_sha256("peer", peer).line_sha256("info", info)
        }
        DeriveMechanism::CounterKdf { fixed_input, .. } => {
            builder.line_sha256("fixed-input", fixed_input)
        }
        DeriveMechanism::Hkdf { salt, info, .. } => {
            builder.line_sha256("salt", salt).line_sha256("info", info)
        }
    }
}
