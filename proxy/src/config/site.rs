use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::certificate::CertificateSource;
use super::coding::Coding;
use super::destination::Destination;
use super::fields::{AddedField, Hsts, RemovedField};
use super::files;
use super::host::{self, HostPattern};
use super::rate::Rate;
use super::tls::{ClientAuth, MinTls};
use super::units;
use super::upgrade::UpgradeProtocol;

/// `[[site]]`: what is served under some host names.
#[cfg_attr(doc, doc = "\nGains fields over time: construct it with `..SiteSettings::new(…)`.")]
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct SiteSettings {
    /// Names: exact ones, or `*.` and a domain.
    #[serde(deserialize_with = "host::one_or_more")]
    #[schemars(with = "host::OneOrMore")]
    pub host: Vec<HostPattern>,
    /// PEM file of the certificate chain, the site's own certificate first; several for keys of
    /// several kinds; or "acme".
    pub cert: CertificateSource,
    /// DER files of OCSP responses for these certificates, to be stapled.
    #[serde(default, deserialize_with = "files::one_or_more")]
    #[schemars(with = "host::OneOrMore")]
    pub ocsp: Vec<PathBuf>,
    /// Where requests go: a server, or the name of an `[[upstream]]`.
    pub to: Destination,
    /// The lowest version of TLS; the preset's if absent.
    pub min_tls: Option<MinTls>,
    /// Whether clients need a certificate.
    pub client_auth: Option<ClientAuth>,
    /// PEM file of the authorities whose certificates are accepted.
    pub client_ca: Option<PathBuf>,
    /// PEM files of the authorities' revocation lists.
    #[serde(default, deserialize_with = "files::one_or_more")]
    #[schemars(with = "host::OneOrMore")]
    pub client_crl: Vec<PathBuf>,
    /// Common names or DNS names, of which a client's certificate needs one; any if absent.
    #[serde(default, deserialize_with = "client_names")]
    #[schemars(length(min = 1))]
    pub client_names: Vec<String>,
    /// Requests of all clients together, like "500/s"; no limit if absent.
    pub max_requests: Option<Rate>,
    /// A request's body, in bytes; `limits.body-bytes` if absent.
    #[serde(default, with = "units::optional_size")]
    #[schemars(with = "Option<units::Size>")]
    pub body_bytes: Option<usize>,
    /// How long a request's or response's body may make no progress; `timeouts.stall` if absent.
    #[serde(default, with = "units::optional_duration")]
    #[schemars(with = "Option<units::Duration>")]
    pub stall: Option<Duration>,
    /// The value of `Strict-Transport-Security` on every response, or "off".
    #[serde(default, deserialize_with = "hsts")]
    pub hsts: Option<Hsts>,
    /// Fields of every response, as "Name: value", in place of those of that name from the
    /// upstream.
    #[serde(default)]
    pub add_headers: Vec<AddedField>,
    /// Names of fields that no response has.
    #[serde(default)]
    pub remove_headers: Vec<RemovedField>,
    /// Fields of every request to the upstream, as "Name: value", in place of those of that name
    /// from the client. The value may have variables, like `$remote_addr`.
    #[serde(default)]
    pub add_request_headers: Vec<AddedField>,
    /// Names of fields that no request to the upstream has.
    #[serde(default)]
    pub remove_request_headers: Vec<RemovedField>,
    /// Whether a response that names the upstream's own address, or the site's without HTTPS, names
    /// the site instead.
    #[serde(default = "yes")]
    pub rewrite_location: bool,
    /// Whether the `Destination` of WebDAV has the scheme that the upstream is spoken to by.
    #[serde(default)]
    pub rewrite_destination: bool,
    /// Directory with pages like `502.html` for errors of this proxy.
    pub error_pages: Option<PathBuf>,
    /// Protocols that clients may switch to besides WebSockets, like "tcp" or "SPDY/3.1".
    #[serde(default)]
    pub upgrades: Vec<UpgradeProtocol>,
    /// The codings for responses, the preferred one first; nothing is compressed if empty.
    #[serde(default)]
    pub compress: Vec<Coding>,
    /// The least length of a response that is compressed, in bytes.
    // Shorter responses fit into one packet: compressing costs more than it saves.
    #[serde(default = "units::number::<1024, usize>", with = "units::size")]
    #[schemars(with = "units::Size")]
    pub compress_min_size: usize,
    /// Whether clients that ask for no name get it, as `tls.default-site` says.
    #[serde(skip)]
    pub is_default: bool,
}

/// A site that has only the required keys. It has the defaults of all others, which serde knows.
#[expect(clippy::unwrap_used, reason = "a constant")]
static PLAIN: LazyLock<SiteSettings> =
    LazyLock::new(|| toml::from_str("host = \"a\"\ncert = \"a\"\nto = \"http://a\"").unwrap());

impl SiteSettings {
    /// A site with the three required keys, and the defaults of all others.
    pub fn new(host: Vec<HostPattern>, cert: Vec<PathBuf>, to: Destination) -> Self {
        Self { host, cert: CertificateSource::Files(cert), to, ..PLAIN.clone() }
    }

    /// The name that stands for the site in logs: its first host.
    pub(crate) fn name(&self) -> &str {
        self.host.first().map_or("", HostPattern::as_str)
    }
}

/// Reads the value of `hsts`. With `off`, a site overrides the default for all sites.
pub(super) fn hsts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Hsts>, D::Error> {
    match &*String::deserialize(deserializer)? {
        "off" => Ok(None),
        value => value.parse().map(Some).map_err(serde::de::Error::custom),
    }
}

fn yes() -> bool {
    true
}

/// An empty list reads as "nobody" and would let everybody in, so it is refused.
fn client_names<'de, D: Deserializer<'de>>(source: D) -> Result<Vec<String>, D::Error> {
    let names = Vec::<String>::deserialize(source)?;
    let reason = if names.is_empty() {
        "name at least one client, or leave the key out to accept all names"
    } else if names.iter().any(|name| name.is_empty() || name.contains('*')) {
        "write each name in full: it can't be empty, and there are no wildcards"
    } else {
        return Ok(names);
    };
    Err(serde::de::Error::custom(reason))
}
