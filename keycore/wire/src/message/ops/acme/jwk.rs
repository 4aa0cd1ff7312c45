//! The public keys of ACME accounts.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::base64;
use crate::algorithm::SignatureScheme;

/// The prefix of a P-256 SubjectPublicKeyInfo, up to the coordinates (RFC 5480).
const P256_SPKI_PREFIX: [u8; 27] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00, 0x04,
];

/// The same for P-384.
const P384_SPKI_PREFIX: [u8; 24] = [
    0x30, 0x76, 0x30, 0x10, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x05, 0x2b,
    0x81, 0x04, 0x00, 0x22, 0x03, 0x62, 0x00, 0x04,
];

/// An account's public key. It is displayed as the canonical JSON Web Key of RFC 7638.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcmeJwk {
    /// A key for ES256.
    P256(EcPoint<32>),
    /// A key for ES384.
    P384(EcPoint<48>),
}

impl AcmeJwk {
    /// Parses a DER SubjectPublicKeyInfo; `None` if it is neither a P-256 nor a P-384 key.
    pub fn from_spki(spki: &[u8]) -> Option<Self> {
        match spki.strip_prefix(&P256_SPKI_PREFIX) {
            Some(point) => EcPoint::from_bytes(point).map(Self::P256),
            None => EcPoint::from_bytes(spki.strip_prefix(&P384_SPKI_PREFIX)?).map(Self::P384),
        }
    }

    /// Returns the `alg` of the key's JWS headers (RFC 7518, section 3.1).
    pub fn alg(&self) -> &'static str {
        match self {
            Self::P256(_) => "ES256",
            Self::P384(_) => "ES384",
        }
    }

    /// Returns the scheme of the key's signatures.
    pub fn scheme(&self) -> SignatureScheme {
        match self {
            Self::P256(_) => SignatureScheme::EcdsaP256Sha256,
            Self::P384(_) => SignatureScheme::EcdsaP384Sha384,
        }
    }
}

impl fmt::Display for AcmeJwk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (curve, x, y) = match self {
            Self::P256(point) => ("P-256", base64(&point.x), base64(&point.y)),
            Self::P384(point) => ("P-384", base64(&point.x), base64(&point.y)),
        };
        write!(f, r#"{{"crv":"{curve}","kty":"EC","x":"{x}","y":"{y}"}}"#)
    }
}

/// A point on a curve whose coordinates have `LEN` bytes. It is encoded without lengths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EcPoint<const LEN: usize> {
    #[serde(with = "coordinate")]
    x: [u8; LEN],
    #[serde(with = "coordinate")]
    y: [u8; LEN],
}

impl<const LEN: usize> EcPoint<LEN> {
    /// The point whose coordinates are zero, which is no key.
    pub const ZERO: Self = Self { x: [0; LEN], y: [0; LEN] };

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (x, y) = bytes.split_first_chunk()?;
        Some(Self { x: *x, y: y.try_into().ok()? })
    }
}

/// Encodes an array as serde does, which stops at 32 elements.
mod coordinate {
    use core::fmt;

    use serde::de::{Error, SeqAccess, Visitor};
    use serde::ser::SerializeTuple;
    use serde::{Deserializer, Serializer};

    pub(super) fn serialize<const LEN: usize, S: Serializer>(
        bytes: &[u8; LEN],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut tuple = serializer.serialize_tuple(LEN)?;
        bytes.iter().try_for_each(|byte| tuple.serialize_element(byte))?;
        tuple.end()
    }

    pub(super) fn deserialize<'de, const LEN: usize, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<[u8; LEN], D::Error> {
        struct ArrayVisitor<const LEN: usize>;

        impl<'de, const LEN: usize> Visitor<'de> for ArrayVisitor<LEN> {
            type Value = [u8; LEN];

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{LEN} bytes")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
                let mut bytes = [0; LEN];
                for (index, byte) in bytes.iter_mut().enumerate() {
                    let missing = || A::Error::invalid_length(index, &self);
                    *byte = items.next_element()?.ok_or_else(missing)?;
                }
                Ok(bytes)
            }
        }

        deserializer.deserialize_tuple(LEN, ArrayVisitor)
    }
}
