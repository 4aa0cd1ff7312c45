//! Key algorithms and their CNG names.

use keycore_wire::der::{SECP256R1, SECP384R1, SECP521R1};
use windows_sys::Win32::Security::Cryptography::{
    BCRYPT_ECDSA_PUBLIC_P256_MAGIC, BCRYPT_ECDSA_PUBLIC_P384_MAGIC, BCRYPT_ECDSA_PUBLIC_P521_MAGIC,
    NCRYPT_ASYMMETRIC_ENCRYPTION_INTERFACE, NCRYPT_ASYMMETRIC_ENCRYPTION_OPERATION,
    NCRYPT_SIGNATURE_INTERFACE, NCRYPT_SIGNATURE_OPERATION,
};

use crate::error::{Error, Result};

/// The lengths of RSA keys, in bits. The first is the default.
pub(crate) const RSA_BITS: [u32; 3] = [2048, 3072, 4096];

/// The algorithm of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Rsa { bits: u32 },
    Ecdsa(&'static Curve),
}

/// An ECDSA curve.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Curve {
    algorithm: &'static str,
    /// The values of the `ECCCurveName` property that select this curve.
    pub(crate) names: [&'static str; 2],
    pub(crate) bits: u32,
    pub(crate) identifier: &'static [u8],
    /// The magic number of its public key blob.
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

/// The generic algorithm name, for which the caller sets the curve as a property.
pub(crate) const ANY_CURVE: &str = "ECDSA";

impl Algorithm {
    /// Returns each supported algorithm, with its default key length.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        [Self::Rsa { bits: RSA_BITS[0] }].into_iter().chain(CURVES.iter().map(Self::Ecdsa))
    }

    /// Looks up an algorithm. [`ANY_CURVE`] means P-256 until the caller sets another curve.
    pub(crate) fn from_name(name: &str) -> Result<Self> {
        let is_named = |algorithm: &Self| {
            name.eq_ignore_ascii_case(algorithm.name())
                || name.eq_ignore_ascii_case(algorithm.group())
        };
        Self::all().find(is_named).ok_or_else(|| {
            let all: Vec<_> = Self::all().map(Self::name).collect();
            Error::unsupported(format!("supported algorithms are {}, not {name:?}", all.join(", ")))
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

    /// Returns the length of a signature in bytes, which for RSA is also that of a ciphertext.
    pub(crate) fn signature_length(self) -> u32 {
        match self {
            Self::Rsa { bits } => bits.div_ceil(8),
            Self::Ecdsa(curve) => 2 * curve.bits.div_ceil(8),
        }
    }

    /// Returns the `dwClass` and `dwAlgOperations` of `NCryptAlgorithmName`.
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
