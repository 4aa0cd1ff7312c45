//! The `[[site]]` tables.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::LazyLock;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::access::{AccessRules, AddressFilter, AddressLists};
use super::acme::SiteAcmeSettings;
use super::certificate::CertificateSource;
use super::destination::Destination;
use super::files;
use super::host::{self, HostPattern};
use super::http_settings::prelude::*;
use super::route::{Additions, RouteOrder};
use super::stream::StreamOptions;
use super::tls::{ClientAuth, MinTls};

http_settings! {
site_struct,
/// `[[site]]`: a virtual host with one or more host names.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct SiteSettings {
    /// Host names, exact or with a `*.` or `**.` wildcard, or IP addresses.
    #[serde(deserialize_with = "host::one_or_more")]
    #[schemars(with = "host::OneOrMore")]
    pub host: Vec<HostPattern>,
    /// PEM file of the certificate chain, leaf first; an array of files for several key types; or
    /// "acme". A site without it serves only plain HTTP.
    #[serde(default)]
    pub cert: CertificateSource,
    /// Whether all clients that offer ML-DSA get the ML-DSA certificate, if there is also a
    /// classical one. Those that don't trust its CA then fail.
    #[serde(default)]
    pub prefer_ml_dsa: bool,
    /// The addresses of `[proxy]` that serve this site. Defaults to all of them.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub listen: Vec<SocketAddr>,
    /// How the route of a request is selected.
    #[serde(default)]
    pub route_order: RouteOrder,
    /// Whether to drop the request headers whose names have an underscore, or any other character
    /// than letters, digits and hyphens.
    #[serde(default)]
    pub drop_underscore_headers: bool,
    /// Whether to answer 400 if a path climbs above the root, or has `%00` or an invalid escape.
    #[serde(default)]
    pub refuse_invalid_paths: bool,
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
    /// Common names, DNS names or URIs, one of which a client certificate must have. By default,
    /// any name is accepted.
    #[serde(default, deserialize_with = "client_names")]
    #[schemars(length(min = 1))]
    pub client_names: Vec<String>,
    /// The address lists of the enclosing tables that apply besides `allow` and `deny`.
    #[serde(skip)]
    pub outer_addresses: Vec<AddressFilter>,
    /// Whether these are the settings of a route with `internal = true`.
    #[serde(skip)]
    pub is_internal: bool,
    /// Whether this site is the `tls.default-site`.
    #[serde(skip)]
    pub is_default: bool,
    /// Whether this site is from a controller's document.
    #[serde(skip)]
    pub is_controlled: bool,
    /// The name in logs and metrics, if another site has the same first host.
    #[serde(skip)]
    pub unique_name: Option<Box<str>>,
    /// The further settings of a `[[stream]]`. `None` for a `[[site]]`.
    #[serde(skip)]
    pub stream: Option<Box<StreamOptions>>,
}
}

/// The settings that keep requests from their destination. Paths are checked more strictly if the
/// parts of a site differ in them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Restrictions {
    /// Whether every request gets a fixed error response.
    pub refuses: bool,
    pub access: AccessRules,
    /// The access control that other routes add.
    pub additions: Additions,
}

/// The settings that decide where a request goes and in what form, besides [`Restrictions`] and
/// rewriting. A path is not ambiguous if the routes of all its readings agree in them.
#[derive(PartialEq)]
pub struct Handling {
    destination: (Destination, Option<Template>),
    files: (Vec<String>, Vec<Template>, Option<Fallback>, bool),
    request: RequestRules,
    /// The authentication service, and the headers that the upstream gets from it.
    identity: Option<(AuthService, Vec<CopiedHeader>)>,
}

/// The part of a [`Handling`] that is independent of the destination.
#[derive(PartialEq)]
struct RequestRules {
    plain: Plain,
    added_headers: [Vec<AddedField>; 2],
    removed_headers: Vec<RemovedField>,
    host_header: Option<HostTemplate>,
    upgrades: Vec<UpgradeProtocol>,
    rewrite_destination: bool,
    forward_body: bool,
}

impl Handling {
    /// Whether both send a request to the same place in the same form. Files count as their
    /// fallback upstream, because the proxy reads a file's path in only one way.
    pub fn is_like(&self, other: &Self) -> bool {
        let is_same = self.destination == other.destination && self.files == other.files;
        let falls_back = |from: &Self, to: &Self| from.fallback() == Some(&to.destination.0);
        self.request == other.request
            && (is_same || falls_back(self, other) || falls_back(other, self))
    }

    /// Whether requests are answered with files, and never forwarded.
    pub fn has_only_files(&self) -> bool {
        matches!(self.destination.0, Destination::Files(_)) && self.fallback().is_none()
    }

    /// Whether both have an authentication service, and would describe the user differently.
    pub fn has_other_identity(&self, other: &Self) -> bool {
        let both = self.identity.as_ref().zip(other.identity.as_ref());
        both.is_some_and(|(one, other)| one != other && !(one.1.is_empty() && other.1.is_empty()))
    }

    fn fallback(&self) -> Option<&Destination> {
        self.files.2.as_ref()?.upstream()
    }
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

    /// Returns the name used in logs: the first host, with a port if this is a stream or if another
    /// site has the same one.
    pub fn name(&self) -> &str {
        let of_stream = self.stream.as_ref().map(|stream| &*stream.name);
        of_stream.or(self.unique_name.as_deref()).unwrap_or_else(|| self.first_host())
    }

    /// Returns the first host as a certificate names it.
    pub fn certified_name(&self) -> &str {
        HostPattern::certified_name_of(self.first_host())
    }

    pub fn first_host(&self) -> &str {
        self.host.first().map_or("", HostPattern::as_str)
    }

    /// Whether `listen` includes this address, or is not set.
    pub fn listens_on(&self, address: SocketAddr) -> bool {
        self.listen.is_empty() || self.listen.contains(&address)
    }

    pub fn restrictions(&self) -> Restrictions {
        Restrictions {
            refuses: self.refuses_all_requests(),
            access: AccessRules::from_settings(self),
            additions: Additions::default(),
        }
    }

    pub(super) fn lists(&self) -> AddressLists<'_> {
        AddressLists {
            allow: self.allow.as_deref(),
            deny: self.deny.as_deref(),
            allow_files: &self.allow_files,
            deny_files: &self.deny_files,
        }
    }

    /// Returns all address lists that a client must pass, the outermost first.
    pub(super) fn addresses(&self) -> Vec<AddressFilter> {
        let mut all = self.outer_addresses.clone();
        if let Some(own) = self.lists().filter() {
            // A table that repeats the lists around it has the same restrictions.
            all.retain(|outer| !own.implies(outer));
            all.push(own);
        }
        all
    }

    pub fn handling(&self) -> Handling {
        let Self { index, try_files, fallback, dotfiles, .. } = self;
        Handling {
            destination: (self.to.clone(), self.body.clone()),
            files: (index.clone(), try_files.clone(), fallback.clone(), *dotfiles),
            identity: self.forward_auth.clone().map(|it| (it, self.forward_auth_headers.clone())),
            request: RequestRules {
                plain: self.plain,
                added_headers: [
                    self.add_request_headers.clone(),
                    self.append_request_headers.clone(),
                ],
                removed_headers: self.remove_request_headers.clone(),
                host_header: self.host_header.clone(),
                upgrades: self.upgrades.clone(),
                rewrite_destination: self.rewrite_destination,
                forward_body: self.forward_body,
            },
        }
    }

    /// Returns the settings that routes inherit. Each route copies them, so they omit all hosts but
    /// the first, and the names of clients.
    pub fn for_routes(&self) -> Self {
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
        let mut request_headers =
            self.add_request_headers.iter().chain(&self.append_request_headers);
        if request_headers.any(|header| header.is_for_success) {
            return Some("on-success applies only to response headers");
        }
        if let Some(reason) = static_files::try_files_violation(&self.try_files, &self.to) {
            return Some(reason);
        }
        match self.to {
            _ if self.body.is_none() || self.to.takes_body() => None,
            Destination::Respond(_) => Some("a response with this status can't have a body"),
            _ => Some("body needs a fixed response, like to = \"respond:200\""),
        }
    }
}

/// Names the sites that have the same first host, like streams. Certificates, limits and metrics
/// are kept by name.
pub(super) fn assign_names(sites: &mut [SiteSettings]) {
    let mut counts = HashMap::<_, usize>::new();
    for site in &*sites {
        *counts.entry(site.name().to_owned()).or_default() += 1;
    }
    let streams = sites.iter().filter_map(|site| site.stream.as_ref());
    let mut names: HashSet<_> = streams.map(|stream| stream.name.clone()).collect();
    for site in sites.iter_mut().filter(|site| site.stream.is_none() && counts[site.name()] > 1) {
        site.unique_name = Some(name_with_port(&site.host, &site.listen, &mut names).into());
    }
}

/// Returns a name like `mail.example.org:993` that differs from all in `names`, and adds it there.
pub(super) fn name_with_port(
    hosts: &[HostPattern],
    listen: &[SocketAddr],
    names: &mut HashSet<String>,
) -> String {
    let mut name = hosts.first().map(HostPattern::to_url_host).unwrap_or_default();
    if let Some(address) = listen.first() {
        name += &format!(":{}", address.port());
        if !names.insert(name.clone()) {
            name += &format!("@{}", address.ip());
        }
    }
    name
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

/// Like [`hsts`], for an override.
#[expect(clippy::option_option, reason = "\"off\" differs from an absent key")]
pub(super) fn override_hsts<'de, D: Deserializer<'de>>(
    source: D,
) -> Result<Option<Option<Hsts>>, D::Error> {
    hsts(source).map(Some)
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
