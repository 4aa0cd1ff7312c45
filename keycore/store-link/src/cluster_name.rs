//! The name of a cluster in a shared store.

use core::fmt;
use core::str::FromStr;

use serde::Deserialize;

/// Names a cluster among those that use the same shared store: 1 to 64 letters, digits, `-`, `_` or
/// `.`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ClusterName(String);

/// A string that is not a valid cluster name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid cluster name `{0}`: use 1 to 64 letters, digits, `-`, `_` or `.`")]
pub struct InvalidClusterName(String);

impl Default for ClusterName {
    fn default() -> Self {
        Self("hsm".to_owned())
    }
}

impl TryFrom<String> for ClusterName {
    type Error = InvalidClusterName;

    fn try_from(name: String) -> Result<Self, InvalidClusterName> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if (1..=64).contains(&name.len()) && name.bytes().all(allowed) {
            Ok(Self(name))
        } else {
            Err(InvalidClusterName(name))
        }
    }
}

impl FromStr for ClusterName {
    type Err = InvalidClusterName;

    fn from_str(name: &str) -> Result<Self, InvalidClusterName> {
        name.to_owned().try_into()
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A slash would put one cluster's keys among another's.
    #[test]
    fn a_name_is_a_single_key_segment() {
        for name in ["web", "web-2.example_org", &"x".repeat(64)] {
            assert_eq!(name.parse::<ClusterName>().unwrap().to_string(), name);
        }
        for name in ["", "web/machine", "web 2", "wéb", &"x".repeat(65)] {
            assert_eq!(name.parse::<ClusterName>(), Err(InvalidClusterName(name.to_owned())));
        }
    }
}
