//! The `[limits]` table.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use keycore_files::whole_number;
use schemars::JsonSchema;
use serde::Deserialize;

use super::network::{self, Network};
use super::rate::Rate;
use super::violation::Violation;
use super::{Config, TicketKeySource, units};

/// `[limits]`: connection, rate and size limits.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Limits {
    /// Maximum client connections per process.
    #[serde(deserialize_with = "whole_number::<1, 10_000_000, _, _>")]
    pub connections: usize,
    /// Maximum connections per client (an IPv4 address or an IPv6 /64); 0 means no limit.
    pub connections_per_ip: usize,
    /// Maximum rate of new connections per client, like "50/s". Unlimited by default.
    pub new_connections_per_ip: Option<Rate>,
    /// Maximum request rate per client, like "100/s". Unlimited by default.
    pub requests_per_ip: Option<Rate>,
    /// Addresses and networks exempt from per-client limits, such as load balancers and monitoring.
    #[serde(deserialize_with = "network::list")]
    pub exempt: Vec<Network>,
    /// The UDP address on which this proxy receives client usage from other proxies.
    #[schemars(with = "Option<String>")]
    pub share_listen: Option<SocketAddr>,
    /// The `share-listen` addresses of the proxies to send client usage to. May include this
    /// proxy's own.
    #[schemars(with = "Vec<String>")]
    pub share_with: Vec<SocketAddr>,
    /// Maximum handshakes being computed or signed per process. Handshakes waiting for the client
    /// don't count.
    // Each suspended handshake has a stack, which is two mappings of the 65,530 that Linux allows
    // by default.
    #[serde(deserialize_with = "whole_number::<1, 30_000, _, _>")]
    pub handshakes: usize,
    /// Number of QUIC handshakes in progress at which new clients must first validate their
    /// addresses.
    #[serde(deserialize_with = "whole_number::<0, 30_000, _, _>")]
    pub quic_retry_above: usize,
    /// Maximum full handshakes per process between key exchange and signature. Resumed handshakes
    /// don't count.
    #[serde(deserialize_with = "whole_number::<1, 30_000, _, _>")]
    pub signatures: usize,
    /// The same limit per site.
    #[serde(deserialize_with = "whole_number::<1, 30_000, _, _>")]
    pub signatures_per_site: usize,
    /// Maximum full handshakes per site that wait for a signing slot.
    #[serde(deserialize_with = "whole_number::<0, 1_000_000, _, _>")]
    pub signature_queue: usize,
    /// Maximum size of a request head, in bytes.
    // The lower bound is hyper's minimum buffer size.
    #[serde(
        serialize_with = "units::size::serialize",
        deserialize_with = "units::size::between::<8_192, 1_048_576, _>"
    )]
    #[schemars(with = "units::Size")]
    pub header_bytes: usize,
    /// Maximum request body size in bytes, unless a site overrides it. Unlimited by default.
    #[serde(with = "units::optional_size")]
    #[schemars(with = "Option<units::Size>")]
    pub body_bytes: Option<usize>,
    /// Maximum number of request headers.
    #[serde(deserialize_with = "whole_number::<10, 10_000, _, _>")]
    pub headers: usize,
    /// Maximum concurrent streams per HTTP/2 or HTTP/3 connection.
    #[serde(deserialize_with = "whole_number::<1, 100_000, _, _>")]
    pub http2_streams: u32,
    /// Maximum unanswered streams that an HTTP/2 or HTTP/3 client may reset per second on one
    /// connection. Bursts may be twice as large.
    #[serde(deserialize_with = "whole_number::<1, 1_000_000, _, _>")]
    pub http2_resets: u32,
    /// Maximum idle connections per worker to each upstream.
    pub upstream_idle_connections: usize,
    /// Maximum connections per worker to each upstream, idle or active.
    #[serde(deserialize_with = "whole_number::<1, 10_000_000, _, _>")]
    pub upstream_connections: usize,
    /// Maximum memory for buffered bodies per process. Beyond it, they go to disk.
    #[serde(with = "units::size")]
    #[schemars(with = "units::Size")]
    pub buffer_memory: usize,
    /// Maximum disk space for buffered bodies per process. Beyond it, requests get 503 and
    /// responses are streamed.
    #[serde(with = "units::size")]
    #[schemars(with = "units::Size")]
    pub buffer_disk: usize,
    /// Maximum disk space for one buffered response, and the maximum size of a buffered request if
    /// no `body-bytes` applies.
    #[serde(with = "units::size")]
    #[schemars(with = "units::Size")]
    pub buffer_body_bytes: usize,
    /// Directory for the temporary files of buffered bodies. Defaults to `/var/tmp`.
    pub buffer_dir: Option<PathBuf>,
}

impl Limits {
    /// Whether `client` is exempt from per-client limits.
    pub fn is_exempt(&self, client: IpAddr) -> bool {
        self.exempt.iter().any(|network| network.contains(client))
    }
}

/// Maximum number of proxies that share limits. Each sends to all the others.
const MAX_PEERS: usize = 64;

/// Checks the rules for sharing limits.
pub(super) fn validate(config: &Config) -> Result<(), Violation> {
    let Limits { share_listen, share_with, .. } = &config.limits;
    let (key, message) = match share_listen {
        None if share_with.is_empty() => return Ok(()),
        None => ("share-with", "limits.share-with needs limits.share-listen"),
        Some(_) if share_with.is_empty() || share_with.len() > MAX_PEERS => {
            ("share-listen", "limits.share-listen needs 1 to 64 addresses in limits.share-with")
        }
        Some(own) if share_with.iter().any(|other| other.is_ipv4() != own.is_ipv4()) => {
            ("share-with", "limits.share-with and share-listen must be all IPv4, or all IPv6")
        }
        Some(_) if config.tls.ticket_keys == TicketKeySource::Process => (
            "share-listen",
            "limits.share-listen needs tls.ticket-keys = \"engines\" or \"off\": the engines' key \
             protects the messages",
        ),
        Some(_) => return Ok(()),
    };
    Err(Violation::at_key("limits", key, message))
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
            signature_queue: 10_000,
            header_bytes: 64 * 1024,
            body_bytes: None,
            headers: 100,
            http2_streams: 128,
            http2_resets: 100,
            upstream_idle_connections: 512,
            upstream_connections: 10_000,
            buffer_memory: 64 << 20,
            buffer_disk: 2 << 30,
            buffer_body_bytes: 1 << 30,
            buffer_dir: None,
        }
    }
}
