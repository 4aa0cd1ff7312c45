//! Restrictions of a key beyond its attributes: its mechanisms, and the types of keys that it
//! wraps and unwraps.

use core::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use crate::algorithm::KeyAlgorithm;
use crate::list::at_most;

/// Maximum number of entries in [`KeyRestrictions::mechanisms`].
pub const MAX_ALLOWED_MECHANISMS: usize = 64;

/// Restrictions that the engines enforce. They are set when the key is created. Later, only an
/// [`UnwrapFamily`](crate::UnwrapFamily) can narrow them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRestrictions {
    /// The allowed mechanisms, by their names in the audit log. A name also allows those that
    /// extend it after a hyphen: `rsa-pss` allows `rsa-pss-sha256`. An empty list allows all.
    #[serde(deserialize_with = "at_most::<MAX_ALLOWED_MECHANISMS, _, _>")]
    pub mechanisms: Vec<String>,
    /// The types of keys that it may wrap. An empty list allows all.
    #[serde(deserialize_with = "deserialize_types")]
    pub wraps: Vec<KeyType>,
    /// The types of keys that it may unwrap. An empty list allows all.
    #[serde(deserialize_with = "deserialize_types")]
    pub unwraps: Vec<KeyType>,
}

impl KeyRestrictions {
    /// Whether nothing is restricted.
    pub fn is_empty(&self) -> bool {
        self.mechanisms.is_empty() && self.wraps.is_empty() && self.unwraps.is_empty()
    }

    /// Whether the mechanism with this name is allowed.
    pub fn allows(&self, name: &str) -> bool {
        let covers = |allowed: &String| {
            name.strip_prefix(allowed).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        };
        self.mechanisms.is_empty() || self.mechanisms.iter().any(covers)
    }
}

impl fmt::Display for KeyRestrictions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { mechanisms, wraps, unwraps } = self;
        write!(f, "mechanisms {mechanisms:?}, wraps {wraps:?}, unwraps {unwraps:?}")
    }
}

/// The type of a key, regardless of its size or curve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each is named after its algorithm")]
pub enum KeyType {
    Rsa,
    Ec,
    Ed25519,
    MlDsa,
    Aes,
    GenericSecret,
    MlKem,
}

impl From<KeyAlgorithm> for KeyType {
    fn from(algorithm: KeyAlgorithm) -> Self {
        use KeyAlgorithm as Algorithm;
        match algorithm {
            Algorithm::Rsa2048 | Algorithm::Rsa3072 | Algorithm::Rsa4096 => Self::Rsa,
            Algorithm::P256 | Algorithm::P384 | Algorithm::P521 | Algorithm::Secp256k1 => Self::Ec,
            Algorithm::Ed25519 => Self::Ed25519,
            Algorithm::MlDsa44 | Algorithm::MlDsa65 | Algorithm::MlDsa87 => Self::MlDsa,
            Algorithm::Aes128 | Algorithm::Aes192 | Algorithm::Aes256 => Self::Aes,
            Algorithm::GenericSecret(_) => Self::GenericSecret,
            Algorithm::MlKem512 | Algorithm::MlKem768 | Algorithm::MlKem1024 => Self::MlKem,
        }
    }
}

fn deserialize_types<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<KeyType>, D::Error> {
    at_most::<16, _, _>(deserializer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_allows_itself_and_its_variants() {
        let mechanisms = vec!["aes-kw".into(), "rsa-pss-sha256".into()];
        let restrictions = KeyRestrictions { mechanisms, ..KeyRestrictions::default() };
        for name in ["aes-kw", "rsa-pss-sha256", "rsa-pss-sha256-salt-20"] {
            assert!(restrictions.allows(name), "{name}");
        }
        for name in ["aes-kwp", "rsa-pss", "rsa-pss-sha384", "rsa-pkcs1-sha256"] {
            assert!(!restrictions.allows(name), "{name}");
        }
    }
}
