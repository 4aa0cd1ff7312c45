//! Application-assigned names of keys and objects: PKCS#11's CKA_ID and CKA_LABEL. Applications
//! search by them. Unlike a key's label, they need not be unique.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::hex::Hex;

/// Maximum length of [`GivenId`] and [`GivenLabel`], in bytes.
pub const MAX_GIVEN_NAME: usize = 255;

/// The id that an application assigns to a key or an object: any 0 to 255 bytes. A private key, its
/// public key and its certificate share one id.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(try_from = "serde_bytes::ByteBuf", into = "serde_bytes::ByteBuf")]
pub struct GivenId(Box<[u8]>);

/// The label that an application assigns to a key or an object: 0 to 255 bytes of UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct GivenLabel(Box<str>);

/// The name is longer than [`MAX_GIVEN_NAME`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a {kind} has at most {MAX_GIVEN_NAME} bytes, and this one has {length}")]
pub struct GivenNameTooLong {
    kind: &'static str,
    length: usize,
}

impl GivenId {
    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl GivenLabel {
    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<Vec<u8>> for GivenId {
    type Error = GivenNameTooLong;

    fn try_from(bytes: Vec<u8>) -> Result<Self, GivenNameTooLong> {
        match bytes.len() {
            length if length > MAX_GIVEN_NAME => Err(GivenNameTooLong { kind: "given id", length }),
            _ => Ok(Self(bytes.into())),
        }
    }
}

impl TryFrom<serde_bytes::ByteBuf> for GivenId {
    type Error = GivenNameTooLong;

    fn try_from(bytes: serde_bytes::ByteBuf) -> Result<Self, GivenNameTooLong> {
        bytes.into_vec().try_into()
    }
}

impl From<GivenId> for serde_bytes::ByteBuf {
    fn from(id: GivenId) -> Self {
        Self::from(id.0.into_vec())
    }
}

impl TryFrom<String> for GivenLabel {
    type Error = GivenNameTooLong;

    fn try_from(text: String) -> Result<Self, GivenNameTooLong> {
        match text.len() {
            length if length > MAX_GIVEN_NAME => {
                Err(GivenNameTooLong { kind: "given label", length })
            }
            _ => Ok(Self(text.into())),
        }
    }
}

impl From<GivenLabel> for String {
    fn from(label: GivenLabel) -> Self {
        label.0.into()
    }
}

impl fmt::Display for GivenId {
    /// Writes the id in hexadecimal.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Hex(&self.0).fmt(f)
    }
}

impl fmt::Debug for GivenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GivenId({self})")
    }
}

impl fmt::Display for GivenLabel {
    /// Writes the label quoted and escaped, because it may be any text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_debug())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_length_limited_and_escaped() {
        assert_eq!(GivenId::try_from(vec![1, 0xab]).unwrap().to_string(), "01ab");
        assert!(GivenId::try_from(vec![0; 255]).is_ok());
        assert_eq!(
            GivenId::try_from(vec![0; 256]).unwrap_err().to_string(),
            "a given id has at most 255 bytes, and this one has 256"
        );
        assert!(GivenLabel::try_from("é".repeat(128)).is_err());
        assert_eq!(GivenLabel::try_from("a\nb".to_owned()).unwrap().to_string(), "\"a\\nb\"");
    }
}
