//! The address of a key machine.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use hsm_certs::DnsName;
use serde::Deserialize;

use super::site::is_wildcard;

/// The host at which web machines reach the engines, as it is written in a URL.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Address(pub(super) String);

impl Address {
    /// Returns the name, or the IP address without brackets.
    pub(crate) fn host(&self) -> &str {
        self.0.trim_matches(['[', ']'])
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.to_owned().try_into()
    }
}

impl TryFrom<String> for Address {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        const EXPECTED: &str = "expected the machine's DNS name or IP address, without a port";
        let bare = text.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(&text);
        match bare.parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => Err(EXPECTED),
            Ok(IpAddr::V4(ip)) => Ok(Self(ip.to_string())),
            Ok(IpAddr::V6(ip)) => Ok(Self(format!("[{ip}]"))),
            Err(_) => match text.parse::<DnsName>() {
                Ok(name) if !is_wildcard(&name) => Ok(Self(name.as_str().to_owned())),
                _ => Err(EXPECTED),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_name_or_an_ip_address() {
        for (text, expected) in [
            ("Keys.example.org", Some("keys.example.org")),
            ("192.0.2.7", Some("192.0.2.7")),
            ("2001:db8::7", Some("[2001:db8::7]")),
            ("[2001:db8::7]", Some("[2001:db8::7]")),
            ("0.0.0.0", None),
            ("192.0.2.300", None),
            ("keys.example.org:2223", None),
            ("tcp://keys.example.org", None),
            ("*.example.org", None),
            ("", None),
        ] {
            let address = Address::try_from(text.to_owned()).ok();
            assert_eq!(address.as_ref().map(|it| it.0.as_str()), expected, "{text}");
        }
    }
}
