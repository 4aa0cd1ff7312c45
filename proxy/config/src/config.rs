//! The configuration file: TOML, kebab-case keys, two levels. `docs/configuration.md` lists every
//! key.

mod access;
mod acme;
mod certificate;
mod coding;
mod control;
mod cookies;
mod cors;
mod destination;
mod dropped_headers;
mod error;
mod example;
mod file_order;
mod files;
mod foreign_directives;
mod from_str;
mod headers;
mod host;
mod host_header;
mod hsm;
mod http_settings;
mod include;
mod ineffective;
mod ipv6;
mod limits;
mod log;
mod media_types;
mod network;
mod omissions;
mod outline;
mod passthrough;
mod places;
mod plain;
mod proxy;
mod rate;
mod rate_limit;
mod redirect;
mod route;
mod site;
mod site_defaults;
mod sizing;
mod source;
mod static_files;
mod status;
mod stream;
mod template;
mod timeouts;
mod tls;
mod traces;
mod units;
mod upgrade;
mod upstream;
mod upstream_url;
mod validate;
mod violation;
mod warnings;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_files::Resources;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::snapshot::Snapshot;
pub use access::AddressFilter;
pub use access::{AuthService, CopiedHeader, Realm};
pub use acme::{
    AcmeKeyAlgorithm, AcmeSettings, AcmeUrl, ChallengeKind, Contact, HttpProxy, NameServer,
    SiteAcmeSettings, TsigHash,
};
pub use certificate::CertificateSource;
pub use coding::Coding;
pub use control::ControlSettings;
pub use control::Document;
pub use cookies::{CookieAttributes, CookiePath};
pub use cors::Cors;
pub use destination::{Destination, UpstreamName};
pub use error::ConfigError;
pub use headers::{AddedField, Hsts, RemovedField};
pub use host::{HostPattern, InvalidHost};
pub use host_header::{HostHeader, HostTemplate};
pub use hsm::HsmSettings;
pub use include::Include;
pub use limits::Limits;
pub use log::{LogField, LogFormat, LogSettings, LogTarget};
pub use media_types::MediaType;
pub(crate) use network::MAX_NETWORKS;
pub use network::{ForwardedFile, Network, NetworkSet};
use omissions::Omissions;
use outline::Outline;
pub use passthrough::{PassthroughSettings, PassthroughTarget};
pub use places::Places;
pub use plain::Plain;
pub use proxy::ListenerKind;
pub use proxy::{ForwardedAddress, ForwardedHeader, ProxySettings};
pub use rate::Rate;
pub use rate_limit::RateLimit;
pub use redirect::Redirect;
pub use route::{Addition, Additions, Combination, Matches, Rank, Restriction, Role};
pub use route::{
    ClientCondition, HeaderCondition, MethodCondition, PairCondition, PathMatch, Pattern, Scheme,
    ValueCondition,
};
pub use route::{RouteOrder, RoutePath, RouteRule};
pub use site::SiteSettings;
pub use site::{Handling, Restrictions};
pub use site_defaults::SiteDefaults;
use source::{ParsedFile, Source};
pub use static_files::Fallback;
pub use status::ErrorStatus;
pub use stream::{StreamOptions, StreamProtocol, StreamSettings};
pub use template::Template;
pub use template::{Part, Variable};
pub use timeouts::Timeouts;
pub(crate) use tls::default_kx_groups;
pub use tls::{
    ClientAuth, KeyExchangeGroup, MinTls, TicketKeySource, TlsPreset, TlsSettings, is_post_quantum,
};
pub use traces::{CollectorUrl, Share, TraceSettings};
pub use upgrade::UpgradeProtocol;
pub use upstream::{
    Balance, CookieName, HashBy, HealthCheck, HealthStatus, ProxyProtocol, TlsName,
    UpstreamSettings,
};
pub use upstream_url::UpstreamProtocol;
pub use upstream_url::{UpstreamAddress, UpstreamScheme, UpstreamUrl};
use violation::Violation;

/// Maximum size of a page in `error-pages`, in bytes. All pages are kept in memory.
pub const MAX_ERROR_PAGE_SIZE: usize = 256 * 1024;

/// A complete, validated configuration. The files, sockets and addresses that it refers to have not
/// been checked.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Config {
    /// Files with more sites, routes, upstreams, passthroughs and streams, like "sites/*.toml".
    /// The paths are relative to this file.
    #[serde(deserialize_with = "include::one_or_more")]
    #[schemars(with = "host::OneOrMore")]
    pub include: Vec<Include>,
    /// Sockets and threads.
    pub proxy: ProxySettings,
    /// The engines that hold the keys.
    pub hsm: HsmSettings,
    /// The controller that provides further sites and listeners.
    #[schemars(with = "ControlSettings")]
    pub control: Option<ControlSettings>,
    /// TLS settings.
    pub tls: TlsSettings,
    /// The CA that certificates are ordered from.
    pub acme: AcmeSettings,
    /// Time limits.
    pub timeouts: Timeouts,
    /// Connection, rate and size limits.
    pub limits: Limits,
    /// The access log.
    pub log: LogSettings,
    /// Whether a table has `access-log = "on"`, although there is no `log.access`.
    #[serde(skip)]
    pub lacks_shared_log: bool,
    /// Whether the file omits `proxy.listen`. It affects only warnings.
    #[serde(skip)]
    pub has_default_listener: bool,
    /// Export of request traces to a collector.
    pub traces: TraceSettings,
    /// Defaults for every site, already applied by [`Config::parse`].
    #[schemars(with = "SiteDefaults")]
    pub site_defaults: Option<Box<SiteDefaults>>,
    /// The sites to serve.
    #[serde(rename = "site")]
    pub sites: Vec<SiteSettings>,
    /// Routes within sites.
    #[serde(rename = "route")]
    pub route_rules: Vec<RouteRule>,
    /// Load-balanced groups of upstream servers.
    #[serde(rename = "upstream")]
    pub upstreams: Vec<UpstreamSettings>,
    /// Connections forwarded without TLS termination.
    #[serde(rename = "passthrough")]
    pub passthroughs: Vec<PassthroughSettings>,
    /// TCP services whose TLS the proxy terminates.
    // Parsing moves them to the end of `sites`.
    #[serde(rename = "stream")]
    pub streams: Vec<StreamSettings>,
    /// The file that [`Config::load`] read.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// The SHA-256 of its text and that of the included files, by which a reload detects an edit.
    #[serde(skip)]
    pub digest: Vec<u8>,
    /// Those texts, for [`Config::load_snapshot`].
    #[serde(skip)]
    pub snapshot: Snapshot,
    /// The included files that were not empty.
    #[serde(skip)]
    pub included_files: Vec<PathBuf>,
    /// The entries of `include` that match no such file.
    #[serde(skip)]
    pub empty_includes: Vec<Include>,
    /// The private files that were named before `hsm-proxy dev` replaced settings.
    #[serde(skip)]
    pub replaced_private_files: BTreeSet<PathBuf>,
    /// The content of each `accept-forwarded-file`.
    #[serde(skip)]
    pub forwarded_files: Vec<ForwardedFile>,
}

impl Config {
    /// Returns the JSON Schema (draft 2020-12) of the file, for editors.
    /// `docs/hsm-proxy.schema.json` holds a copy.
    pub fn json_schema() -> String {
        let schema = schemars::schema_for!(Self);
        format!("{:#}\n", schema.as_value())
    }

    /// Parses and validates a configuration. It can't have `include`.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] with the line number and a suggested fix.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        Self::from_file(Source::new(None, text).parse()?, None)
    }

    fn from_file(main: ParsedFile, document: Option<&Arc<Document>>) -> Result<Self, ConfigError> {
        Self::resolve(main, document, Omissions::Reject).map(|(config, _)| config.optimized())
    }

    /// Adds the included files and the document to the main file, fills in the defaults, and
    /// validates the result. Also returns its sources, with `main` first.
    fn resolve(
        main: ParsedFile,
        document: Option<&Arc<Document>>,
        omissions: Omissions<'_>,
    ) -> Result<(Self, Vec<Source>), ConfigError> {
        Self::resolve_with(main, include::read, document, omissions)
    }

    /// Like [`Self::resolve`], with the included files that `read_included` returns.
    fn resolve_with(
        main: ParsedFile,
        read_included: impl FnOnce(&mut Self, &Source) -> Result<Vec<Source>, ConfigError>,
        document: Option<&Arc<Document>>,
        omissions: Omissions<'_>,
    ) -> Result<(Self, Vec<Source>), ConfigError> {
        let local = main.tables.control.is_some().then(|| Arc::new(main.clone()));
        let ParsedFile { source: main, tables } = main;
        let mut config = Self { file: main.path.clone(), ..tables };
        let is_listen_set = main.outline.key("proxy", "listen").is_some();
        config.proxy.is_admin_dual_stack =
            main.outline.is_admin_on_all_addresses && ipv6::is_supported();
        let defaults = config.site_defaults.clone();
        config.complete_tables(&main.outline, defaults.as_deref());
        let included = read_included(&mut config, &main)?;
        let mut sources = vec![main];
        for source in included {
            let ParsedFile { source, tables: mut part } = include::parse(source)?;
            part.complete_tables(&source.outline, defaults.as_deref());
            config.sites.append(&mut part.sites);
            config.route_rules.append(&mut part.route_rules);
            config.upstreams.append(&mut part.upstreams);
            config.passthroughs.append(&mut part.passthroughs);
            config.streams.append(&mut part.streams);
            config.included_files.extend(source.path.clone().filter(|_| !source.text.is_empty()));
            sources.push(source);
        }
        for path in &config.proxy.accept_forwarded_file {
            let file = ForwardedFile::read(path);
            config.proxy.accept_forwarded_from.extend(&file.networks);
            config.forwarded_files.push(file);
        }
        config.digest = source::digest(&sources);
        let files = sources.iter().filter_map(|it| Some((it.path.clone()?, it.text.clone())));
        config.snapshot = files.collect();
        if config.control.is_some() && !is_listen_set {
            config.proxy.listen.clear();
        }
        sources.extend(control::merge(&mut config, local, document)?);
        for site in &mut config.sites {
            site.is_default =
                config.tls.default_site.as_ref().is_some_and(|host| site.host.contains(host));
        }
        config.lacks_shared_log =
            config.log.access.is_none() && sources.iter().any(|it| it.outline.turns_log_on);
        config.has_default_listener =
            !is_listen_set && config.proxy.listen == ProxySettings::default().listen;
        stream::append_to_sites(&mut config);
        site::assign_names(&mut config.sites);
        omissions.fill_in(&mut config);
        if !is_listen_set && config.control.is_none() && !config.needs_tls_listener() {
            config.proxy.listen.clear();
        }
        config.check().map_err(|violation| violation.into_error(&sources))?;
        stream::postgres::mark_servers(&mut config);
        if config.file.is_some() {
            let is_set = |key: &str| sources[0].outline.key("limits", key).is_some();
            config.fit_limits(is_set, Resources::current());
        }
        Ok((config, sources))
    }

    /// Completes the sites and routes of one file, which has this outline.
    fn complete_tables(&mut self, outline: &Outline, defaults: Option<&SiteDefaults>) {
        if let Some(defaults) = defaults {
            for (site, keys) in self.sites.iter_mut().zip(&outline.site_keys) {
                defaults.apply(site, keys);
            }
        }
        for (rule, &has_slash) in self.route_rules.iter_mut().zip(&outline.trailing_slashes) {
            rule.has_trailing_slash = has_slash;
        }
    }

    /// Converts the routes to the form in which they are kept.
    fn optimized(mut self) -> Self {
        route::put_simple_routes_first(&mut self);
        route::limit_pattern_caches(&mut self);
        self
    }

    /// Loads a configuration file. Relative paths in it, except for those of `include`, are
    /// relative to the working directory. Limits that it omits are fitted to the machine.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] with the file name, the line number and a suggested fix.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::from_file(Source::read(path)?.parse()?, None)
    }

    /// Like [`Self::load`], as if the file had this text.
    ///
    /// # Errors
    ///
    /// The same as [`Self::load`].
    pub fn load_text(path: &Path, text: &str) -> Result<Self, ConfigError> {
        Self::from_file(Source::new(Some(path.to_owned()), text).parse()?, None)
    }

    /// Like [`Self::load`], as if the file and those that it includes had their earlier texts.
    ///
    /// # Errors
    ///
    /// The same as [`Self::load`].
    pub fn load_snapshot(snapshot: &Snapshot) -> Result<Self, ConfigError> {
        let mut sources = snapshot.files().map(|(path, text)| Source::new(Some(path.into()), text));
        let main = sources.next().unwrap_or_else(|| Source::new(None, "")).parse()?;
        let included = |_: &mut Self, _: &Source| Ok(sources.collect());
        let (config, _) = Self::resolve_with(main, included, None, Omissions::Reject)?;
        Ok(config.optimized())
    }

    /// Gives each unusable `accept-forwarded-file` the networks that it has in `previous`.
    pub fn keep_load_balancers(&mut self, previous: &Self) {
        for file in self.forwarded_files.iter_mut().filter(|it| it.problem.is_some()) {
            if let Some(old) = previous.forwarded_files.iter().find(|it| it.path == file.path) {
                file.networks.clone_from(&old.networks);
                self.proxy.accept_forwarded_from.extend(&file.networks);
            }
        }
    }

    /// Returns the limits with trusted load balancers added to the exempt networks, since their
    /// connections carry many clients.
    pub fn limits_for_clients(&self) -> Limits {
        let mut limits = self.limits.clone();
        limits.exempt.extend(&self.proxy.accept_forwarded_from);
        limits
    }

    /// Returns warnings about settings that are valid but probably unintended. They are printed by
    /// `check` and logged at each start and reload.
    pub fn warnings(&self) -> Vec<String> {
        let mut all = warnings::warnings(self);
        let empty = self.empty_includes.iter();
        all.extend(empty.map(|it| format!("include: \"{it}\" matches no file with content")));
        all
    }

    /// Whether a setting names this variable, which must not be `$uri` or a capture.
    pub fn uses_variable(&self, variable: &Variable) -> bool {
        let is_in = |template: &Template| template.variables().any(|it| it == variable);
        let is_in_site = |settings: &SiteSettings| {
            dropped_headers::templates(settings).iter().any(|(_, template)| is_in(template))
        };
        if self.log.fields.iter().any(|field| is_in(&field.value)) {
            return true;
        }
        self.sites_with_routes().any(|(site, rules)| {
            is_in_site(site) || rules.iter().any(|rule| is_in_site(&rule.apply(site)))
        })
    }

    /// Whether clients are restricted to the algorithms of CNSA 2.0.
    pub fn is_cnsa2(&self) -> bool {
        self.tls.preset == TlsPreset::Cnsa2
    }

    /// Whether there is no site, no passthrough and no controller.
    pub fn serves_nothing(&self) -> bool {
        self.sites.is_empty() && self.passthroughs.is_empty() && self.control.is_none()
    }

    /// Returns all client-facing listen addresses with their protocols: those of `[proxy]`, and
    /// then those that only streams have.
    pub fn listeners(&self) -> impl Iterator<Item = (SocketAddr, ListenerKind)> {
        let mut known: HashSet<_> = self.proxy.listen.iter().collect();
        let streams = self.sites.iter().filter(|site| site.stream.is_some());
        let own =
            streams.flat_map(|site| &site.listen).filter(move |address| known.insert(*address));
        self.proxy.listeners().chain(own.map(|&address| (address, ListenerKind::Tls)))
    }

    /// Returns the indexes of the sites that have each host, without streams.
    fn sites_by_host(&self) -> HashMap<&HostPattern, Vec<usize>> {
        let mut by_host = HashMap::<_, Vec<_>>::new();
        for (index, site) in self.sites.iter().enumerate() {
            for host in site.host.iter().filter(|_| site.stream.is_none()) {
                by_host.entry(host).or_default().push(index);
            }
        }
        by_host
    }

    /// Returns each site with all of its routes.
    pub fn sites_with_routes(&self) -> impl Iterator<Item = (&SiteSettings, Vec<&RouteRule>)> {
        let mut by_site = HashMap::<_, Vec<_>>::new();
        for (index, rule) in self.route_rules.iter().enumerate() {
            by_site.entry((rule.site(), rule.listen)).or_default().push(index);
        }
        self.sites.iter().map(move |site| {
            let hosts = site.host.iter().filter(|_| site.stream.is_none());
            let addresses = || site.listen.iter().copied().map(Some).chain([None]);
            let keys = hosts.flat_map(|host| addresses().map(move |it| (Some(host), it)));
            let indexes: BTreeSet<&usize> =
                keys.filter_map(|key| by_site.get(&key)).flatten().collect();
            (site, indexes.into_iter().map(|&index| &self.route_rules[index]).collect())
        })
    }

    /// Returns the files that are watched for changes and read again on reload. May contain
    /// duplicates.
    pub fn files(&self) -> impl Iterator<Item = PathBuf> {
        let certificates = self.sites.iter().flat_map(|site| self.certificate_files(site));
        let post_quantum = self.sites.iter().filter_map(|site| self.post_quantum_file(site));
        let certificates = certificates.chain(post_quantum);
        let client_cas = self.sites.iter().filter_map(|site| site.client_ca.as_ref());
        let upstreams =
            self.upstreams.iter().flat_map(|it| it.tls_ca.iter().chain(&it.client_cert));
        let certificates = certificates.chain(client_cas.chain(upstreams).cloned());
        certificates.filter(|path| !self.is_in_document(path)).chain(self.other_files().cloned())
    }

    /// Returns those of [`Self::files`] that a controller can't provide.
    fn other_files(&self) -> impl Iterator<Item = &PathBuf> {
        let others = self.sites.iter().flat_map(|site| site.ocsp.iter().chain(&site.client_crl));
        // The connections reload these themselves, but their expiry warnings need a reload.
        let hsm = self.hsm.tls_ca.iter().chain(&self.hsm.tls_certificate);
        let others = others.chain(&self.proxy.accept_forwarded_file);
        others.chain(self.password_files()).chain(self.network_files()).chain(hsm)
    }

    /// Returns each `allow-file` and `deny-file`. May contain duplicates.
    pub fn network_files(&self) -> impl Iterator<Item = &PathBuf> {
        let sites = self.sites.iter().map(|site| [&site.allow_files, &site.deny_files]);
        let defaults = self.sites.iter().flat_map(|site| &site.outer_addresses);
        let defaults = defaults.map(|lists| [&lists.allow_files, &lists.deny_files]);
        let routes = self.route_rules.iter().map(|rule| [&rule.allow_files, &rule.deny_files]);
        sites.chain(defaults).chain(routes).flatten().flatten()
    }

    /// Returns the address rules of all sites and routes. May contain duplicates.
    pub fn address_filters(&self) -> impl Iterator<Item = AddressFilter> {
        let routes = self.route_rules.iter().filter_map(RouteRule::address_filter);
        self.sites.iter().flat_map(SiteSettings::addresses).chain(routes)
    }

    /// Returns the destinations of all access logs.
    pub fn access_logs(&self) -> BTreeSet<&Path> {
        let routes = self.route_rules.iter().flat_map(|rule| &rule.access_log);
        let targets = self.sites.iter().map(|site| &site.access_log).chain(routes);
        targets.filter_map(LogTarget::path).chain(self.log.access.as_deref()).collect()
    }

    /// Returns the `basic-auth` files of all sites and routes. May contain duplicates.
    pub fn password_files(&self) -> impl Iterator<Item = &PathBuf> {
        let sites = self.sites.iter().filter_map(|site| site.basic_auth.as_ref());
        sites.chain(self.route_rules.iter().filter_map(|rule| rule.basic_auth.as_ref()?.as_ref()))
    }

    /// Returns the `forward-auth` services of all sites and routes.
    fn auth_services(&self) -> impl Iterator<Item = &AuthService> {
        let sites = self.sites.iter().filter_map(|site| site.forward_auth.as_ref());
        sites.chain(self.route_rules.iter().filter_map(|rule| rule.forward_auth.as_ref()?.as_ref()))
    }

    /// Returns a site's certificate files. An ACME certificate's file may not exist yet.
    pub fn certificate_files(&self, site: &SiteSettings) -> Vec<PathBuf> {
        match &site.cert {
            CertificateSource::Files(files) | CertificateSource::Handover(files) => files.clone(),
            CertificateSource::Acme => vec![self.acme.certificate_file(site)],
            // These certificates are loaded on demand, so they are not part of a generation.
            CertificateSource::Directory(_) | CertificateSource::Cluster => Vec::new(),
            CertificateSource::None => Vec::new(),
        }
    }

    /// Returns the file of a site's post-quantum certificate, if it orders one.
    pub fn post_quantum_file(&self, site: &SiteSettings) -> Option<PathBuf> {
        let is_ordered =
            site.cert.is_acme() && site.acme.post_quantum_profile(&self.acme).is_some();
        is_ordered.then(|| self.acme.post_quantum_file(site))
    }

    /// Whether a site serves the post-quantum certificates that are stored in the cluster.
    pub fn has_post_quantum_in_cluster(&self, site: &SiteSettings) -> bool {
        site.cert.is_ordered_in_cluster() && site.acme.post_quantum_profile(&self.acme).is_some()
    }

    /// Returns one site for each certificate with `cert = "acme"`. Sites and streams with the same
    /// first host share a certificate, which has the hosts of all of them.
    pub fn acme_sites(&self) -> Vec<Cow<'_, SiteSettings>> {
        let mut merged = Vec::<Cow<'_, SiteSettings>>::new();
        let mut positions = HashMap::new();
        for site in self.sites.iter().filter(|site| site.cert.is_acme()) {
            let position = *positions.entry(site.certified_name()).or_insert(merged.len());
            if position == merged.len() {
                merged.push(Cow::Borrowed(site));
                if !site.host.iter().any(HostPattern::is_deep) {
                    continue;
                }
                merged[position].to_mut().host.clear();
            }
            let first = &mut merged[position];
            for host in site.host.iter().map(HostPattern::to_certified) {
                if !first.host.contains(&host) {
                    first.to_mut().host.push(host);
                }
            }
        }
        merged
    }

    /// Returns `[acme]` as it applies to each CA that this proxy orders from.
    pub fn acme_authorities(&self) -> Vec<AcmeSettings> {
        let mut all = Vec::<AcmeSettings>::new();
        for site in self.sites.iter().filter(|site| self.may_order(site)) {
            if all.iter().all(|it| it.directory != *site.acme.directory(&self.acme)) {
                all.push(site.acme.authority(&self.acme));
            }
        }
        all
    }

    /// Whether this proxy orders certificates for the site.
    pub fn may_order(&self, site: &SiteSettings) -> bool {
        site.cert.is_acme() || (site.cert.is_ordered_in_cluster() && self.acme.terms_agreed)
    }

    /// Returns the destinations of all sites and routes.
    pub fn destinations(&self) -> impl Iterator<Item = &Destination> {
        let sites = self.sites.iter().map(|site| &site.to);
        let sites = sites.chain(self.auth_services().map(|service| &service.destination));
        let rules = self.route_rules.iter().filter_map(|rule| rule.to.as_ref());
        let fallbacks = self.sites.iter().map(|site| &site.fallback);
        let fallbacks = fallbacks.chain(self.route_rules.iter().map(|rule| &rule.fallback));
        let fallbacks = fallbacks.flatten().filter_map(Fallback::upstream);
        sites.chain(rules).chain(fallbacks)
    }

    /// Whether any site or route buffers requests or responses.
    pub fn has_buffering(&self) -> bool {
        let routes = self.route_rules.iter();
        self.sites.iter().any(|site| site.buffer_requests || site.buffer_responses)
            || routes
                .flat_map(|rule| [rule.buffer_requests, rule.buffer_responses])
                .any(|is_on| is_on == Some(true))
    }

    /// Checks constraints between keys, which serde can't express.
    fn check(&self) -> Result<(), Violation> {
        validate::validate(self)?;
        route::validate(self)?;
        plain::validate(self)?;
        upstream::validate(self)?;
        stream::validate(self)?;
        access::validate(self)?;
        rate_limit::validate(self)?;
        acme::validate(self)?;
        limits::validate(self)?;
        log::validate(self)?;
        control::validate(self)?;
        passthrough::validate(self)
    }
}

#[cfg(test)]
mod tests;
