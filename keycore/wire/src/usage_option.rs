//! Options that extend a usage of a key. They are not attributes, because released programs reject
//! attributes that they don't know.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};

use crate::algorithm::KeyAlgorithm;
use crate::attribute::{Attribute, Attributes};
use crate::list::at_most;

/// An extension of a key's usage. It is chosen when the key is created, and can only be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UsageOption {
    /// An RSA key can also sign with SHA-1, for which collisions can be computed.
    Sha1Sign,
    /// The shared secrets of an EC or ML-KEM key can be read, and not only stored as keys.
    ///
    /// An unwrapped ML-KEM key gets the option only from an RSA key that has it too, and such an
    /// RSA key never wraps. Otherwise an owner could add the option to a copy of an extractable
    /// key.
    ReadableSecrets,
}

impl UsageOption {
    /// All options.
    pub const ALL: &[Self] = &[Self::Sha1Sign, Self::ReadableSecrets];

    /// The name that the command line uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha1Sign => "sha1-sign",
            Self::ReadableSecrets => "readable-secrets",
        }
    }

    /// Whether a new key with this algorithm and these attributes can have the option.
    pub fn supports_key(self, algorithm: KeyAlgorithm, attributes: Attributes) -> bool {
        match self {
            Self::Sha1Sign => algorithm.is_rsa(),
            Self::ReadableSecrets if algorithm.is_rsa() => {
                attributes.has(Attribute::Unwrap) && !attributes.has(Attribute::Wrap)
            }
            Self::ReadableSecrets => algorithm.is_ec() || algorithm.is_ml_kem(),
        }
    }
}

impl fmt::Display for UsageOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for UsageOption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().copied().find(|option| option.name() == text);
        found.ok_or_else(|| format!("no such option; one of {}", join(Self::ALL)))
    }
}

/// Returns the names of the options, separated by commas.
pub(crate) fn join(options: &[UsageOption]) -> String {
    options.iter().map(|option| option.name()).collect::<Vec<_>>().join(",")
}

pub(crate) fn deserialize_options<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<UsageOption>, D::Error> {
    at_most::<8, _, _>(deserializer)
}
