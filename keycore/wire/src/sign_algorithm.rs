//! Supersets of [`enum@Hash`] and [`SignMechanism`], whose encodings installed libraries depend on.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::algorithm::KeyAlgorithm;
use crate::mechanism::{EcdsaEncoding, Hash, SignMechanism};

/// Length of ML-DSA's message representative mu, in bytes.
pub const ML_DSA_MU_LEN: usize = 64;

/// A hash function of FIPS 180-4 or FIPS 202.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each is named after its function")]
pub enum HashAlgorithm {
    Sha1,
    Sha224,
    Sha256,
    Sha384,
    Sha512,
    Sha3_224,
    Sha3_256,
    Sha3_384,
    Sha3_512,
}

impl HashAlgorithm {
    /// All hash functions.
    pub const ALL: &[Self] = &[
        Self::Sha1,
        Self::Sha224,
        Self::Sha256,
        Self::Sha384,
        Self::Sha512,
        Self::Sha3_224,
        Self::Sha3_256,
        Self::Sha3_384,
        Self::Sha3_512,
    ];

    /// Returns the same function as a [`enum@Hash`], or `None` for SHA-3.
    pub fn basic(self) -> Option<Hash> {
        Some(self.with_same_len()).filter(|hash| Self::from(*hash) == self)
    }

    /// Returns the [`enum@Hash`] whose digests have the same length.
    pub fn with_same_len(self) -> Hash {
        match self {
            Self::Sha1 => Hash::Sha1,
            Self::Sha224 | Self::Sha3_224 => Hash::Sha224,
            Self::Sha256 | Self::Sha3_256 => Hash::Sha256,
            Self::Sha384 | Self::Sha3_384 => Hash::Sha384,
            Self::Sha512 | Self::Sha3_512 => Hash::Sha512,
        }
    }

    /// Length of a digest, in bytes.
    pub fn digest_len(self) -> usize {
        self.with_same_len().digest_len()
    }
}

impl From<Hash> for HashAlgorithm {
    fn from(hash: Hash) -> Self {
        match hash {
            Hash::Sha1 => Self::Sha1,
            Hash::Sha224 => Self::Sha224,
            Hash::Sha256 => Self::Sha256,
            Hash::Sha384 => Self::Sha384,
            Hash::Sha512 => Self::Sha512,
        }
    }
}

impl fmt::Display for HashAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.basic() {
            Some(hash) => hash.fmt(f),
            None => write!(f, "sha3-{}", 8 * self.digest_len()),
        }
    }
}

/// A signature or MAC algorithm, with any hash and any PSS salt length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignAlgorithm {
    /// RSASSA-PKCS1-v1_5. Signing with SHA-1 requires the attribute `sha1-sign`.
    RsaPkcs1(HashAlgorithm),
    /// RSASSA-PSS, MGF1 with the same hash. Signing with SHA-1 requires `sha1-sign`.
    RsaPss {
        /// The hash function.
        hash: HashAlgorithm,
        /// Length of the salt in bytes: at most that of the modulus, minus that of the digest,
        /// minus 2. Verification accepts only this length.
        salt_len: u16,
    },
    /// ECDSA.
    Ecdsa(HashAlgorithm, EcdsaEncoding),
    /// PureEdDSA on edwards25519.
    Ed25519,
    /// ML-DSA, pure, with an empty context.
    MlDsa,
    /// HMAC, not truncated.
    Hmac(HashAlgorithm),
    /// AES-CMAC, not truncated.
    AesCmac,
    /// RSASSA-PSS whose MGF1 has its own hash function. Otherwise as `RsaPss`.
    RsaPssMgf1 {
        /// The hash function of the message.
        hash: HashAlgorithm,
        /// Length of the salt, in bytes.
        salt_len: u16,
        /// The hash function of MGF1.
        mgf1: HashAlgorithm,
    },
    /// Ed25519ctx (RFC 8032). The data begins with a context of this length, which is not 0.
    Ed25519Ctx(u8),
    /// Ed25519ph (RFC 8032). The data begins with a context of this length.
    Ed25519Ph(u8),
    /// ML-DSA, pure. The data begins with a context of this length.
    MlDsaCtx(u8),
    /// ML-DSA of the message representative mu (FIPS 204, algorithm 7), which the caller has
    /// computed from the public key, a context and the message. Requests mark it as `prehashed`.
    MlDsaMu,
}

impl SignAlgorithm {
    /// Returns the [`SignMechanism`] that creates the same signatures, if engines support one.
    pub fn basic(self) -> Option<SignMechanism> {
        let rsa = |mechanism: SignMechanism| {
            mechanism.supports_key(KeyAlgorithm::Rsa2048).then_some(mechanism)
        };
        match self {
            Self::RsaPkcs1(hash) => rsa(SignMechanism::RsaPkcs1(hash.basic()?)),
            Self::RsaPss { hash, salt_len } if usize::from(salt_len) == hash.digest_len() => {
                rsa(SignMechanism::RsaPss(hash.basic()?))
            }
            Self::RsaPss { .. }
            | Self::RsaPssMgf1 { .. }
            | Self::Ed25519Ctx(_)
            | Self::Ed25519Ph(_)
            | Self::MlDsaCtx(_)
            | Self::MlDsaMu => None,
            Self::Ecdsa(hash, encoding) => Some(SignMechanism::Ecdsa(hash.basic()?, encoding)),
            Self::Ed25519 => Some(SignMechanism::Ed25519),
            Self::MlDsa => Some(SignMechanism::MlDsa),
            Self::Hmac(hash) => Some(SignMechanism::Hmac(hash.basic()?)),
            Self::AesCmac => Some(SignMechanism::AesCmac),
        }
    }

    /// Whether keys of this algorithm can sign with it.
    pub fn supports_key(self, key: KeyAlgorithm) -> bool {
        match self {
            Self::RsaPkcs1(_) | Self::RsaPss { .. } | Self::RsaPssMgf1 { .. } => key.is_rsa(),
            Self::Ecdsa(..) => key.is_ec(),
            Self::Ed25519 | Self::Ed25519Ctx(_) | Self::Ed25519Ph(_) => {
                key == KeyAlgorithm::Ed25519
            }
            Self::MlDsa | Self::MlDsaCtx(_) | Self::MlDsaMu => key.is_ml_dsa(),
            Self::Hmac(_) => matches!(key, KeyAlgorithm::GenericSecret(_)),
            Self::AesCmac => key.is_aes(),
        }
    }

    /// Returns the hash of an RSA or ECDSA signature, whose digest the caller may compute.
    pub fn prehash(self) -> Option<HashAlgorithm> {
        match self {
            Self::RsaPkcs1(hash)
            | Self::RsaPss { hash, .. }
            | Self::RsaPssMgf1 { hash, .. }
            | Self::Ecdsa(hash, _) => Some(hash),
            Self::Ed25519
            | Self::Ed25519Ctx(_)
            | Self::Ed25519Ph(_)
            | Self::MlDsa
            | Self::MlDsaCtx(_)
            | Self::Hmac(_)
            | Self::MlDsaMu
            | Self::AesCmac => None,
        }
    }

    /// Returns the length of the context at the start of the data, if the algorithm has one.
    pub fn context_len(self) -> Option<usize> {
        match self {
            Self::Ed25519Ctx(len) | Self::Ed25519Ph(len) | Self::MlDsaCtx(len) => Some(len.into()),
            _ => None,
        }
    }

    /// Whether it is RSA with SHA-1, which signs only with the attribute `sha1-sign`.
    pub fn is_rsa_with_sha1(self) -> bool {
        self.supports_key(KeyAlgorithm::Rsa2048) && self.prehash() == Some(HashAlgorithm::Sha1)
    }
}

impl fmt::Display for SignAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RsaPkcs1(hash) => write!(f, "rsa-pkcs1-{hash}"),
            Self::RsaPss { hash, salt_len } => write!(f, "rsa-pss-{hash}-salt-{salt_len}"),
            Self::Ecdsa(hash, _) => write!(f, "ecdsa-{hash}"),
            Self::Ed25519 => SignMechanism::Ed25519.fmt(f),
            Self::MlDsa => SignMechanism::MlDsa.fmt(f),
            Self::Hmac(hash) => write!(f, "hmac-{hash}"),
            Self::AesCmac => SignMechanism::AesCmac.fmt(f),
            Self::RsaPssMgf1 { hash, salt_len, mgf1 } => {
                write!(f, "rsa-pss-{hash}-salt-{salt_len}-mgf1-{mgf1}")
            }
            Self::Ed25519Ctx(len) => write!(f, "ed25519-context-{len}"),
            Self::Ed25519Ph(len) => write!(f, "ed25519-ph-context-{len}"),
            Self::MlDsaCtx(len) => write!(f, "ml-dsa-context-{len}"),
            // A key that is restricted to `ml-dsa` would allow a name with that prefix.
            Self::MlDsaMu => f.write_str("external-mu-ml-dsa"),
        }
    }
}
