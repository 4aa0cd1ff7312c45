//! Kinds of public keys, and a reader for the keys that clients send,
//! as SubjectPublicKeyInfo.

use keycore_wire::der::{
    EC_PUBLIC_KEY, ED25519, ML_DSA_44, ML_DSA_65, ML_DSA_87, NotDer, PublicKeyInfo, RSA_ENCRYPTION,
    SECP256K1, SECP256R1, SECP384R1, SECP521R1,
};
use keycore_wire::{KeyAlgorithm, RefusalCode};

use crate::denial::Denial;

/// Curve of ECDSA and ECDH.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Curve {
    P256,
    P384,
    P521,
    Secp256k1,
}

impl Curve {
    /// Length of the order of the base point, in bytes.
    pub(crate) fn order_len(self) -> usize {
        match self {
            Self::P256 | Self::Secp256k1 => 32,
            Self::P384 => 48,
            Self::P521 => 66,
        }
    }
}

/// Parameter set of ML-DSA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MlDsa {
    MlDsa44,
    MlDsa65,
    MlDsa87,
}

/// The kind of a public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PublicKeyKind {
    /// Any modulus that aws-lc verifies with: 2048 to 8192 bits.
    Rsa,
    Ec(Curve),
    Ed25519,
    MlDsa(MlDsa),
}

impl PublicKeyKind {
    /// Returns the kind of a key pair's public key; `None` for a key that can't verify signatures.
    pub(crate) fn from_algorithm(algorithm: KeyAlgorithm) -> Option<Self> {
        match algorithm {
            KeyAlgorithm::Rsa2048 | KeyAlgorithm::Rsa3072 | KeyAlgorithm::Rsa4096 => {
                Some(Self::Rsa)
            }
            KeyAlgorithm::P256 => Some(Self::Ec(Curve::P256)),
            KeyAlgorithm::P384 => Some(Self::Ec(Curve::P384)),
            KeyAlgorithm::P521 => Some(Self::Ec(Curve::P521)),
            KeyAlgorithm::Secp256k1 => Some(Self::Ec(Curve::Secp256k1)),
            KeyAlgorithm::Ed25519 => Some(Self::Ed25519),
            KeyAlgorithm::MlDsa44 => Some(Self::MlDsa(MlDsa::MlDsa44)),
            KeyAlgorithm::MlDsa65 => Some(Self::MlDsa(MlDsa::MlDsa65)),
            KeyAlgorithm::MlDsa87 => Some(Self::MlDsa(MlDsa::MlDsa87)),
            KeyAlgorithm::Aes128
            | KeyAlgorithm::Aes192
            | KeyAlgorithm::Aes256
            | KeyAlgorithm::GenericSecret(_)
            | KeyAlgorithm::MlKem512
            | KeyAlgorithm::MlKem768
            | KeyAlgorithm::MlKem1024 => None,
        }
    }
}

/// A public key: its kind and its bit string.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PublicKey<'a> {
    pub(crate) kind: PublicKeyKind,
    /// RSAPublicKey, point, or the key's bytes.
    pub(crate) bits: &'a [u8],
}

impl<'a> PublicKey<'a> {
    /// Reads a SubjectPublicKeyInfo (RFC 5280, section 4.1.2.7) in DER.
    ///
    /// # Errors
    ///
    /// `InvalidKey`. aws-lc checks that a point is on its curve when the key is used.
    pub(crate) fn from_spki(spki: &'a [u8]) -> Result<Self, Denial> {
        let invalid = |detail| Denial::new(RefusalCode::InvalidKey, detail);
        let PublicKeyInfo { algorithm, curve, bits } = PublicKeyInfo::read(spki)
            .map_err(|NotDer| invalid("the public key is not a SubjectPublicKeyInfo in DER"))?;
        let kind = match (algorithm, curve) {
            (RSA_ENCRYPTION, _) => PublicKeyKind::Rsa,
            (EC_PUBLIC_KEY, Some(SECP256R1)) => PublicKeyKind::Ec(Curve::P256),
            (EC_PUBLIC_KEY, Some(SECP384R1)) => PublicKeyKind::Ec(Curve::P384),
            (EC_PUBLIC_KEY, Some(SECP521R1)) => PublicKeyKind::Ec(Curve::P521),
            (EC_PUBLIC_KEY, Some(SECP256K1)) => PublicKeyKind::Ec(Curve::Secp256k1),
            (ED25519, None) => PublicKeyKind::Ed25519,
            (ML_DSA_44, None) => PublicKeyKind::MlDsa(MlDsa::MlDsa44),
            (ML_DSA_65, None) => PublicKeyKind::MlDsa(MlDsa::MlDsa65),
            (ML_DSA_87, None) => PublicKeyKind::MlDsa(MlDsa::MlDsa87),
            _ => {
                return Err(invalid("the public key's algorithm is not supported"));
            }
        };
        Ok(Self { kind, bits })
    }
}
