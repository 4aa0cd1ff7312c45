//! The algorithms of keys, by the names that CNG has for them.

use keycore_wire::der::{SECP256R1, SECP384R1, SECP521R1};
use windows_sys::Win32::Security::Cryptography::{
    BCRYPT_ECDSA_PUBLIC_P256_MAGIC, BCRYPT_ECDSA_PUBLIC_P384_MAGIC, BCRYPT_ECDSA_PUBLIC_P521_MAGIC,
    NCRYPT_ASYMMETRIC_ENCRYPTION_INTERFACE, NCRYPT_ASYMMETRIC_ENCRYPTION_OPERATION,
    NCRYPT_SIGNATURE_INTERFACE, NCRYPT_SIGNATURE_OPERATION,
};

use crate::failure::{Failure, Result};

/// The lengths of RSA keys, in bits. The first is the default.
pub(crate) const RSA_BITS: [u32; 3] = [2048, 3072, 4096];

/// The algorithm of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Rsa { bits: u32 },
    Ecdsa(&'static Curve),
}

/// A curve of ECDSA.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Curve {
    algorithm: &'static str,
    /// The values of the property `ECCCurveName` that mean it.
    pub(crate) names: [&'static str; 2],
    pub(crate) bits: u32,
    pub(crate) identifier: &'static [u8],
    /// What a blob with its public key begins with.
    pub(crate) magic: u32,
}

pub(crate) static CURVES: [Curve; 3] = [
    Curve {
        algorithm: "ECDSA_P256",
        names: ["nistP256", "secP256r1"],
        bits: 256,
        identifier: SECP256R1,
        magic: BCRYPT_ECDSA_PUBLIC_P256_MAGIC,
    },
    Curve {
        algorithm: "ECDSA_P384",
        names: ["nistP384", "secP384r1"],
        bits: 384,
        identifier: SECP384R1,
        magic: BCRYPT_ECDSA_PUBLIC_P384_MAGIC,
    },
    Curve {
        algorithm: "ECDSA_P521",
        names: ["nistP521", "secP521r1"],
        bits: 521,
        identifier: SECP521R1,
        magic: BCRYPT_ECDSA_PUBLIC_P521_MAGIC,
    },
];

/// The algorithm whose curve is set as a property.
pub(crate) const ANY_CURVE: &str = "ECDSA";

impl Algorithm {
    /// Each name that keys have, with the default length.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        [Self::Rsa { bits: RSA_BITS[0] }].into_iter().chain(CURVES.iter().map(Self::Ecdsa))
    }

    /// [`ANY_CURVE`] is P-256 until the caller names another curve.
    pub(crate) fn named(name: &str) -> Result<Self> {
        let is_named = |algorithm: &Self| {
            name.eq_ignore_ascii_case(algorithm.name())
                || name.eq_ignore_ascii_case(algorithm.group())
        };
        Self::all().find(is_named).ok_or_else(|| {
            let all: Vec<_> = Self::all().map(Self::name).collect();
            Failure::unsupported(format!(
                "supported algorithms are {}, not {name:?}",
                all.join(", ")
            ))
        })
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Rsa { .. } => "RSA",
            Self::Ecdsa(curve) => curve.algorithm,
        }
    }

    pub(crate) fn group(self) -> &'static str {
        match self {
            Self::Rsa { .. } => "RSA",
            Self::Ecdsa(_) => ANY_CURVE,
        }
    }

    pub(crate) fn bits(self) -> u32 {
        match self {
            Self::Rsa { bits } => bits,
            Self::Ecdsa(curve) => curve.bits,
        }
    }

    /// Length of a signature in bytes. With RSA, that of a ciphertext, too.
    pub(crate) fn signature_length(self) -> u32 {
        match self {
            Self::Rsa { bits } => bits.div_ceil(8),
            Self::Ecdsa(curve) => 2 * curve.bits.div_ceil(8),
        }
    }

    /// Its class and its operations, as `NCryptAlgorithmName` has them.
    pub(crate) fn class_and_operations(self) -> (u32, u32) {
        match self {
            Self::Rsa { .. } => (
                NCRYPT_ASYMMETRIC_ENCRYPTION_INTERFACE,
                NCRYPT_ASYMMETRIC_ENCRYPTION_OPERATION | NCRYPT_SIGNATURE_OPERATION,
            ),
            Self::Ecdsa(_) => (NCRYPT_SIGNATURE_INTERFACE, NCRYPT_SIGNATURE_OPERATION),
        }
    }
}
