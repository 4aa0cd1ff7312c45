//! General-purpose cryptographic operations: sign, verify, encrypt, decrypt and digest.

use serde::{Deserialize, Serialize};

use crate::hex::Hex;
use crate::ids::KeyId;
use crate::mechanism::{CipherMechanism, Hash, SignMechanism};
use crate::message::description::{Approved, AuditDescription, Described, Target, TextBuilder};
use crate::message::ops::sign::Signature;
use crate::message::request::Done;
use crate::secret::Secret;

/// Maximum input length of a signature, digest or cipher, in bytes. The caller has to hash or split
/// longer data.
pub const MAX_CRYPTO_INPUT: usize = 64 * 1024;

/// Creates a signature or MAC with any mechanism that the key's algorithm supports. The key needs
/// `sign`.
///
/// Refused with `MechanismNotOffered` if the key does not support the mechanism, and for RSA with
/// SHA-1 and SHA-224.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SignData<'a> {
    /// The key.
    pub key: KeyId,
    /// The signature or MAC algorithm.
    pub mechanism: SignMechanism,
    /// Whether `data` is the message's digest; for RSA and ECDSA.
    pub prehashed: bool,
    /// The message or its digest; at most [`MAX_CRYPTO_INPUT`] bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub data: &'a [u8],
}

impl Described for SignData<'_> {
    type Reply = Signature;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(Target::Signature {
            key: Some(self.key),
            spki: None,
            site: "",
            scheme: None,
            message: self.data,
        })
        .with_reply_details(reply, |_| self.mechanism)
    }
}

impl Approved for SignData<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let mut builder = builder.line("key", self.key).line("mechanism", self.mechanism);
        if let SignMechanism::Ecdsa(_, encoding) = self.mechanism {
            builder = builder.line("encoding", encoding.description());
        }
        builder
            .line("data-is", if self.prehashed { "the message's digest" } else { "the message" })
            .line_sha256("data", self.data)
    }
}

/// The key that a signature is verified with.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Signer<'a> {
    /// A key of the engine, which needs `verify`.
    Key(KeyId),
    /// Any public key, as a SubjectPublicKeyInfo in DER.
    PublicKey(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
}

/// Verifies a signature or MAC. Refused with `WrongSignature` if it is invalid.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VerifyData<'a> {
    /// The key that it is verified with.
    #[serde(borrow)]
    pub signer: Signer<'a>,
    /// The signature or MAC algorithm.
    pub mechanism: SignMechanism,
    /// Whether `data` is the message's digest; for RSA and ECDSA.
    pub prehashed: bool,
    /// The message or its digest; at most [`MAX_CRYPTO_INPUT`] bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub data: &'a [u8],
    /// The signature.
    #[serde(borrow, with = "serde_bytes")]
    pub signature: &'a [u8],
}

impl Described for VerifyData<'_> {
    type Reply = Done;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let description = match self.signer {
            Signer::Key(id) => AuditDescription::key(id),
            Signer::PublicKey(_) => AuditDescription::new(Target::Nothing),
        };
        description.with_reply_details(reply, |_| self.mechanism)
    }
}

/// Encrypts data. The key needs the `encrypt` attribute.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Encrypt<'a> {
    /// The key. For an RSA key pair, the public key is used.
    pub key: KeyId,
    /// The cipher and its parameters.
    #[serde(borrow)]
    pub mechanism: CipherMechanism<'a>,
    /// Initialization vector of CBC and CTR, 16 bytes. If it is empty, the engine generates one,
    /// which is recommended. Always empty for GCM.
    #[serde(borrow, with = "serde_bytes")]
    pub iv: &'a [u8],
    /// The plaintext; at most [`MAX_CRYPTO_INPUT`] bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub data: &'a [u8],
}

impl Described for Encrypt<'_> {
    type Reply = Ciphertext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_reply_details(reply, |_| self.mechanism)
    }
}

impl Approved for Encrypt<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        describe_cipher(builder.line("key", self.key), &self.mechanism, self.iv)
            .line_sha256("data", self.data)
    }
}

/// The result of an encryption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ciphertext {
    /// Initialization vector: 12 bytes for GCM, 16 for CBC and CTR, otherwise empty.
    #[serde(with = "serde_bytes")]
    pub iv: Vec<u8>,
    /// The ciphertext.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// Decrypts data. The key needs the `decrypt` attribute. Any defect of the ciphertext is refused
/// with the same code, `DecryptionFailed`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Decrypt<'a> {
    /// The key.
    pub key: KeyId,
    /// The cipher and its parameters.
    #[serde(borrow)]
    pub mechanism: CipherMechanism<'a>,
    /// The initialization vector, as `Encrypt` returned it.
    #[serde(borrow, with = "serde_bytes")]
    pub iv: &'a [u8],
    /// The ciphertext; at most [`MAX_CRYPTO_INPUT`] bytes, plus 16 for padding or a tag.
    #[serde(borrow, with = "serde_bytes")]
    pub data: &'a [u8],
}

impl Described for Decrypt<'_> {
    type Reply = Plaintext;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_reply_details(reply, |_| self.mechanism)
    }
}

impl Approved for Decrypt<'_> {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        describe_cipher(builder.line("key", self.key), &self.mechanism, self.iv)
            .line_sha256("data", self.data)
    }
}

/// The result of a decryption.
#[derive(Debug, Serialize, Deserialize)]
pub struct Plaintext {
    /// The bytes.
    pub bytes: Secret,
}

/// Hashes data.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Digest<'a> {
    /// The hash function.
    pub hash: Hash,
    /// The message; at most [`MAX_CRYPTO_INPUT`] bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub data: &'a [u8],
}

impl Described for Digest<'_> {
    type Reply = DigestValue;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(Target::Nothing).with_reply_details(reply, |_| self.hash)
    }
}

/// A digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestValue {
    /// The digest. Its length depends on the hash function.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// Adds the cipher and its parameters to an approval text.
pub(crate) fn describe_cipher<'a>(
    builder: TextBuilder<'a>,
    mechanism: &CipherMechanism<'a>,
    iv: &[u8],
) -> TextBuilder<'a> {
    let builder = builder.line("mechanism", mechanism);
    let builder = match iv {
        [] => builder.line("iv", "none given"),
        iv => builder.line("iv", Hex(iv)),
    };
    match mechanism {
        CipherMechanism::AesGcm { aad } => builder.line_sha256("aad", aad),
        CipherMechanism::RsaOaep { label, .. } => builder.line_sha256("label", label),
        CipherMechanism::AesEcb
        | CipherMechanism::AesCtr
        | CipherMechanism::AesCbc
        | CipherMechanism::AesCbcPad
        | CipherMechanism::RsaPkcs1 => builder,
    }
}
