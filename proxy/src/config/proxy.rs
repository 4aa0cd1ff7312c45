use std::net::SocketAddr;
use std::path::PathBuf;

use http::HeaderName;
use keycore_files::whole_number;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::host::HostPattern;
use super::network::{self, Network};

/// `[proxy]`: sockets and threads.
#[cfg_attr(doc, doc = "\nGains fields over time: construct it with `..Default::default()`.")]
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct ProxySettings {
    /// Addresses to accept TLS connections on. Port 0 takes any free one, for tests.
    #[schemars(with = "Vec<String>")]
    pub listen: Vec<SocketAddr>,
    /// Whether to serve HTTP/3, too: by UDP, on the addresses of `listen`.
    pub http3: bool,
    /// The UDP port that clients are told, if they reach the proxy at another than they do by TCP.
    #[serde(deserialize_with = "optional_port")]
    #[schemars(range(min = 1))]
    pub http3_port: Option<u16>,
    /// Addresses to accept plain HTTP on, only to send clients to HTTPS.
    #[schemars(with = "Vec<String>")]
    pub redirect_listen: Vec<SocketAddr>,
    /// The port that they are sent to.
    #[serde(deserialize_with = "whole_number::<1, 65_535, _, _>")]
    pub redirect_port: u16,
    /// Addresses and networks of load balancers whose connections begin with a PROXY header, and
    /// are believed.
    #[serde(deserialize_with = "network::list")]
    pub accept_proxy_protocol_from: Vec<Network>,
    /// Addresses and networks of load balancers and CDNs that speak HTTP, and are believed whose
    /// requests they pass on.
    #[serde(deserialize_with = "network::list")]
    pub accept_forwarded_from: Vec<Network>,
    /// The field in which they say it.
    pub forwarded_header: ForwardedHeader,
    /// Worker threads; 0 means one for each core.
    #[serde(deserialize_with = "whole_number::<0, 1_024, _, _>")]
    pub workers: usize,
    /// Where to write the process id; not at all if absent.
    pub pid_file: Option<PathBuf>,
    /// Where to serve the status page, `/healthz`, `/readyz` and `/metrics` in plain HTTP; not at
    /// all if absent.
    #[schemars(with = "Option<String>")]
    pub admin_listen: Option<SocketAddr>,
    /// Names that the admin listener shows itself under, besides IP addresses and `localhost`.
    #[schemars(with = "Vec<String>")]
    pub admin_hosts: Vec<HostPattern>,
}

fn optional_port<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u16>, D::Error> {
    whole_number::<1, 65_535, _, _>(deserializer).map(Some)
}

impl ProxySettings {
    /// Returns all addresses that clients connect to, and what is spoken there.
    pub(crate) fn entrances(&self) -> impl Iterator<Item = (SocketAddr, Entrance)> {
        let tls = self.listen.iter().map(|&address| (address, Entrance::Tls));
        tls.chain(self.redirect_listen.iter().map(|&address| (address, Entrance::Redirect)))
    }
}

/// The protocol that clients speak at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entrance {
    /// TLS.
    Tls,
    /// Plain HTTP, whose clients are sent to HTTPS.
    Redirect,
}

/// The name of a field that says whose a request is.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct ForwardedHeader(pub(crate) HeaderName);

impl Default for ForwardedHeader {
    fn default() -> Self {
        Self(HeaderName::from_static("x-forwarded-for"))
    }
}

impl Serialize for ForwardedHeader {
    /// For the default in the JSON Schema.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.0.as_str())
    }
}

impl<'de> Deserialize<'de> for ForwardedHeader {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        HeaderName::from_bytes(text.as_bytes()).map(Self).map_err(|_| {
            serde::de::Error::custom(format_args!(
                "{text:?} is not the name of a header field: \
                 write \"X-Forwarded-For\", \"Forwarded\" or the one that your \
                 load balancer sets, like \"CF-Connecting-IP\""
            ))
        })
    }
}

impl Default for ProxySettings {
    fn default() -> Self {
        Self {
            listen: vec![SocketAddr::from(([127, 0, 0, 1], 8443))],
            http3: false,
            http3_port: None,
            redirect_listen: Vec::new(),
            redirect_port: 443,
            accept_proxy_protocol_from: Vec::new(),
            accept_forwarded_from: Vec::new(),
            forwarded_header: ForwardedHeader::default(),
            workers: 0,
            pid_file: None,
            admin_listen: None,
            admin_hosts: Vec::new(),
        }
    }
}
