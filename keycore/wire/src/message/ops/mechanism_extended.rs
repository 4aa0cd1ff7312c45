//! Derivation, unwrapping and decryption with parameters that the released requests lack.

use serde::{Deserialize, Serialize};

use crate::algorithm::KeyAlgorithm;
use crate::derive_algorithm::DeriveAlgorithm;
use crate::hex::Hex;
use crate::ids::{IdempotencyKey, KeyId};
use crate::message::description::{Approved, AuditDescription, Described, TextBuilder};
use crate::message::ops::crypto::Plaintext;
use crate::message::ops::derive_wrap::{self, DeriveKey, KeyForm, UnwrapKey};
use crate::message::ops::generate_key::KeyTemplate;
use crate::wrap_algorithm::{Oaep, WrapAlgorithm};

/// Like [`DeriveKey`], with a [`DeriveAlgorithm`]. It is sent in [`CreateKey`](crate::CreateKey).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeriveExtended<'a> {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The key to derive from.
    pub key: KeyId,
    /// The derivation algorithm and its parameters.
    #[serde(borrow)]
    pub mechanism: DeriveAlgorithm<'a>,
    /// Type of the new key: AES or generic secret.
    pub algorithm: KeyAlgorithm,
    /// The properties of the new key.
    pub template: KeyTemplate,
}

impl<'a> From<&DeriveKey<'a>> for DeriveExtended<'a> {
    fn from(request: &DeriveKey<'a>) -> Self {
        let DeriveKey { idempotency_key, key, mechanism, algorithm, template } = request.clone();
        Self { idempotency_key, key, mechanism: mechanism.into(), algorithm, template }
    }
}

impl Approved for DeriveExtended<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder = describe_derivation(builder.line("key", self.key), self.mechanism);
        self.template.approval(builder.line("algorithm", self.algorithm))
    }
}

/// Like [`UnwrapKey`], with a [`WrapAlgorithm`]. It is sent in [`CreateKey`](crate::CreateKey).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UnwrapExtended<'a> {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The unwrapping key.
    pub unwrapping: KeyId,
    /// The wrapping algorithm and its parameters.
    #[serde(borrow)]
    pub mechanism: WrapAlgorithm<'a>,
    /// Type of the wrapped key.
    pub form: KeyForm,
    /// The wrapped key; at most [`MAX_WRAPPED`](crate::MAX_WRAPPED) bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub wrapped: &'a [u8],
    /// The properties of the new key.
    pub template: KeyTemplate,
}

impl<'a> From<&UnwrapKey<'a>> for UnwrapExtended<'a> {
    fn from(request: &UnwrapKey<'a>) -> Self {
        let UnwrapKey { idempotency_key, unwrapping, mechanism, form, wrapped, template } =
            request.clone();
        Self { idempotency_key, unwrapping, mechanism: mechanism.into(), form, wrapped, template }
    }
}

impl Approved for UnwrapExtended<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder =
            builder.line("unwrapping-key", self.unwrapping).line("mechanism", self.mechanism);
        let builder = describe_wrap_parameters(builder, self.mechanism)
            .line("form", self.form.description())
            .line_sha256("wrapped", self.wrapped);
        self.template.approval(builder)
    }
}

/// Like [`AgreeSecret`](crate::AgreeSecret), with a [`DeriveAlgorithm`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct AgreeExtended<'a> {
    /// The EC or ML-KEM key.
    pub key: KeyId,
    /// ECDH, with or without a KDF, or ML-KEM.
    #[serde(borrow)]
    pub mechanism: DeriveAlgorithm<'a>,
    /// Length of the result: 1 to [`MAX_GENERIC_SECRET`](crate::MAX_GENERIC_SECRET) bytes.
    pub length: u16,
}

impl Described for AgreeExtended<'_> {
    type Reply = Plaintext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_reply_details(reply, |_| self.mechanism)
    }
}

impl Approved for AgreeExtended<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        describe_derivation(builder.line("key", self.key), self.mechanism)
            .line("length", format_args!("{} bytes, returned", self.length))
    }
}

/// Like [`Decrypt`](crate::Decrypt), with RSAES-OAEP and any hash functions.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct DecryptOaep<'a> {
    /// The RSA key, which needs `decrypt`.
    pub key: KeyId,
    /// The parameters.
    #[serde(borrow)]
    pub oaep: Oaep<'a>,
    /// The ciphertext.
    #[serde(borrow, with = "serde_bytes")]
    pub data: &'a [u8],
}

impl Described for DecryptOaep<'_> {
    type Reply = Plaintext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_reply_details(reply, |_| self.oaep)
    }
}

impl Approved for DecryptOaep<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder
            .line("key", self.key)
            .line("mechanism", self.oaep)
            .line_sha256("oaep-label", self.oaep.label)
            .line_sha256("data", self.data)
    }
}

/// Adds the parameters that the algorithm's name omits to an approval text.
pub(crate) fn describe_wrap_parameters<'a>(
    builder: TextBuilder<'a>,
    algorithm: WrapAlgorithm<'a>,
) -> TextBuilder<'a> {
    match algorithm {
        WrapAlgorithm::AesKw { iv, .. } => builder.line("iv", Hex(&iv)),
        WrapAlgorithm::AesKwp => builder,
        WrapAlgorithm::AesGcm { aad, nonce_len, tag_len } => builder
            .line_sha256("aad", aad)
            .line("nonce-bytes", nonce_len)
            .line("tag-bytes", tag_len),
        WrapAlgorithm::RsaOaep(oaep) => builder.line_sha256("oaep-label", oaep.label),
        WrapAlgorithm::RsaAes { oaep, aes_len } => {
            builder.line_sha256("oaep-label", oaep.label).line("aes-key-bytes", aes_len)
        }
    }
}

fn describe_derivation<'a>(
    builder: TextBuilder<'a>,
    algorithm: DeriveAlgorithm<'a>,
) -> TextBuilder<'a> {
    let named = |builder: TextBuilder<'a>| builder.line("mechanism", algorithm);
    match algorithm {
        DeriveAlgorithm::Basic(mechanism) => derive_wrap::describe_derivation(builder, &mechanism),
        DeriveAlgorithm::EcdhRightmost { peer } => named(builder).line_sha256("peer", peer),
        DeriveAlgorithm::EcdhKdf { peer, info, .. } => {
            named(builder).line_sha256("peer", peer).line_sha256("info", info)
        }
        DeriveAlgorithm::CounterKdf { before, counter_len, little_endian, after, .. } => {
            let order = if little_endian { "little-endian" } else { "big-endian" };
            named(builder)
                .line_sha256("before-counter", before)
                .line("counter", format_args!("{counter_len} bytes, {order}"))
                .line_sha256("after-counter", after)
        }
        DeriveAlgorithm::Hkdf { salt, info, .. } => {
            named(builder).line_sha256("salt", salt).line_sha256("info", info)
        }
        DeriveAlgorithm::MlKem { ciphertext } => {
            named(builder).line_sha256("ciphertext", ciphertext)
        }
    }
}
