use std::net::{IpAddr, SocketAddr};

use keycore_files::whole_number;
use schemars::JsonSchema;
use serde::Deserialize;

use super::fault::Fault;
use super::network::{self, Network};
use super::rate::Rate;
use super::{Config, TicketKeySource, units};

/// `[limits]`: how many and how large things may be.
#[cfg_attr(doc, doc = "\nGains fields over time: construct it with `..Default::default()`.")]
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Limits {
    /// Client connections of the process.
    #[serde(deserialize_with = "whole_number::<1, 10_000_000, _, _>")]
    pub connections: usize,
    /// Connections of one client: an IPv4 address or an IPv6 /64; 0 means no limit.
    pub connections_per_ip: usize,
    /// New connections of one client, like "50/s"; no limit if absent.
    pub new_connections_per_ip: Option<Rate>,
    /// Requests of one client, like "100/s"; no limit if absent.
    pub requests_per_ip: Option<Rate>,
    /// Addresses and networks without limits for each client: load balancers, monitoring.
    #[serde(deserialize_with = "network::list")]
    pub exempt: Vec<Network>,
    /// The UDP address at which other proxies tell this one what its clients do there.
    #[schemars(with = "Option<String>")]
    pub share_listen: Option<SocketAddr>,
    /// The `share-listen` of the proxies that this one tells; its own may be among them.
    #[schemars(with = "Vec<String>")]
    pub share_with: Vec<SocketAddr>,
    /// Handshakes of the process that are computed or signed now; those that wait for their clients
    /// don't count.
    // Each suspended handshake has a stack, which is two mappings of the 65,530 that Linux allows
    // by default.
    #[serde(deserialize_with = "whole_number::<1, 30_000, _, _>")]
    pub handshakes: usize,
    /// Handshakes of QUIC in progress from which on new clients must first prove their addresses.
    #[serde(deserialize_with = "whole_number::<0, 30_000, _, _>")]
    pub quic_retry_above: usize,
    /// Full handshakes of the process from their key exchange to their signature; resumed ones
    /// don't count.
    #[serde(deserialize_with = "whole_number::<1, 30_000, _, _>")]
    pub signatures: usize,
    /// The same of one site.
    #[serde(deserialize_with = "whole_number::<1, 30_000, _, _>")]
    pub signatures_per_site: usize,
    /// Full handshakes of one site that wait for one of those to end.
    #[serde(deserialize_with = "whole_number::<0, 1_000_000, _, _>")]
    pub signature_queue: usize,
    /// A request's head, in bytes.
    // The least is that of hyper's buffer.
    #[serde(
        serialize_with = "units::size::serialize",
        deserialize_with = "units::size::between::<8_192, 1_048_576, _>"
    )]
    #[schemars(with = "units::Size")]
    pub header_bytes: usize,
    /// A request's body, in bytes, on sites that say nothing else; no limit if absent.
    #[serde(with = "units::optional_size")]
    #[schemars(with = "Option<units::Size>")]
    pub body_bytes: Option<usize>,
    /// Header fields of a request.
    #[serde(deserialize_with = "whole_number::<10, 10_000, _, _>")]
    pub headers: usize,
    /// Concurrent streams of a connection of HTTP/2 or HTTP/3.
    #[serde(deserialize_with = "whole_number::<1, 100_000, _, _>")]
    pub http2_streams: u32,
    /// Streams that a client of HTTP/2 or HTTP/3 may reset in a second, on one connection and
    /// before they were answered; twice as many at once.
    #[serde(deserialize_with = "whole_number::<1, 1_000_000, _, _>")]
    pub http2_resets: u32,
    /// Connections that each worker keeps to each upstream without a request.
    pub upstream_idle_connections: usize,
    /// Connections that each worker has to each upstream, idle or not.
    #[serde(deserialize_with = "whole_number::<1, 10_000_000, _, _>")]
    pub upstream_connections: usize,
}

impl Limits {
    /// Whether this client is exempt from the limits for each client.
    pub(crate) fn is_exempt(&self, client: IpAddr) -> bool {
        self.exempt.iter().any(|network| network.contains(client))
    }
}

/// The most proxies that share limits. Each sends to all others.
const MOST_SHARING: usize = 64;

/// Checks the rules for sharing limits.
pub(super) fn validate(config: &Config) -> Result<(), Fault> {
    let Limits { share_listen, share_with, .. } = &config.limits;
    let (key, message) = match share_listen {
        None if share_with.is_empty() => return Ok(()),
        None => ("share-with", "limits.share-with needs limits.share-listen"),
        Some(_) if share_with.is_empty() || share_with.len() > MOST_SHARING => {
            ("share-listen", "limits.share-listen needs 1 to 64 addresses in limits.share-with")
        }
        Some(own) if share_with.iter().any(|other| other.is_ipv4() != own.is_ipv4()) => {
            ("share-with", "limits.share-with and share-listen must be all IPv4, or all IPv6")
        }
        Some(_) if config.tls.ticket_keys != TicketKeySource::Engines => (
            "share-listen",
            "limits.share-listen needs tls.ticket-keys = \"engines\": that key protects the \
             messages",
        ),
        Some(_) => return Ok(()),
    };
    Err(Fault::of_key("limits", key, message))
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 20_000,
            connections_per_ip: 0,
            new_connections_per_ip: None,
            requests_per_ip: None,
            exempt: Vec::new(),
            share_listen: None,
            share_with: Vec::new(),
            handshakes: 4_000,
            quic_retry_above: 256,
            signatures: 256,
            signatures_per_site: 128,
            signature_queue: 1_000,
            header_bytes: 64 * 1024,
            body_bytes: None,
            headers: 100,
            http2_streams: 128,
            http2_resets: 100,
            upstream_idle_connections: 512,
            upstream_connections: 10_000,
        }
    }
}
