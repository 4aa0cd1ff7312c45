//! The `[[route]]` tables.

mod combination;
mod conditions;
pub(super) mod nesting;
mod order;
pub(super) mod overlaps;
mod path;
mod rewriting;
mod role;
pub(super) mod unreachable;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use http::header::{SET_COOKIE, STRICT_TRANSPORT_SECURITY};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

pub use combination::{Addition, Additions, Combination, Matches, Rank};
pub use conditions::{
    ClientCondition, HeaderCondition, MethodCondition, PairCondition, Pattern, Scheme,
    ValueCondition,
};
pub use order::RouteOrder;
pub use path::PathMatch;
pub use path::RoutePath;
pub use role::{Restriction, Role};

use super::Config;
use super::access::{AddressFilter, AddressLists};
use super::destination::Destination;
use super::headers;
use super::host::HostPattern;
use super::http_settings::prelude::*;
use super::site::SiteSettings;
use super::traces::Share;
use super::violation::Violation;
use nesting::Nesting;

http_settings! {
override_struct,
/// `[[route]]`: the destination, restrictions or settings for some requests of a site. The other
/// matching routes and the site provide the rest.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct RouteRule {
    /// One of the site's hosts, as it is written there.
    #[serde(deserialize_with = "required")]
    #[schemars(with = "String")]
    site: Option<HostPattern>,
    /// An address in the site's `listen`. It selects one of several sites that have this host.
    #[schemars(with = "Option<String>")]
    pub listen: Option<SocketAddr>,
    /// Host names, one of which must match. It needs `route-order = "listed"`.
    #[serde(default, deserialize_with = "non_empty")]
    #[schemars(with = "Vec<String>", length(min = 1))]
    pub hosts: Vec<HostPattern>,
    /// The fraction of the matching requests that the route takes, at random. It needs
    /// `route-order = "listed"`.
    #[schemars(with = "Option<f64>", range(min = 0, max = 1))]
    pub share: Option<Share>,
    /// The path to match. With `suffix` or `pattern` it is optional, and limits them to this
    /// prefix.
    path: Option<RoutePath>,
    /// How `path` is compared.
    #[serde(default, rename = "match")]
    pub path_match: PathMatch,
    /// Endings of the path, like ".php", one of which must match.
    #[serde(default, deserialize_with = "non_empty")]
    #[schemars(length(min = 1))]
    suffix: Vec<String>,
    /// A regular expression that the decoded path must match.
    pattern: Option<Pattern>,
    /// Whether `suffix` and `pattern` ignore case.
    #[serde(default)]
    ignore_case: bool,
    /// Whether routes with `suffix` or `pattern` are skipped below this prefix. By default, it
    /// precedes them only if it refuses requests or has its own access control.
    pub skip_patterns: Option<bool>,
    /// A regular expression for decoded paths that the route skips.
    pub except_pattern: Option<Pattern>,
    /// Whether the route is tried before all others. It must respond, redirect or reroute.
    #[serde(default)]
    pub first: bool,
    /// Request methods, one of which must match. GET includes HEAD. "not GET" excludes one.
    #[serde(default, deserialize_with = "non_empty")]
    #[schemars(length(min = 1))]
    pub methods: Vec<MethodCondition>,
    /// Request headers that must all match, as "Name: regular expression" or "not Name: …".
    #[serde(default)]
    pub match_headers: Vec<HeaderCondition>,
    /// Like `match-headers`, for decoded query parameters. The name "*" is the query as sent.
    #[serde(default)]
    pub match_query: Vec<PairCondition>,
    /// Like `match-headers`, for decoded cookies.
    #[serde(default)]
    pub match_cookies: Vec<PairCondition>,
    /// Regular expressions that the path and query must all match as they were sent. "not " negates
    /// one.
    #[serde(default)]
    pub match_uri: Vec<ValueCondition>,
    /// Networks, one of which must contain the client's address. "not 10.0.0.0/8" excludes one.
    #[serde(default, deserialize_with = "non_empty")]
    #[schemars(length(min = 1))]
    pub match_clients: Vec<ClientCondition>,
    /// The scheme that the client must use.
    pub scheme: Option<Scheme>,
    /// Where these requests go. Defaults to the `to` of the next matching route, or of the site.
    pub to: Option<Destination>,
    /// Whether `to` was written with a final slash. It affects only warnings.
    #[serde(skip)]
    pub(super) has_trailing_slash: bool,
    /// Whether to remove `path` from the upstream request.
    #[serde(default)]
    pub(super) strip_prefix: bool,
    /// Whether to undo `strip-prefix` or `rewrite` in the upstream's redirects within the site.
    #[serde(default)]
    pub restore_prefix: bool,
    /// The replacement for `path` in the upstream request.
    rewrite: Option<RoutePath>,
    /// The replacement for the whole path, with an optional query. It may contain `$uri` and the
    /// captures of `pattern`, like `$1`.
    rewrite_uri: Option<Template>,
    /// Whether the route is selected again after `rewrite-uri`.
    #[serde(default)]
    pub reroute: bool,
    /// Whether only an upstream's `X-Accel-Redirect` reaches the route. Clients get 404.
    pub internal: Option<bool>,
}
}

impl RouteRule {
    pub fn site(&self) -> Option<&HostPattern> {
        self.site.as_ref()
    }

    /// Returns the indexes of the `sites` that match the route's `site` and `listen`.
    pub(super) fn owners<'a>(
        &'a self,
        by_host: &'a HashMap<&'a HostPattern, Vec<usize>>,
        sites: &'a [SiteSettings],
    ) -> impl Iterator<Item = usize> {
        let owners = self.site().and_then(|host| by_host.get(host)).into_iter().flatten().copied();
        owners.filter(move |&it| self.listen.is_none_or(|at| sites[it].listen.contains(&at)))
    }

    pub fn path(&self) -> &str {
        self.path.as_ref().map_or("/", |path| &path.0)
    }

    pub fn has_path(&self) -> bool {
        self.path.is_some()
    }

    /// The replacement for [`Self::path`] in the upstream request.
    pub fn rewrite(&self) -> Option<&str> {
        self.rewrite.as_ref().map(|path| &*path.0).or(self.strip_prefix.then_some("/"))
    }

    /// Whether the route may leave some requests for its path to another route.
    pub fn is_conditional(&self) -> bool {
        !(self.methods.is_empty()
            && self.match_headers.is_empty()
            && self.match_query.is_empty()
            && self.match_cookies.is_empty()
            && self.match_uri.is_empty()
            && self.match_clients.is_empty()
            && self.scheme.is_none()
            && self.share.is_none()
            && self.except_pattern.is_none())
    }

    /// Whether the route has `suffix` or `pattern`.
    fn has_pattern(&self) -> bool {
        self.pattern.is_some() || !self.suffix.is_empty()
    }

    fn has_pattern_of(&self, other: &Self) -> bool {
        (&self.pattern, &self.suffix, self.ignore_case)
            == (&other.pattern, &other.suffix, other.ignore_case)
    }

    fn lists(&self) -> AddressLists<'_> {
        AddressLists {
            allow: self.allow.as_deref(),
            deny: self.deny.as_deref(),
            allow_files: &self.allow_files,
            deny_files: &self.deny_files,
        }
    }

    /// Returns the route's own `allow` and `deny`, unless they admit everybody.
    pub fn address_filter(&self) -> Option<AddressFilter> {
        self.lists().filter()
    }

    /// Returns `suffix` or `pattern` as a regular expression.
    pub fn regex(&self) -> Option<String> {
        let flags = if self.ignore_case { "(?i)" } else { "" };
        if let Some(pattern) = &self.pattern {
            return Some(format!("{flags}{}", pattern.as_str()));
        }
        let suffixes: Vec<_> = self.suffix.iter().map(|suffix| regex::escape(suffix)).collect();
        (!suffixes.is_empty()).then(|| format!("{flags}(?:{})$", suffixes.join("|")))
    }

    /// Returns [`Self::regex`] in compiled form, unless it is too large.
    pub fn compiled_regex(&self) -> Option<Pattern> {
        let compiled = self.pattern.as_ref().filter(|_| !self.ignore_case);
        compiled.cloned().or_else(|| self.regex()?.parse().ok())
    }

    /// Returns the settings of a site with the route's keys in their place. For many routes, pass
    /// [`SiteSettings::for_routes`].
    pub fn apply(&self, site: &SiteSettings) -> SiteSettings {
        let mut settings = site.clone();
        if let Some(to) = &self.to {
            settings.to = to.clone();
            settings.body = None;
            settings.fallback = None;
            settings.try_files.clear();
        }
        settings.is_internal = self.internal.unwrap_or(site.is_internal);
        if self.internal == Some(true) {
            // Another page must not be saved under the name of a missing download.
            settings.fallback = None;
            settings.try_files.clear();
        }
        if self.lists().are_set() {
            settings.outer_addresses = self.lists().keep(site.addresses());
            settings.allow = None;
            settings.deny = None;
            settings.allow_files.clear();
            settings.deny_files.clear();
        }
        let replaced = headers::names(&self.add_headers, &self.remove_headers);
        let changed = replaced.clone().chain(headers::names(&self.append_headers, &[]));
        if changed.clone().any(|name| name == STRICT_TRANSPORT_SECURITY) {
            settings.hsts = None;
        }
        headers::cancel(&mut settings.add_headers, &replaced);
        headers::cancel(&mut settings.append_headers, &changed);
        let replaced = headers::names(&self.add_request_headers, &self.remove_request_headers);
        headers::cancel(&mut settings.add_request_headers, &replaced);
        let changed = replaced.chain(headers::names(&self.append_request_headers, &[]));
        headers::cancel(&mut settings.append_request_headers, &changed);
        self.override_keys(&mut settings, |_| false);
        self.bind_captures(&mut settings);
        settings
    }

    /// Returns the route without its request headers and cookies, for requests that have not passed
    /// its access control.
    pub fn without_credentials(&self) -> Self {
        let mut rule = self.clone();
        rule.add_request_headers.clear();
        rule.append_request_headers.clear();
        rule.add_headers.retain(|field| field.name != SET_COOKIE);
        rule.append_headers.retain(|field| field.name != SET_COOKIE);
        rule
    }

    /// Whether the route only sends a path prefix to a separate destination.
    fn is_simple(&self) -> bool {
        let simple = Self {
            site: self.site.clone(),
            path: self.path.clone(),
            to: self.to.clone(),
            has_trailing_slash: self.has_trailing_slash,
            strip_prefix: self.strip_prefix,
            rewrite: self.rewrite.clone(),
            ..Self::default()
        };
        self.path.is_some() && self.to.is_some() && simple == *self
    }

    /// Returns a warning if the route can't match what its author probably meant.
    pub(super) fn warning(&self) -> Option<String> {
        self.syntax_warning().or_else(|| self.rewriting_warning())
    }

    /// Returns a warning if `path` or `suffix` is in the syntax of another router.
    fn syntax_warning(&self) -> Option<String> {
        let path = self.path();
        if path::has_placeholder(path) || self.suffix.iter().any(|it| path::has_placeholder(it)) {
            return Some(format!(
                "{}: placeholders and regular expressions match only themselves here; use \
                 `pattern`, like \"^/users/[^/]+/admin(/|$)\"",
                self.name()
            ));
        }
        let advice = if path.ends_with('*') {
            let prefix = path.trim_end_matches('*');
            let mode = if prefix.ends_with('/') { "" } else { " and match = \"prefix\"" };
            format!("write path = \"{prefix}\"{mode}")
        } else if path.contains('*') || path.ends_with('$') {
            "use `suffix` or `pattern`".to_owned()
        } else if self.suffix.iter().any(|suffix| suffix.contains('*') || suffix.ends_with('$')) {
            "write a suffix like \".php\"".to_owned()
        } else {
            return None;
        };
        Some(format!("{}: * and $ match only themselves; {advice}", self.name()))
    }

    /// Returns a warning if the route has its own `cors`, but its conditions exclude preflights.
    pub(super) fn preflight_warning(&self) -> Option<String> {
        let is_options = |it: &MethodCondition| it.matches(&http::Method::OPTIONS);
        let has_options = match self.methods.iter().find(|it| is_options(it)) {
            Some(condition) => !condition.is_negated,
            None => self.methods.iter().all(|it| it.is_negated),
        };
        (matches!(self.cors, Some(Some(_))) && !has_options).then(|| {
            format!("{}: its `cors` gets no preflights: allow OPTIONS in `methods`", self.name())
        })
    }

    /// Returns the name of the route in messages.
    pub fn name(&self) -> String {
        let matched = match (&self.pattern, self.suffix.first()) {
            (Some(pattern), _) => pattern.as_str(),
            (None, Some(suffix)) => suffix,
            (None, None) => self.path(),
        };
        let scope = match &self.path {
            Some(path) if *path.0 != *matched => format!(" below {}", path.0),
            _ => String::new(),
        };
        format!("route {matched}{scope} of {}", self.site.as_ref().map_or("", HostPattern::as_str))
    }

    /// Returns the reason why the route's keys contradict each other, if they do.
    fn violation(&self) -> Option<&'static str> {
        let has_pattern = self.has_pattern();
        let is_exact = self.path_match == PathMatch::Exact;
        Some(if self.path.is_none() && !has_pattern {
            "it needs `path`, `suffix` or `pattern`; path = \"/\" matches every request"
        } else if self.strip_prefix && self.rewrite.is_some() {
            "strip-prefix and rewrite are mutually exclusive; rewrite = \"/\" also strips the \
             prefix"
        } else if self.restore_prefix
            && (self.rewrite().is_none() || is_exact || self.path() == "/")
        {
            "restore-prefix needs a prefix like path = \"/api\", with strip-prefix or rewrite"
        } else if self.pattern.is_some() && !self.suffix.is_empty() {
            "suffix and pattern are mutually exclusive"
        } else if self.suffix.iter().any(String::is_empty) {
            "a suffix can't be empty"
        } else if has_pattern && is_exact {
            "match = \"exact\" can't be combined with suffix or pattern"
        } else if self.ignore_case && !has_pattern {
            "ignore-case applies only to suffix and pattern"
        } else if self.skip_patterns.is_some() && (has_pattern || is_exact) {
            "skip-patterns applies only to a route for a prefix"
        } else if self.except_pattern.is_some() && is_exact {
            "match = \"exact\" can't be combined with except-pattern"
        } else {
            return self.rewriting_violation();
        })
    }

    /// Returns the reason why the settings contradict every destination that the route can have.
    /// `others` are the destinations of the site's routes.
    fn settings_violation(
        &self,
        mut settings: SiteSettings,
        others: &[&Destination],
    ) -> Option<&'static str> {
        let reason = settings.violation()?;
        if self.to.is_none() && settings.route_order == RouteOrder::Nginx {
            for &to in others {
                settings.to = to.clone();
                settings.body = self.body.clone();
                settings.fallback = self.fallback.clone();
                settings.try_files.clear();
                self.bind_captures(&mut settings);
                settings.violation()?;
            }
        }
        Some(reason)
    }

    /// Returns an error if the route can't have the effect that it was written for.
    fn futility(&self, site: &SiteSettings) -> Option<String> {
        if !self.states_anything() {
            return Some(format!(
                "{}: it changes nothing, because the routes around it still apply. Give it the \
                 `to` and the restrictions that its requests need, such as the site's. Remove it \
                 only if the routes around it are right for them",
                self.name()
            ));
        }
        let warning = self.syntax_warning()?;
        Role::new(self, &self.apply(site), site)
            .protects()
            .then(|| format!("{warning}. As it is written, requests would bypass its restrictions"))
    }
}

impl RoutePath {
    /// Whether it looks like a wildcard, a placeholder or a regular expression.
    pub(crate) fn has_foreign_syntax(&self) -> bool {
        RouteRule { path: Some(self.clone()), ..RouteRule::default() }.syntax_warning().is_some()
    }
}

impl SiteSettings {
    /// Returns these settings with the keys of several routes. A later route overrides an earlier
    /// one. Restrictions don't combine in this way: see [`Combination`].
    pub fn with_routes<'a>(&self, rules: impl Iterator<Item = &'a RouteRule>) -> Self {
        let mut settings = rules.fold(self.clone(), |settings, rule| rule.apply(&settings));
        // A route without `to` may have set these for another destination.
        if !matches!(settings.to, Destination::Files(_)) {
            settings.fallback = None;
            settings.try_files.clear();
        }
        if !settings.to.takes_body() {
            settings.body = None;
        }
        settings
    }
}

/// Checks constraints between routes and sites.
pub(super) fn validate(config: &Config) -> Result<(), Violation> {
    let by_host = config.sites_by_host();
    let sites: Vec<_> = config.sites.iter().map(SiteSettings::for_routes).collect();
    let of_routes = |(_, rules): (_, Vec<_>)| one_of_each_kind(&rules);
    let destinations: Vec<_> = config.sites_with_routes().map(of_routes).collect();
    let mut seen = HashSet::new();
    for (index, route) in config.route_rules.iter().enumerate() {
        let mut owners = route.owners(&by_host, &sites);
        let reason = match (owners.next(), owners.next()) {
            (None, _) if route.listen.is_some() => {
                Some("no [[site]] has this host, and this address in its `listen`")
            }
            (None, _) => Some("no [[site]] has this host"),
            (Some(_), Some(_)) => {
                Some("several sites have this host: set `listen` to an address of one of them")
            }
            (Some(owner), None) => {
                let site = &sites[owner];
                let settings = route.apply(site);
                let is_duplicate = site.route_order == RouteOrder::Nginx
                    && !route.is_conditional()
                    && !route.first
                    && !seen.insert((owner, route.path(), route.path_match, route.regex()));
                route
                    .violation()
                    .or_else(|| route.order_violation(site, &settings))
                    .or(is_duplicate.then_some("this path of the site has a route already"))
                    .or_else(|| route.settings_violation(settings, &destinations[owner]))
            }
        };
        if let Some(reason) = reason {
            return Err(Violation::at_table("route", index, format!("{}: {reason}", route.name())));
        }
    }
    // Listed routes don't combine, and so a bare one has an effect.
    for (site, (_, rules)) in sites.iter().zip(config.sites_with_routes()) {
        let rules = if site.route_order == RouteOrder::Nginx { &rules[..] } else { &[] };
        let nesting = Nesting::new(site, rules);
        for (position, &rule) in rules.iter().enumerate() {
            let refusal = nesting.refusal(position).filter(|refusal| !refusal.is_temporary);
            if let Some(message) = refusal
                .map(|it| it.message)
                .or_else(|| rule.futility(site))
                .or_else(|| nesting.exposure(position))
            {
                let index = config.route_rules.element_offset(rule).unwrap_or_default();
                return Err(Violation::at_table("route", index, message));
            }
        }
    }
    Ok(())
}

/// Returns a directory and a fixed response with a body among the destinations of these routes.
fn one_of_each_kind<'a>(rules: &[&'a RouteRule]) -> Vec<&'a Destination> {
    let all = || rules.iter().filter_map(|rule| rule.to.as_ref());
    let files = all().find(|to| matches!(to, Destination::Files(_)));
    files.into_iter().chain(all().find(|to| to.takes_body())).collect()
}

/// Puts the simple routes before all others, except in listed sites. Such a route then wins over
/// one with the same path and `match = "prefix"`, wherever the file has them.
pub(super) fn put_simple_routes_first(config: &mut Config) {
    let listed = config.sites.iter().filter(|site| site.route_order == RouteOrder::Listed);
    let listed: HashSet<_> = listed.flat_map(|site| &site.host).collect();
    config.route_rules.sort_by_cached_key(|rule| {
        !rule.is_simple() || rule.site().is_some_and(|host| listed.contains(host))
    });
}

/// Limits the caches of the patterns in listed sites, whose routes may come from many tenants.
pub(super) fn limit_pattern_caches(config: &mut Config) {
    let listed = config.sites.iter().filter(|site| site.route_order == RouteOrder::Listed);
    let listed: HashSet<_> = listed.flat_map(|site| &site.host).collect();
    for rule in &mut config.route_rules {
        if rule.site().is_some_and(|host| listed.contains(host)) {
            let headers = rule.match_headers.iter_mut().map(|it| &mut it.value.pattern);
            let query = rule.match_query.iter_mut().map(|it| &mut it.value.pattern);
            rule.pattern.iter_mut().chain(headers).chain(query).for_each(Pattern::limit_cache);
        }
    }
}

/// Deserializes a key that is an `Option` only so that [`RouteRule`] has a default.
fn required<'de, D: Deserializer<'de>>(source: D) -> Result<Option<HostPattern>, D::Error> {
    HostPattern::deserialize(source).map(Some)
}

/// Rejects an empty list, which looks like "none" but would match every request.
fn non_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    source: D,
) -> Result<Vec<T>, D::Error> {
    let items = Vec::deserialize(source)?;
    if items.is_empty() {
        return Err(serde::de::Error::custom("list at least one value, or leave the key out"));
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(keys: &str) -> Result<Config, String> {
        let site = "[[site]]\nhost = 'a.example'\ncert = '/c'\nto = 'http://b'";
        Config::parse(&format!("{site}\n[[route]]\nsite = 'a.example'\n{keys}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn simple_routes_come_first() {
        let first = |keys: &str| {
            let prefix =
                "path = '/a'\nmatch = 'prefix'\nhsts = 'off'\n[[route]]\nsite = 'a.example'";
            let config = parse(&format!("{prefix}\npath = '/a'\nto = 'http://c/'\n{keys}"));
            config.unwrap().route_rules[0].path_match
        };
        assert_eq!(first("strip-prefix = true"), PathMatch::Segments);
        assert_eq!(first("hsts = 'off'"), PathMatch::Prefix);
    }

    #[test]
    fn settings_may_be_meant_for_the_destination_of_another_route() {
        let inner = "[[route]]\nsite = 'a.example'\npath = '/a/b'";
        for (to, key) in [
            ("files:/srv", "fallback = '/index.html'"),
            ("files:/srv", "try-files = ['$uri.html']"),
            ("respond:200", "body = 'a'"),
        ] {
            parse(&format!("path = '/a'\nto = '{to}'\n{inner}\n{key}")).unwrap();
            parse(&format!("path = '/a'\nto = 'http://c'\n{inner}\n{key}")).unwrap_err();
        }
    }

    #[test]
    fn contradictory_keys_are_rejected() {
        for (keys, expected) in [
            ("to = 'http://c'", "needs `path`"),
            ("suffix = ['.a']\npattern = 'a'", "mutually exclusive"),
            ("suffix = ['']", "can't be empty"),
            ("suffix = ['.a']\nmatch = 'exact'", "can't be combined"),
            ("path = '/a'\nignore-case = true", "only to suffix"),
            ("pattern = 'a'\nskip-patterns = true", "only to a route for a prefix"),
            ("pattern = '^/(?!a)'", "look-around"),
            ("pattern = '(a{1000}){1000}'", "size limit"),
            ("path = '/'\nmethods = []", "at least one"),
            ("path = '/'\nmethods = ['GET|POST']", "separately"),
            ("path = '/'\nmatch-headers = ['X-A']", "Name: regular expression"),
            ("path = '/'\nbody = 'a'", "needs a fixed response"),
            ("path = '/'\nto = 'respond:204'\nbody = 'a'", "can't have a body"),
            ("path = '/'\nto = 'respond:101'", "200 to 599"),
            ("path = '/'\nto = 'nowhere'", "no [[upstream]] named"),
            ("path = '/a'", "changes nothing"),
            ("path = '/a'\nmethods = ['PUT']", "changes nothing"),
            ("path = '/admin/*'\nbasic-auth = '/p'", "write path = \"/admin/\""),
            ("path = '/admin/**'\nto = 'respond:403'", "write path = \"/admin/\""),
            ("path = '/a/*'\nallow = []\n[site-defaults]\nallow = []", "bypass its restrictions"),
            ("path = '/login*'\nrate-limits = [{ rate = '1/s' }]", "match = \"prefix\""),
            ("path = '/users/{id}'\nallow = ['::1']", "use `pattern`"),
            ("suffix = ['*.pdf']\ndeny = ['::1']", "a suffix like"),
        ] {
            let error = parse(keys).unwrap_err();
            assert!(error.contains(expected), "{keys}: {error}");
        }
    }
}
