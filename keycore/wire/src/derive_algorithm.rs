//! A superset of [`DeriveMechanism`], whose encoding installed libraries depend on.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::attribute::Attribute;
use crate::mechanism::DeriveMechanism;
use crate::sign_algorithm::{HashAlgorithm, SignAlgorithm};

/// The name of encapsulation and decapsulation, in audit records and in restrictions.
pub const ML_KEM_MECHANISM: &str = "ml-kem";

/// A key derivation algorithm, with all its parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeriveAlgorithm<'a> {
    /// An algorithm that all engines know.
    Basic(#[serde(borrow)] DeriveMechanism<'a>),
    /// ECDH. The key is the rightmost bytes of the shared x coordinate, as in PKCS#11.
    EcdhRightmost {
        /// The peer's public key, as for [`DeriveMechanism::Ecdh`].
        #[serde(borrow, with = "serde_bytes")]
        peer: &'a [u8],
    },
    /// ECDH, then the KDF of ANSI X9.63 or the one-step KDF of SP 800-56C.
    EcdhKdf {
        /// The peer's public key, as for [`DeriveMechanism::Ecdh`].
        #[serde(borrow, with = "serde_bytes")]
        peer: &'a [u8],
        /// Whether the counter precedes the shared secret, as in SP 800-56C.
        counter_first: bool,
        /// The hash function of the KDF.
        hash: HashAlgorithm,
        /// SharedInfo or FixedInfo.
        #[serde(borrow, with = "serde_bytes")]
        info: &'a [u8],
    },
    /// The KDF of SP 800-108 in counter mode.
    CounterKdf {
        /// The pseudorandom function: HMAC or AES-CMAC.
        prf: SignAlgorithm,
        /// The fixed input before the counter.
        #[serde(borrow, with = "serde_bytes")]
        before: &'a [u8],
        /// Length of the counter: 1 to 4 bytes.
        counter_len: u8,
        /// The byte order of the counter.
        little_endian: bool,
        /// The fixed input after the counter.
        #[serde(borrow, with = "serde_bytes")]
        after: &'a [u8],
    },
    /// HKDF (RFC 5869), or only its second step.
    ///
    /// The first step is never run alone. Its result could be used as an HMAC key, and would then
    /// reveal the keys that both steps derive.
    Hkdf {
        /// The hash function of HMAC.
        hash: HashAlgorithm,
        /// Whether HKDF-Extract is run. Otherwise the salt is ignored.
        extract: bool,
        /// The salt. An empty one is the same as zeros.
        #[serde(borrow, with = "serde_bytes")]
        salt: &'a [u8],
        /// Context.
        #[serde(borrow, with = "serde_bytes")]
        info: &'a [u8],
    },
    /// ML-KEM decapsulation (FIPS 203). The key is the leftmost bytes of the shared secret.
    ///
    /// A ciphertext for another key gives an unrelated secret, and no error (implicit rejection).
    MlKem {
        /// The ciphertext.
        #[serde(borrow, with = "serde_bytes")]
        ciphertext: &'a [u8],
    },
}

impl<'a> DeriveAlgorithm<'a> {
    /// Returns the usage that the key needs.
    pub fn usage(self) -> Attribute {
        match self {
            Self::MlKem { .. } => Attribute::Decrypt,
            _ => Attribute::Derive,
        }
    }

    /// Returns the same algorithm as a [`DeriveMechanism`], if there is one.
    pub fn basic(self) -> Option<DeriveMechanism<'a>> {
        match self {
            Self::Basic(mechanism) => Some(mechanism),
            Self::EcdhKdf { peer, counter_first: false, hash, info } => {
                Some(DeriveMechanism::EcdhX963 { peer, hash: hash.basic()?, info })
            }
            Self::CounterKdf {
                prf: SignAlgorithm::Hmac(hash),
                before: [],
                counter_len: 4,
                little_endian: false,
                after,
            } => Some(DeriveMechanism::CounterKdf { hash: hash.basic()?, fixed_input: after }),
            Self::Hkdf { hash, extract: true, salt, info } => {
                Some(DeriveMechanism::Hkdf { hash: hash.basic()?, salt, info })
            }
            _ => None,
        }
    }
}

impl<'a> From<DeriveMechanism<'a>> for DeriveAlgorithm<'a> {
    fn from(mechanism: DeriveMechanism<'a>) -> Self {
        Self::Basic(mechanism)
    }
}

impl fmt::Display for DeriveAlgorithm<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Basic(mechanism) => mechanism.fmt(f),
            Self::EcdhRightmost { .. } => f.write_str("ecdh-rightmost"),
            Self::EcdhKdf { counter_first: false, hash, .. } => write!(f, "ecdh-x963-{hash}"),
            Self::EcdhKdf { counter_first: true, hash, .. } => write!(f, "ecdh-sp800-56c-{hash}"),
            Self::CounterKdf { prf, .. } => write!(f, "sp800-108-counter-{prf}"),
            Self::Hkdf { hash, extract: true, .. } => write!(f, "hkdf-{hash}"),
            Self::Hkdf { hash, extract: false, .. } => write!(f, "hkdf-expand-{hash}"),
            Self::MlKem { .. } => f.write_str(ML_KEM_MECHANISM),
        }
    }
}
