//! IP networks in CIDR notation.

mod set;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

pub use set::NetworkSet;

pub(crate) const MAX_NETWORKS: usize = 1_000;

/// A network in CIDR notation (`10.0.0.0/8`, `2001:db8::/32`), or one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct Network {
    address: IpAddr,
    length: u8,
}

/// Error parsing a [`Network`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a network: {reason}")]
pub struct InvalidNetwork {
    text: String,
    reason: &'static str,
}

impl Network {
    /// Returns the network with a prefix of `length` bits that contains `address`.
    pub fn around(address: IpAddr, length: u8) -> Self {
        let address = match address.to_canonical() {
            IpAddr::V4(it) => (it & Ipv4Addr::from(!u32::MAX.unbounded_shr(length.into()))).into(),
            IpAddr::V6(it) => (it & Ipv6Addr::from(!u128::MAX.unbounded_shr(length.into()))).into(),
        };
        Self { address, length }
    }

    pub(super) fn prefix_length(&self) -> u8 {
        self.length
    }

    /// Whether this network contains all of another one.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.length <= other.length && self.contains(other.address)
    }

    /// Returns the addresses that both networks contain, if there are any.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let [one, other] = [self.canonical(), other.canonical()];
        if one.covers(&other) { Some(other) } else { other.covers(&one).then_some(one) }
    }

    /// Converts a network of IPv4-mapped addresses, which [`Self::contains`] would never match, to
    /// IPv4.
    pub fn canonical(&self) -> Self {
        match (self.address.to_canonical(), self.length.checked_sub(96)) {
            (address @ IpAddr::V4(_), Some(length)) => Self { address, length },
            _ => *self,
        }
    }

    /// Whether the network contains `address`. An IPv4-mapped IPv6 address counts as IPv4 (RFC
    /// 4291, section 2.5.5.2).
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.address, address.to_canonical()) {
            (IpAddr::V4(network), IpAddr::V4(address)) => {
                let different = network.to_bits() ^ address.to_bits();
                different.leading_zeros() >= u32::from(self.length)
            }
            (IpAddr::V6(network), IpAddr::V6(address)) => {
                let different = network.to_bits() ^ address.to_bits();
                different.leading_zeros() >= u32::from(self.length)
            }
            _ => false,
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.length)
    }
}

impl FromStr for Network {
    type Err = InvalidNetwork;

    fn from_str(text: &str) -> Result<Self, InvalidNetwork> {
        let invalid = |reason| InvalidNetwork { text: text.to_owned(), reason };
        let (address, length) = text.split_once('/').map_or((text, None), |(a, l)| (a, Some(l)));
        let address: IpAddr = address.parse().map_err(|_| {
            invalid("write an address and the length of its prefix, like \"10.0.0.0/8\"")
        })?;
        let max_length = if address.is_ipv4() { 32 } else { 128 };
        let length = match length {
            None => max_length,
            Some(length) => {
                length.parse().ok().filter(|&length| length <= max_length).ok_or_else(|| {
                    invalid(
                        "the prefix's length is a number up to 32 for IPv4, and up to 128 for IPv6",
                    )
                })?
            }
        };
        let has_host_bits = match address {
            IpAddr::V4(address) => {
                address.to_bits().checked_shl(u32::from(length)).unwrap_or(0) != 0
            }
            IpAddr::V6(address) => {
                address.to_bits().checked_shl(u32::from(length)).unwrap_or(0) != 0
            }
        };
        if has_host_bits {
            return Err(invalid(
                "the address has bits set beyond the prefix: correct the address or the prefix \
                 length",
            ));
        }
        Ok(Self { address, length })
    }
}

impl<'de> Deserialize<'de> for Network {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Deserializes a list of networks. The length is limited because each client address is checked
/// against it linearly.
pub(super) fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Network>, D::Error> {
    let networks = Vec::<Network>::deserialize(deserializer)?;
    match networks.len() {
        0..=MAX_NETWORKS => Ok(networks),
        count => Err(serde::de::Error::custom(format_args!(
            "expected at most {MAX_NETWORKS} networks, got {count}; `allow-file` and `deny-file` \
             take longer lists, also of nginx's directives"
        ))),
    }
}

/// A file of `accept-forwarded-file`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardedFile {
    pub path: PathBuf,
    pub networks: Vec<Network>,
    /// Why it can't be used. Any `networks` are then those of an earlier version.
    pub problem: Option<String>,
}

impl ForwardedFile {
    pub(super) fn read(path: &Path) -> Self {
        let (networks, problem) = match read(path) {
            Ok(networks) => (networks, None),
            Err(error) => (Vec::new(), Some(error.to_string())),
        };
        Self { path: path.to_owned(), networks, problem }
    }
}

/// Reads a file of `accept-forwarded-file`. Errors quote nothing, since a wrong file may be secret.
fn read(path: &Path) -> Result<Vec<Network>, super::ConfigError> {
    let source = super::source::Source::read(path)?;
    let error = |message| source.error(None, format!("accept-forwarded-file: {message}"));
    let entries = source.text.lines().map(|line| line.split('#').next().unwrap_or(line).trim());
    let mut networks = Vec::new();
    for (number, entry) in (1u32..).zip(entries).filter(|(_, entry)| !entry.is_empty()) {
        let invalid = |_| error(format!("line {number} is not a network like 10.0.0.0/8"));
        networks.push(entry.parse().map_err(invalid)?);
    }
    match networks.len() {
        1..=MAX_NETWORKS => Ok(networks),
        count => Err(error(format!("expected 1 to {MAX_NETWORKS} networks, got {count}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contains_only_addresses_within_the_prefix() {
        for (network, inside, outside) in [
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.0"),
            ("192.0.2.7", "192.0.2.7", "192.0.2.6"),
            ("192.0.2.0/24", "::ffff:192.0.2.9", "192.0.3.0"),
            ("0.0.0.0/0", "203.0.113.1", "::1"),
            ("2001:db8::/32", "2001:db8:ffff::1", "2001:db9::"),
            ("::1", "::1", "::2"),
        ] {
            let parsed: Network = network.parse().unwrap();
            assert!(parsed.contains(inside.parse().unwrap()), "{network} {inside}");
            assert!(!parsed.contains(outside.parse().unwrap()), "{network} {outside}");
        }
        for invalid in [
            "",
            "10.0.0.0/33",
            "10.0.0.1/8",
            "::/129",
            "::1/64",
            "example.org",
            "10.0.0.0/",
            "10/8",
        ] {
            assert!(invalid.parse::<Network>().is_err(), "{invalid}");
        }
    }
}
