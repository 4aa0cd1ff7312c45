//! The `host-header` key of an upstream.

use http::HeaderValue;
use http::uri::Authority;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

/// The `Host` header sent to the upstream instead of the client's: a name or an IP address, with an
/// optional port.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct HostHeader(pub(crate) HeaderValue);

impl HostHeader {
    /// The value as text.
    pub fn as_str(&self) -> &str {
        // The value was parsed from ASCII text, so this can't fail.
        self.0.to_str().unwrap_or_default()
    }

    fn parse(text: &str) -> Option<Self> {
        let authority: Authority = text.parse().ok()?;
        let is_plain =
            text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte));
        let value = HeaderValue::from_str(text).ok()?;
        let has_port = authority.host().len() < text.len();
        let is_host = !authority.host().is_empty() && (!has_port || authority.port_u16().is_some());
        (is_plain && is_host).then_some(Self(value))
    }
}

impl<'de> Deserialize<'de> for HostHeader {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| {
            serde::de::Error::custom(format_args!(
                "{text:?} is not a valid host: write the name that the servers know, like \
                 \"app.internal\" or \"app.internal:8080\""
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_may_have_a_port_and_nothing_else() {
        for valid in ["app.internal", "app.internal:8080", "10.0.0.1", "[2001:db8::1]:80", "my_app"]
        {
            assert_eq!(HostHeader::parse(valid).unwrap().as_str(), valid);
        }
        for invalid in ["", "http://a", "a/b", "a b", "u@a", "$host", "a:b"] {
            assert_eq!(HostHeader::parse(invalid), None, "{invalid}");
        }
    }
}
