//! Host name patterns.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

/// A host name of a site, in lower case: an exact DNS name, `*.` and a DNS name, or `*` for all
/// names.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPattern(Box<str>);

/// Error parsing a [`HostPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a host name: {reason}")]
pub struct InvalidHost {
    text: String,
    reason: &'static str,
}

/// Clients that connect by IP address send no name (RFC 6066, section 3).
const IP_ADDRESS_HINT: &str = "SNI can't carry an IP address. Give the site any name and set \
     tls.default-site to it: clients that send no name get its certificate";

impl HostPattern {
    /// The pattern as text, with its `*.` if it has one.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is `*`, which matches all names.
    pub fn is_any(&self) -> bool {
        &*self.0 == "*"
    }

    /// Returns the part after `*.`, or `None` for an exact name and for `*`.
    pub fn wildcard_suffix(&self) -> Option<&str> {
        self.0.strip_prefix("*.")
    }
}

impl FromStr for HostPattern {
    type Err = InvalidHost;

    /// Accepts names as in RFC 1123, section 2.1, up to 253 bytes, and lowercases them.
    /// Internationalized names must be in `xn--` form (RFC 5890).
    fn from_str(text: &str) -> Result<Self, InvalidHost> {
        let invalid = |reason| InvalidHost { text: text.to_owned(), reason };
        if text == "*" {
            return Ok(Self(text.into()));
        }
        let name = text.strip_prefix("*.").unwrap_or(text);
        if !text.is_ascii() {
            return Err(invalid("write non-ASCII names in their xn-- form"));
        }
        if name.contains('*') {
            return Err(invalid("a '*' may only be the whole first label, as in *.example.org"));
        }
        if text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            return Err(invalid(IP_ADDRESS_HINT));
        }
        if name.contains(':') {
            return Err(invalid("it must not include a port or a scheme"));
        }
        if text.len() > 253 {
            return Err(invalid("it is longer than 253 bytes"));
        }
        if name.split('.').any(|label| label.is_empty() || label.len() > 63) {
            return Err(invalid("each label between the dots has 1 to 63 characters"));
        }
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        if name.split('.').any(|label| {
            label.starts_with('-') || label.ends_with('-') || !label.bytes().all(allowed)
        }) {
            return Err(invalid("labels may contain only letters, digits and inner hyphens"));
        }
        if name
            .rsplit('.')
            .next()
            .is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()))
        {
            return Err(invalid(IP_ADDRESS_HINT));
        }
        Ok(Self(text.to_ascii_lowercase().into()))
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for HostPattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The JSON Schema of [`one_or_more`].
#[derive(JsonSchema)]
#[schemars(inline, untagged)]
#[expect(dead_code, reason = "a schema, never a value")]
pub(super) enum OneOrMore {
    One(String),
    More(#[schemars(length(min = 1))] Vec<String>),
}

/// Deserializes a string or a non-empty array of strings.
pub(super) fn one_or_more<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<HostPattern>, D::Error> {
    struct Visitor;

    impl<'de> serde::de::Visitor<'de> for Visitor {
        type Value = Vec<HostPattern>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a host name, or an array of host names")
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Self::Value, E> {
            text.parse().map(|host| vec![host]).map_err(E::custom)
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(
            self,
            mut seq: A,
        ) -> Result<Self::Value, A::Error> {
            let mut hosts = Vec::new();
            while let Some(host) = seq.next_element()? {
                hosts.push(host);
            }
            if hosts.is_empty() {
                return Err(serde::de::Error::custom("a site needs at least one host name"));
            }
            Ok(hosts)
        }
    }

    deserializer.deserialize_any(Visitor)
}
