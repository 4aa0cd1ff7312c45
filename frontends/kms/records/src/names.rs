//! Validated names and identifiers.

use core::fmt;
use core::ops::RangeInclusive;
use core::str::FromStr;

use keycore_wire::{KeyId, KeyLabel};
use serde::{Deserialize, Serialize};

/// A parse error. The message describes the expected format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub(crate) String);

/// Implements `Serialize` and `Deserialize` through `Display` and `FromStr`.
macro_rules! serde_as_string {
    ($name:ident) => {
        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
                String::deserialize(source)?.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}
pub(crate) use serde_as_string;

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $rule:literal, |$text:ident| $is_valid:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub struct $name(Box<str>);

        impl $name {
            /// Returns the name as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = Invalid;

            fn from_str($text: &str) -> Result<Self, Invalid> {
                if $is_valid { Ok(Self($text.into())) } else { Err(Invalid($rule.to_owned())) }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        serde_as_string!($name);
    };
}

name! {
    /// The name of a principal: the end of `arn:aws:iam::ACCOUNT:user/NAME`.
    PrincipalName,
    "a principal name must have 1 to 64 letters, digits or characters from +=.@_-",
    |text| has_valid_chars(text, 1..=64, "+=.@_-")
}
name! {
    /// `alias/` followed by a name. Unlike in AWS, it may contain dots, as Transit key names do.
    AliasName,
    "an alias must be alias/ followed by 1 to 250 letters, digits or characters from /_-. and \
     must not begin with alias/aws/",
    |text| text
        .strip_prefix("alias/")
        .is_some_and(|name| has_valid_chars(name, 1..=250, "/_-.") && !name.starts_with("aws/"))
}
name! {
    /// The public identifier of an access key, in the format that XKS requires.
    AccessKeyId,
    "an access key id must have 20 to 30 capital letters or digits from 2 to 7",
    |text| (20..=30).contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'2'..=b'7'))
}
name! {
    /// The part of an external key store's paths before `/kms/xks/v1`; may be empty.
    #[derive(Default)]
    XksPrefix,
    "a prefix must look like /eu/payments: at most 117 letters, digits or characters from /_- \
     with a slash before each segment",
    |text| text.is_empty()
        || has_valid_chars(text, 2..=117, "/_-")
            && text.starts_with('/')
            && !text.ends_with('/')
            && !text.contains("//")
}
name! {
    /// The account in ARNs.
    Account,
    "an account must have 12 digits",
    |text| text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_digit())
}
name! {
    /// The region in ARNs.
    Region,
    "a region must have 1 to 32 letters, digits or hyphens, such as us-east-1",
    |text| has_valid_chars(text, 1..=32, "-")
}

impl Default for Account {
    fn default() -> Self {
        Self("000000000000".into())
    }
}

impl Default for Region {
    fn default() -> Self {
        Self("us-east-1".into())
    }
}

impl PrincipalName {
    /// Returns the ARN used in key policies and audit records.
    pub fn arn(&self, account: &Account) -> String {
        format!("arn:aws:iam::{account}:user/{self}")
    }
}

impl AccessKeyId {
    /// Returns the label of the access key's secret in the engines.
    pub fn label(&self) -> KeyLabel {
        label(&format!("sigv4/{self}"))
    }
}

/// The id of a request or a KMS key. A key keeps its id when it is rotated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Uuid(pub [u8; 16]);

impl Uuid {
    /// Creates a version 4 UUID (RFC 9562) from random bytes.
    pub fn from_random(mut bytes: [u8; 16]) -> Self {
        bytes[6] = bytes[6] & 0x0f | 0x40;
        bytes[8] = bytes[8] & 0x3f | 0x80;
        Self(bytes)
    }

    /// Returns the label of the key's newest version in the engines.
    pub fn label(self) -> KeyLabel {
        label(&format!("kms/{self}"))
    }

    /// Returns the label of the Transit HMAC secret that belongs to a version of the key.
    pub fn hmac_label(self, version: u32) -> KeyLabel {
        self.sublabel(&format!("hmac-{version}"))
    }

    /// Returns the label of the engine key that holds the state of a key without material.
    pub fn placeholder_label(self) -> KeyLabel {
        self.sublabel("placeholder")
    }

    /// Returns the label of an auxiliary key. `purpose` has at most 15 characters.
    pub(crate) fn sublabel(self, purpose: &str) -> KeyLabel {
        label(&format!("kms/{self}/{purpose}"))
    }
}

impl FromStr for Uuid {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let is_grouped = text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
        match text.replace('-', "").parse() {
            Ok(KeyId(bytes)) if is_grouped => Ok(Self(bytes)),
            _ => Err(Invalid(
                "a key id must look like 0b7c52e1-6f0a-4c3d-9e55-2a41d8c07f19".to_owned(),
            )),
        }
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = u128::from_be_bytes(self.0);
        let [b, c, d] = [80, 64, 48].map(|shift| (all >> shift) as u16);
        write!(f, "{:08x}-{b:04x}-{c:04x}-{d:04x}-{:012x}", all >> 96, all & 0xffff_ffff_ffff)
    }
}

serde_as_string!(Uuid);

fn has_valid_chars(text: &str, length: RangeInclusive<usize>, punctuation: &str) -> bool {
    length.contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn label(text: &str) -> KeyLabel {
    text.parse().expect("labels made of ids are printable, and have at most 56 characters")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuid_round_trips() {
        let text = "0b7c52e1-0f0a-4c3d-9e55-0041d8c07f19";
        let uuid: Uuid = text.parse().unwrap();
        assert_eq!(uuid.to_string(), text);
        assert_eq!(uuid.hmac_label(u32::MAX).as_str().len(), 56);
        for wrong in ["", &text.replace('-', ""), &text.replace('b', "g"), &format!("{text}-")] {
            assert!(wrong.parse::<Uuid>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn prefix_consists_of_whole_path_segments() {
        for (text, is_valid) in
            [("", true), ("/a/b-c", true), ("/", false), ("a", false), ("/a/", false)]
        {
            assert_eq!(text.parse::<XksPrefix>().is_ok(), is_valid, "{text}");
        }
    }
}
