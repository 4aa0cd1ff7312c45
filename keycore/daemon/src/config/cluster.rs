//! The table `[cluster]`: one cluster on several machines.

use std::time::Duration;

use serde::de::{Deserialize, Deserializer, Error};

use super::value;

/// Settings for sharing this machine's store with other machines through `hsm-store-link`.
#[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct ClusterConfig {
    /// Addresses advertised to clients on other machines, as `"tcp://host:port"`, one per replica.
    /// If empty, the addresses of `listen-tcp` are advertised.
    #[serde(deserialize_with = "addresses")]
    pub advertise: Vec<String>,
    /// How long keys stay usable without updates from other machines, from 30 seconds to 30 days. A
    /// key that is deleted elsewhere stops working here after this time, even during a network
    /// partition.
    #[serde(deserialize_with = "value::duration_between::<30, 2_592_000, _>")]
    pub stale_for: Duration,
    /// The user of `hsm-store-link`, who may connect to `link-<n>.sock` besides root and the
    /// engine's own user.
    #[serde(deserialize_with = "value::some_uid")]
    pub link_uid: Option<u32>,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        let defaults = keycore_engine::Options::new(0, 0);
        Self { advertise: Vec::new(), stale_for: defaults.stale_for, link_uid: None }
    }
}

fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    match texts.iter().find(|text| !is_address(text)) {
        Some(text) => Err(D::Error::custom(format_args!(
            "expected \"tcp://name:port\" or \"tcp://[IPv6 address]:port\", got {text:?}"
        ))),
        None => Ok(texts),
    }
}

/// Whether `text` is a valid address for clients. Clients validate the host name again.
fn is_address(text: &str) -> bool {
    let authority = text.strip_prefix("tcp://").and_then(|authority| authority.rsplit_once(':'));
    let Some((host, port)) = authority else { return false };
    let host_is_valid = match host.strip_prefix('[') {
        Some(rest) => {
            rest.strip_suffix(']').is_some_and(|ip| ip.parse::<std::net::Ipv6Addr>().is_ok())
        }
        None => {
            let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            (1..=253).contains(&host.len()) && host.bytes().all(is_name_byte)
        }
    };
    host_is_valid && port.parse::<u16>().is_ok_and(|port| port != 0)
}
