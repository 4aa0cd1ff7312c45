//! The `[[site]]` tables.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::access::{self, AccessRules, AuthService, CopiedHeader, Realm};
use super::acme::SiteAcmeSettings;
use super::certificate::CertificateSource;
use super::coding::Coding;
use super::destination::Destination;
use super::files;
use super::headers::{AddedField, Hsts, RemovedField};
use super::host::{self, HostPattern};
use super::network::Network;
use super::plain::Plain;
use super::rate::Rate;
use super::static_files::{self, Fallback};
use super::stream::StreamOptions;
use super::template::Template;
use super::tls::{ClientAuth, MinTls};
use super::units;
use super::upgrade::UpgradeProtocol;

/// `[[site]]`: a virtual host with one or more host names.
#[cfg_attr(doc, doc = "\nGains fields over time: construct it with `..SiteSettings::new(…)`.")]
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct SiteSettings {
    /// Host names, exact or with a `*.` wildcard.
    #[serde(deserialize_with = "host::one_or_more")]
    #[schemars(with = "host::OneOrMore")]
    pub host: Vec<HostPattern>,
    /// PEM file of the certificate chain, leaf first; an array of files for several key types; or
    /// "acme". A site without it serves only plain HTTP.
    #[serde(default)]
    pub cert: CertificateSource,
    /// The addresses of `[proxy]` that serve this site. Defaults to all of them.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub listen: Vec<SocketAddr>,
    /// Whether requests without TLS are redirected to HTTPS, which is the default, or served.
    #[serde(default)]
    pub plain: Plain,
    /// Overrides of the challenge type, profile and DNS settings of `[acme]`.
    #[serde(default)]
    pub acme: SiteAcmeSettings,
    /// DER files of OCSP responses for these certificates, to be stapled.
    #[serde(default, deserialize_with = "files::one_or_more")]
    #[schemars(with = "host::OneOrMore")]
    pub ocsp: Vec<PathBuf>,
    /// Where requests go: a server, the name of an `[[upstream]]`, a redirect, a fixed response, or
    /// a directory of files.
    pub to: Destination,
    /// The body of a `respond:` destination. It may contain variables.
    pub body: Option<Template>,
    /// The files that a `files:` destination serves for a directory, in order of preference.
    #[serde(default = "static_files::default_index", deserialize_with = "static_files::index")]
    pub index: Vec<String>,
    /// The answer if a file does not exist: a page below the root, like "/index.html", a server, or
    /// the name of an `[[upstream]]`.
    pub fallback: Option<Fallback>,
    /// Whether to serve `FILE.br`, `FILE.zst` or `FILE.gz` to clients that accept them.
    #[serde(default = "default_true")]
    pub precompressed: bool,
    /// Whether to serve names that start with a dot. `.well-known` is always served.
    #[serde(default)]
    pub dotfiles: bool,
    /// Whether to receive a request's whole body before the upstream is contacted.
    #[serde(default)]
    pub buffer_requests: bool,
    /// Whether to read responses ahead of slow clients, to free the upstream.
    #[serde(default)]
    pub buffer_responses: bool,
    /// The minimum TLS version. Defaults to the preset's.
    pub min_tls: Option<MinTls>,
    /// Whether clients need a certificate.
    pub client_auth: Option<ClientAuth>,
    /// PEM file of the CAs trusted for client certificates.
    pub client_ca: Option<PathBuf>,
    /// PEM files of the CAs' revocation lists.
    #[serde(default, deserialize_with = "files::one_or_more")]
    #[schemars(with = "host::OneOrMore")]
    pub client_crl: Vec<PathBuf>,
    /// Common names or DNS names, one of which a client certificate must have. By default, any name
    /// is accepted.
    #[serde(default, deserialize_with = "client_names")]
    #[schemars(length(min = 1))]
    pub client_names: Vec<String>,
    /// Networks whose clients are admitted. If it is set, all other clients get 403.
    #[serde(default, deserialize_with = "access::networks")]
    pub allow: Option<Vec<Network>>,
    /// Networks whose clients get 403. The most specific network of `allow` and `deny` decides.
    #[serde(default, deserialize_with = "access::networks")]
    pub deny: Option<Vec<Network>>,
    /// An htpasswd file with the users who are admitted, or "off".
    #[serde(default, deserialize_with = "access::unless_off")]
    pub basic_auth: Option<PathBuf>,
    /// The name that the password prompt shows. Defaults to "Restricted".
    pub basic_auth_realm: Option<Realm>,
    /// The URL of a service that is asked about each request, or "off".
    #[serde(default, deserialize_with = "access::unless_off")]
    pub forward_auth: Option<AuthService>,
    /// Headers that are copied from the service's response to the request. Clients can't set them.
    #[serde(default)]
    pub forward_auth_headers: Vec<CopiedHeader>,
    /// Where clients are sent if the service answers 401, or "off". It may contain variables.
    #[serde(default, deserialize_with = "access::unless_off")]
    pub forward_auth_redirect: Option<Template>,
    /// Maximum request rate of all clients combined, like "500/s". Unlimited by default.
    pub max_requests: Option<Rate>,
    /// Maximum request body size in bytes. Defaults to `limits.body-bytes`.
    #[serde(default, with = "units::optional_size")]
    #[schemars(with = "Option<units::Size>")]
    pub body_bytes: Option<usize>,
    /// How long a request or response body may make no progress. Defaults to `timeouts.stall`.
    #[serde(default, with = "units::optional_duration")]
    #[schemars(with = "Option<units::Duration>")]
    pub stall: Option<Duration>,
    /// Time from the end of a request to the upstream's response head. Defaults to
    /// `timeouts.upstream-response`, or to `stall` if that is longer.
    #[serde(default, deserialize_with = "timeout")]
    #[schemars(with = "Option<units::Duration>")]
    pub upstream_response: Option<Duration>,
    /// Idle timeout of WebSockets and other upgraded connections. Defaults to `timeouts.idle`, or
    /// to `stall` if that is longer.
    #[serde(default, deserialize_with = "timeout")]
    #[schemars(with = "Option<units::Duration>")]
    pub tunnel_idle: Option<Duration>,
    /// The value of `Strict-Transport-Security` on every response, or "off".
    #[serde(default, deserialize_with = "hsts")]
    pub hsts: Option<Hsts>,
    /// Headers added to every response, as "Name: value". They replace upstream headers of the same
    /// name, except for `Set-Cookie`, `Vary` and `Link`. Values may contain variables.
    #[serde(default)]
    pub add_headers: Vec<AddedField>,
    /// Headers removed from every response.
    #[serde(default)]
    pub remove_headers: Vec<RemovedField>,
    /// Headers added to every upstream request, as "Name: value". They replace client headers of
    /// the same name. Values may contain variables, like `$remote_addr`.
    #[serde(default)]
    pub add_request_headers: Vec<AddedField>,
    /// Headers removed from every upstream request.
    #[serde(default)]
    pub remove_request_headers: Vec<RemovedField>,
    /// Whether to rewrite references to the upstream's address, or to the site without HTTPS, in
    /// response headers so that they point to the site.
    #[serde(default = "default_true")]
    pub rewrite_location: bool,
    /// Whether to rewrite WebDAV's `Destination` header to the upstream's scheme.
    #[serde(default)]
    pub rewrite_destination: bool,
    /// Directory with pages like `502.html` for errors of this proxy.
    pub error_pages: Option<PathBuf>,
    /// Protocols that clients may switch to besides WebSockets, like "tcp" or "SPDY/3.1".
    #[serde(default)]
    pub upgrades: Vec<UpgradeProtocol>,
    /// Content codings for responses, in order of preference. If empty, compression is disabled.
    #[serde(default)]
    pub compress: Vec<Coding>,
    /// Minimum size of a response to compress, in bytes.
    // Shorter responses fit into one packet: compressing costs more than it saves.
    #[serde(default = "units::number::<1024, usize>", with = "units::size")]
    #[schemars(with = "units::Size")]
    pub compress_min_size: usize,
    /// Whether this site is the `tls.default-site`.
    #[serde(skip)]
    pub is_default: bool,
    /// The further settings of a `[[stream]]`. `None` for a `[[site]]`.
    #[serde(skip)]
    pub stream: Option<Box<StreamOptions>>,
}

/// The settings that keep requests from their destination. Paths are checked more strictly if the
/// parts of a site differ in them.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Restrictions {
    /// Whether every request gets a fixed error response.
    pub(crate) refuses: bool,
    pub(crate) access: AccessRules,
}

/// A site parsed from only the required keys, so that serde fills in the defaults.
#[expect(clippy::unwrap_used, reason = "a constant")]
static DEFAULTS: LazyLock<SiteSettings> =
    LazyLock::new(|| toml::from_str("host = \"a\"\ncert = \"a\"\nto = \"http://a\"").unwrap());

impl SiteSettings {
    /// Creates a site from the three required keys, with defaults for the rest.
    pub fn new(host: Vec<HostPattern>, cert: Vec<PathBuf>, to: Destination) -> Self {
        Self { host, cert: CertificateSource::Files(cert), to, ..DEFAULTS.clone() }
    }

    /// Returns the name used in logs: the first host, with a port if this is a stream.
    pub(crate) fn name(&self) -> &str {
        self.stream.as_ref().map_or_else(|| self.first_host(), |stream| &stream.name)
    }

    pub(crate) fn first_host(&self) -> &str {
        self.host.first().map_or("", HostPattern::as_str)
    }

    /// Whether `listen` includes this address, or is not set.
    pub(crate) fn listens_on(&self, address: SocketAddr) -> bool {
        self.listen.is_empty() || self.listen.contains(&address)
    }

    pub(crate) fn restrictions(&self) -> Restrictions {
        Restrictions {
            refuses: self.refuses_all_requests(),
            access: AccessRules::from_settings(self),
        }
    }

    /// Returns the settings that routes inherit. Each route copies them, so they omit all hosts but
    /// the first, and the names of clients.
    pub(crate) fn for_routes(&self) -> Self {
        let host = self.host.iter().take(1).cloned().collect();
        Self { host, client_names: Vec::new(), ..self.clone() }
    }

    /// Whether every request gets a fixed error response.
    pub(super) fn refuses_all_requests(&self) -> bool {
        matches!(self.to, Destination::Respond(status) if status.as_u16() >= 400)
    }

    /// Returns the reason why keys that a route can also set contradict each other, if they do.
    pub(super) fn violation(&self) -> Option<&'static str> {
        if self.fallback.is_some() && !matches!(self.to, Destination::Files(_)) {
            return Some("fallback needs a directory of files, like to = \"files:/srv/www\"");
        }
        match self.to {
            _ if self.body.is_none() => None,
            Destination::Respond(status) if matches!(status.as_u16(), 204 | 205 | 304) => {
                Some("a response with this status can't have a body")
            }
            Destination::Respond(_) => None,
            _ => Some("body needs a fixed response, like to = \"respond:200\""),
        }
    }
}

/// Deserializes a timeout that overrides one of `[timeouts]`.
pub(super) fn timeout<'de, D: Deserializer<'de>>(source: D) -> Result<Option<Duration>, D::Error> {
    units::nonzero_duration::deserialize(source).map(Some)
}

/// Deserializes `hsts`. The value `off` lets a site override `[site-defaults]`.
pub(super) fn hsts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Hsts>, D::Error> {
    match &*String::deserialize(deserializer)? {
        "off" => Ok(None),
        value => value.parse().map(Some).map_err(serde::de::Error::custom),
    }
}

fn default_true() -> bool {
    true
}

/// Rejects an empty list, which looks like "nobody" but would admit everybody.
pub(super) fn client_names<'de, D: Deserializer<'de>>(source: D) -> Result<Vec<String>, D::Error> {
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
