//! The sites and routes of a configuration, as the status page shows them.
//!
//! The admin listener has no login, so only the settings that are named here are shown. Header
//! values, bodies, queries and the values of conditions are left out, because they may be tokens.

use std::fmt::Display;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use serde::Serialize;

use crate::config::{
    AddressFilter, AuthService, ClientAuth, Config, Destination, Fallback, HostPattern, Network,
    PathMatch, Plain, Rate, RateLimit, RouteOrder, RouteRule, Scheme, SiteSettings,
};

/// Maximum number of entries shown of one list, such as the networks of `allow`.
const MAX_ENTRIES: usize = 5;

/// Maximum length of one text in bytes. Generated patterns can be much longer.
const MAX_TEXT_LENGTH: usize = 300;

/// A site or a stream, with its routes.
pub(crate) struct ListedSite {
    pub(crate) hosts: Vec<HostPattern>,
    pub(crate) row: SiteRow,
    pub(crate) routes: Vec<RouteRow>,
}

/// The settings of the site itself.
#[derive(Serialize)]
pub(crate) struct SiteRow {
    pub(crate) name: Box<str>,
    pub(crate) to: Box<str>,
    /// Whether the destination answers without an allow list, a login or a client certificate.
    open: bool,
    #[serde(flatten)]
    pub(crate) checks: Checks,
}

/// The settings that a route states. Inherited ones are not included.
#[derive(Serialize)]
pub(crate) struct RouteRow {
    pub(crate) path: Box<str>,
    pub(crate) conditions: Vec<Box<str>>,
    pub(crate) to: Option<Box<str>>,
    #[serde(flatten)]
    pub(crate) checks: Checks,
}

/// The restrictions that a site or a route states, each as its key and value.
#[derive(Default, Serialize)]
pub(crate) struct Checks {
    pub(crate) restrictions: Vec<Box<str>>,
    /// The settings that lift a restriction, like `basic-auth off`.
    pub(crate) lifts: Vec<Box<str>>,
    #[serde(skip)]
    admits_only_known_clients: bool,
}

/// Describes each site. `has_handler` is true for one whose `to` the program has replaced.
pub(super) fn list(
    config: &Config,
    has_handler: impl Fn(&SiteSettings) -> bool,
) -> Vec<ListedSite> {
    let describe = |(settings, mut rules): (&SiteSettings, Vec<&RouteRule>)| {
        if settings.route_order == RouteOrder::Nginx {
            // Each prefix follows the one that contains it. Patterns are tried in their order.
            rules.sort_by_cached_key(|&rule| match rule.regex() {
                None => (false, rule.path()),
                Some(_) => (true, ""),
            });
        }
        let to = if has_handler(settings) {
            "this process".to_owned()
        } else {
            destination_with_fallback(&settings.to, settings.fallback.as_ref())
        };
        ListedSite {
            hosts: settings.host.clone(),
            row: SiteRow::new(settings, to),
            routes: rules.into_iter().map(RouteRow::new).collect(),
        }
    };
    config.sites_with_routes().map(describe).collect()
}

impl SiteRow {
    fn new(site: &SiteSettings, to: String) -> Self {
        let mut checks = Checks::default();
        checks.client_auth(site);
        checks.allow(site.allow.as_deref(), &site.allow_files);
        checks.deny(site.deny.as_deref(), &site.deny_files);
        for filter in &site.outer_addresses {
            checks.default_addresses(filter);
        }
        if let Some(file) = &site.basic_auth {
            checks.basic_auth(Some(file));
        }
        if let Some(service) = &site.forward_auth {
            checks.forward_auth(Some(service));
        }
        checks.auth_exempt(site.auth_exempt.as_deref());
        if !site.rate_limits.is_empty() {
            checks.rate_limits(&site.rate_limits);
        }
        checks.max_requests(site.max_requests);
        if site.serves_plain() {
            checks.plain(Plain::Serve);
        }
        let refuses = matches!(site.to, Destination::Respond(status) if status.as_u16() >= 400);
        Self {
            name: site.name().into(),
            to: shorten(to),
            open: !refuses && !checks.admits_only_known_clients,
            checks,
        }
    }
}

impl RouteRow {
    fn new(rule: &RouteRule) -> Self {
        let mut checks = Checks::default();
        checks.allow(rule.allow.as_deref(), &rule.allow_files);
        checks.deny(rule.deny.as_deref(), &rule.deny_files);
        if let Some(file) = &rule.basic_auth {
            checks.basic_auth(file.as_ref());
        }
        if let Some(service) = &rule.forward_auth {
            checks.forward_auth(service.as_ref());
        }
        match rule.internal {
            Some(true) => checks.require("internal", true),
            Some(false) => checks.lift("internal", false),
            None => {}
        }
        checks.auth_exempt(rule.auth_exempt.as_deref());
        if let Some(limits) = &rule.rate_limits {
            checks.rate_limits(limits);
        }
        checks.max_requests(rule.max_requests);
        if let Some(plain) = rule.plain {
            checks.plain(plain);
        }
        let to = if rule.reroute {
            rule.rewrite_uri().map(|uri| format!("reroute to {}", without_query(uri.as_str())))
        } else {
            rule.to.as_ref().map(|to| destination_with_fallback(to, rule.fallback.as_ref()))
        };
        let path = match rule.regex() {
            Some(regex) if rule.has_path() => format!("{} ~ {regex}", rule.path()),
            Some(regex) => format!("~ {regex}"),
            None => rule.path().to_owned(),
        };
        Self { path: shorten(path), conditions: conditions(rule), to: to.map(shorten), checks }
    }
}

impl Checks {
    fn restrict(&mut self, key: &str, value: impl Display) {
        self.restrictions.push(setting(key, value));
    }

    fn lift(&mut self, key: &str, value: impl Display) {
        self.lifts.push(setting(key, value));
    }

    /// Adds a restriction that refuses every client whom the configuration does not name.
    fn require(&mut self, key: &str, value: impl Display) {
        self.restrict(key, value);
        self.admits_only_known_clients = true;
    }

    fn client_auth(&mut self, site: &SiteSettings) {
        match site.client_auth {
            Some(ClientAuth::Require) => self.require("client-auth", "require"),
            Some(ClientAuth::Request) => self.restrict("client-auth", "request (optional)"),
            None => {}
        }
        if !site.client_names.is_empty() {
            self.restrict("client-names", format_args!("({})", site.client_names.len()));
        }
    }

    fn allow(&mut self, networks: Option<&[Network]>, files: &[PathBuf]) {
        let everybody = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let everybody = everybody.map(|address| Network::around(address, 0));
        match networks {
            Some(networks) if everybody.iter().all(|family| networks.contains(family)) => {
                self.lift("allow", entries(networks.iter()));
                return;
            }
            Some([]) if files.is_empty() => self.require("allow", "[] (nobody)"),
            Some([]) | None => {}
            Some(networks) => self.require("allow", entries(networks.iter())),
        }
        if !files.is_empty() {
            self.require("allow-file", entries(files.iter().map(|file| file.display())));
        }
    }

    fn deny(&mut self, networks: Option<&[Network]>, files: &[PathBuf]) {
        match networks {
            Some([]) => self.lift("deny", "[]"),
            Some(networks) => self.restrict("deny", entries(networks.iter())),
            None => {}
        }
        if !files.is_empty() {
            self.restrict("deny-file", entries(files.iter().map(|file| file.display())));
        }
    }

    /// Adds the lists of `[site-defaults]` that hold beside a site's own.
    fn default_addresses(&mut self, filter: &AddressFilter) {
        let mut lists = Self::default();
        if filter.has_allow_list() {
            let allowed: Vec<_> = filter.allowed().copied().collect();
            lists.allow(Some(&allowed), &filter.allow_files);
        }
        let denied: Vec<_> = filter.denied().copied().collect();
        lists.deny(if denied.is_empty() { None } else { Some(&denied) }, &filter.deny_files);
        for text in lists.restrictions {
            self.restrict("[site-defaults]", text);
        }
        self.admits_only_known_clients |= lists.admits_only_known_clients;
    }

    fn basic_auth(&mut self, file: Option<&PathBuf>) {
        match file {
            Some(file) => self.require("basic-auth", file.display()),
            None => self.lift("basic-auth", "off"),
        }
    }

    fn forward_auth(&mut self, service: Option<&AuthService>) {
        match service {
            Some(service) => self.require("forward-auth", destination(&service.destination)),
            None => self.lift("forward-auth", "off"),
        }
    }

    fn auth_exempt(&mut self, networks: Option<&[Network]>) {
        match networks {
            Some([]) => self.restrict("auth-exempt", "[] (nobody)"),
            Some(networks) => self.lift("auth-exempt", entries(networks.iter())),
            None => {}
        }
    }

    fn rate_limits(&mut self, limits: &[RateLimit]) {
        if limits.is_empty() {
            self.lift("rate-limits", "[]");
        } else {
            self.restrict("rate-limits", entries(limits.iter().map(|limit| limit.rate)));
        }
    }

    fn max_requests(&mut self, rate: Option<Rate>) {
        if let Some(rate) = rate {
            self.restrict("max-requests", rate);
        }
    }

    fn plain(&mut self, plain: Plain) {
        match plain {
            Plain::Serve => self.lift("plain", "serve"),
            Plain::Redirect => self.restrict("plain", "redirect"),
        }
    }
}

/// Returns the keys other than the path that decide whether a route matches.
fn conditions(rule: &RouteRule) -> Vec<Box<str>> {
    let mut all = Vec::new();
    match rule.path_match {
        PathMatch::Segments => {}
        PathMatch::Prefix => all.push(setting("match", "prefix")),
        PathMatch::Exact => all.push(setting("match", "exact")),
    }
    if !rule.hosts.is_empty() {
        all.push(setting("hosts", entries(rule.hosts.iter())));
    }
    if !rule.methods.is_empty() {
        let methods = rule.methods.iter().map(|it| negated(it.is_negated, &it.method));
        all.push(setting("methods", entries(methods)));
    }
    if !rule.match_headers.is_empty() {
        let names = rule.match_headers.iter().map(|it| negated(it.value.is_negated, &it.name));
        all.push(setting("match-headers", entries(names)));
    }
    for (key, pairs) in [("match-query", &rule.match_query), ("match-cookies", &rule.match_cookies)]
    {
        if !pairs.is_empty() {
            let names = pairs.iter().map(|it| negated(it.value.is_negated, &it.name));
            all.push(setting(key, entries(names)));
        }
    }
    match rule.scheme {
        Some(Scheme::Http) => all.push(setting("scheme", "http")),
        Some(Scheme::Https) => all.push(setting("scheme", "https")),
        None => {}
    }
    if let Some(pattern) = &rule.except_pattern {
        all.push(setting("except-pattern", pattern.as_str()));
    }
    if let Some(skips) = rule.skip_patterns {
        all.push(setting("skip-patterns", skips));
    }
    for (key, is_set) in [
        ("match-uri", !rule.match_uri.is_empty()),
        ("match-clients", !rule.match_clients.is_empty()),
        ("share", rule.share.is_some()),
        ("first", rule.first),
    ] {
        if is_set {
            all.push(key.into());
        }
    }
    all
}

fn negated(is_negated: bool, name: impl Display) -> String {
    if is_negated { format!("not {name}") } else { name.to_string() }
}

fn destination_with_fallback(to: &Destination, fallback: Option<&Fallback>) -> String {
    match fallback.and_then(Fallback::upstream) {
        Some(upstream) => format!("{}, or else {}", destination(to), destination(upstream)),
        None => destination(to),
    }
}

/// Returns `to` as it is written. No destination can have user info, and only a redirect a query.
fn destination(to: &Destination) -> String {
    match to {
        Destination::Server(url) => url.to_string(),
        Destination::Upstream(name) => name.to_string(),
        Destination::Redirect(redirect) => without_query(&redirect.to_string()),
        Destination::Respond(status) => format!("respond:{}", status.as_u16()),
        Destination::Files(root) => format!("files:{}", root.display()),
    }
}

/// Removes the query and the fragment of a URL. A variable can begin the query too, as in
/// `$request_uri&key=1`.
fn without_query(url: &str) -> String {
    let starts = ["?", "#", "&", ";", "$is_args", "${is_args}"];
    match starts.into_iter().filter_map(|start| url.find(start)).min() {
        Some(end) => format!("{}…", &url[..end]),
        None => url.to_owned(),
    }
}

fn setting(key: &str, value: impl Display) -> Box<str> {
    shorten(format!("{key} {value}"))
}

/// Joins the first [`MAX_ENTRIES`] entries of a list.
fn entries(all: impl ExactSizeIterator<Item = impl Display>) -> String {
    let omitted = all.len().saturating_sub(MAX_ENTRIES);
    let shown: Vec<_> = all.take(MAX_ENTRIES).map(|entry| entry.to_string()).collect();
    let shown = shown.join(", ");
    if omitted == 0 { shown } else { format!("{shown} and {omitted} more") }
}

fn shorten(mut text: String) -> Box<str> {
    if text.len() > MAX_TEXT_LENGTH {
        text.truncate(text.floor_char_boundary(MAX_TEXT_LENGTH));
        text.push('…');
    }
    text.into()
}
