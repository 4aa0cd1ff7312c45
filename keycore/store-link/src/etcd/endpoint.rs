//! The address of an etcd member.

use core::fmt;
use core::str::FromStr;

use serde::Deserialize;

use crate::host_and_port::host_and_port;

/// The client URL of an etcd member: `https://host:port`, or `http://host:port` without TLS. The
/// default port is 2379.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Endpoint {
    pub(super) is_tls: bool,
    /// Name or address; IPv6 without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// A string that is not a valid endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid etcd endpoint `{0}`: it should look like https://etcd-1.example.org:2379")]
pub struct InvalidEndpoint(String);

impl FromStr for Endpoint {
    type Err = InvalidEndpoint;

    fn from_str(text: &str) -> Result<Self, InvalidEndpoint> {
        let invalid = || InvalidEndpoint(text.to_owned());
        let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
        let is_tls = match scheme {
            "https" => true,
            "http" => false,
            _ => return Err(invalid()),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = host_and_port(rest, 2379).ok_or_else(invalid)?;
        Ok(Self { is_tls, host: host.to_owned(), port })
    }
}

impl TryFrom<String> for Endpoint {
    type Error = InvalidEndpoint;

    fn try_from(text: String) -> Result<Self, InvalidEndpoint> {
        text.parse()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { is_tls, host, port } = self;
        let scheme = if *is_tls { "https" } else { "http" };
        if host.contains(':') {
            write!(f, "{scheme}://[{host}]:{port}")
        } else {
            write!(f, "{scheme}://{host}:{port}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_use_etcds_url_syntax() {
        for (text, displayed) in [
            ("https://etcd-1.example.org:2379", "https://etcd-1.example.org:2379"),
            ("http://127.0.0.1", "http://127.0.0.1:2379"),
            ("https://[2001:db8::1]:4001/", "https://[2001:db8::1]:4001"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), displayed);
        }
        for text in [
            "",
            "10.0.0.1:2379",
            "unix:///run/etcd",
            "https://",
            "https://a:b",
            "https://a/b",
            "https://[::1",
        ] {
            assert_eq!(text.parse::<Endpoint>(), Err(InvalidEndpoint(text.to_owned())));
        }
    }
}
