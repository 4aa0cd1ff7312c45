//! Builds the HTTP side of a site from its settings: destinations, routes, policies and limits.

use std::borrow::Cow;
use std::sync::Arc;

use super::handler::Handler;
use super::plain::{PlainPolicy, own_redirect_port};
use super::rate_limits::{Owner, RateLimiter};
use super::routes::{Combiner, Route, RouteEntry, Routes, SiteParts};
use super::{Site, Upstream};
use crate::access::{AccessControl, PasswordLoader};
use crate::config::{
    Config, Destination, Fallback, ForwardedFile, Handling, Rate, RateLimit, Role, RouteOrder,
    RouteRule, SiteSettings,
};
use crate::file_loader::{Effect, FileLoader};
use crate::files::{ExposedFiles, FileServer, RootOwner};
use crate::header_name::FoldedName;
use crate::http::headers::IdentityHeaders;
use crate::http::policy::{HttpPolicy, error_pages};
use crate::throttle::{SharedBucket, Zones};
use crate::upstream::ServerGroups;

/// The context in which a site is built.
#[derive(Clone, Copy)]
pub(crate) struct SiteBuilder<'a> {
    pub(crate) config: &'a Config,
    /// The site's routes.
    pub(crate) rules: &'a [&'a RouteRule],
    pub(crate) upstreams: &'a ServerGroups,
    pub(crate) passwords: &'a PasswordLoader<'a>,
    pub(crate) files: &'a FileLoader<'a>,
    pub(crate) exposed: &'a ExposedFiles,
    pub(crate) zones: &'a Zones,
    /// Replaces the site's `to`.
    pub(crate) handler: Option<&'a Handler>,
    /// The same site before a reload.
    pub(crate) previous: Option<&'a Site>,
}

/// The patterns of a site's routes can't be compiled together.
#[derive(Debug, thiserror::Error)]
#[error("the patterns of its routes can't be compiled: {0}")]
pub(crate) struct PatternError(#[from] regex::Error);

impl SiteBuilder<'_> {
    /// Sets everything of `site` that determines how its requests are answered. Unusable files are
    /// reported to `self.files`.
    pub(crate) fn build(
        self,
        site: &mut Site,
        settings: &SiteSettings,
    ) -> Result<(), PatternError> {
        let name = settings.name();
        site.unique_name = (name != settings.first_host()).then(|| name.into());
        site.listen.clone_from(&settings.listen);
        site.upstream = self.site_upstream(settings);
        site.http = self.policy(settings);
        site.body_bytes = self.config.limits.body_bytes.map_or(u64::MAX, |size| size as u64);
        let previous = self.previous.and_then(|previous| previous.max_requests.as_ref());
        site.max_requests = settings.max_requests.map(|rate| rate_limiter(rate, previous));
        let has_rate_limits = !settings.rate_limits.is_empty()
            || self.rules.iter().any(|rule| rule.rate_limits.is_some());
        site.rate_limits = has_rate_limits
            .then(|| self.rate_limits(&settings.rate_limits, (settings.name(), None)));
        site.matches_certificate_headers = self.rules.iter().any(|rule| {
            let mut names = rule.match_headers.iter().map(|header| FoldedName::new(&header.name));
            names.any(FoldedName::is_certificate_header)
        });
        site.drops_underscore_headers = settings.drop_underscore_headers;
        site.refuses_invalid_paths = settings.refuse_invalid_paths;
        site.is_controlled = settings.is_controlled;
        if let Some(control) = &self.config.control {
            site.own_certificates = Arc::clone(&control.client_certificates);
        }
        site.access = self.access(settings);
        site.identity_headers = self.identity_headers(settings);
        site.has_tls = settings.has_tls();
        let handling = Arc::new(settings.handling());
        let routes = if self.unknown_load_balancers().next().is_some() {
            let rules: Vec<_> = self.rules.iter().map(|rule| for_all_clients(rule)).collect();
            let rules: Vec<_> = rules.iter().map(Cow::as_ref).collect();
            SiteBuilder { rules: &rules, ..self }.routes(site, settings, &handling)?
        } else {
            self.routes(site, settings, &handling)?
        };
        site.plain = PlainPolicy {
            site_serves: settings.serves_plain(),
            has_exceptions: routes.has_plain_exceptions(),
            redirect_port: own_redirect_port(self.config, settings),
        };
        site.routes = routes.with_site(settings, site.upstream.clone(), handling);
        Ok(())
    }

    fn policy(self, settings: &SiteSettings) -> HttpPolicy {
        let pages = error_pages(settings, self.files).inspect_err(|error| {
            let reason = format!("error-pages: {error}; the built-in pages are used");
            self.files.warn(Effect::Substituted, &reason);
        });
        HttpPolicy::new(settings, pages.unwrap_or_default())
    }

    fn access(self, settings: &SiteSettings) -> Option<Box<AccessControl>> {
        let mut access =
            AccessControl::from_settings(settings, self.upstreams, self.passwords, self.files)?;
        // Streams have no forwarded headers.
        if settings.stream.is_none() && access.uses_addresses() && !self.require_load_balancers() {
            access.distrust_addresses();
        }
        Some(access)
    }

    /// Returns each unusable `accept-forwarded-file` that has no last good version.
    fn unknown_load_balancers(&self) -> impl Iterator<Item = &ForwardedFile> {
        self.config.forwarded_files.iter().filter(|it| it.networks.is_empty())
    }

    /// Returns whether the addresses of clients are known. If not, reports the files.
    fn require_load_balancers(self) -> bool {
        let mut are_known = true;
        for ForwardedFile { path, problem, .. } in self.unknown_load_balancers() {
            let problem = problem.as_deref().unwrap_or_default();
            let reason = format!(
                "{problem}; `auth-exempt` is off, and where it checks addresses, the site answers \
                 503 until {} is repaired",
                path.display()
            );
            self.files.fail(Effect::SomeRefused, &reason);
            are_known = false;
        }
        are_known
    }

    /// `built` has everything but its routes.
    fn routes(
        self,
        built: &Site,
        site: &SiteSettings,
        of_site: &Arc<Handling>,
    ) -> Result<Routes, PatternError> {
        let mut entries = Vec::with_capacity(self.rules.len());
        let mut roles = Vec::with_capacity(self.rules.len());
        let limiters = self.previous.map(|previous| previous.routes.rate_limiters());
        let inherited = site.for_routes();
        for (index, &rule) in self.rules.iter().enumerate() {
            let settings = inherited.with_routes([rule].into_iter());
            let upstream = match rule.to {
                Some(_) => self.upstream(&settings, RootOwner::Route),
                None => self.site_upstream(&settings),
            };
            let rewrite = rule.rewrite().map(Into::into);
            let route = Route { path: rule.path().into(), upstream, rewrite };
            let role = Role::new(rule, &settings, &inherited);
            let mut entry =
                RouteEntry::from_rule(route, (index, rule), &role, settings.restrictions());
            roles.push(role);
            let handling = settings.handling();
            let shared = Some(of_site).filter(|other| ***other == handling).cloned();
            entry.handling = (!rule.reroute).then(|| shared.unwrap_or_else(|| Arc::new(handling)));
            entry.policy.insert(self.policy(&settings)).restores_prefix = rule.restore_prefix;
            entry.access = self.access(&settings);
            if !rule.match_clients.is_empty() && !self.require_load_balancers() {
                entry.access = Some(AccessControl::without_address());
                entry.matches_unknown_clients = !rule.reroute;
            }
            entry.serves_plain = settings.serves_plain();
            entry.body_limit = self.body_limit(&settings);
            entry.has_limits = rule.max_requests.is_some()
                || rule.rate_limits.is_some()
                || entry.body_limit < self.body_limit(site);
            entry.max_requests = rule.max_requests.map(|rate| {
                let previous = limiters.as_ref().and_then(|find| find(&entry));
                rate_limiter(rate, previous.as_ref())
            });
            let limits = rule.rate_limits.as_deref().map(|limits| {
                self.rate_limits(limits, (site.name(), Some((entry.fingerprint(), entry.name()))))
            });
            entry.rate_limits = limits;
            entries.push(entry);
        }
        let body_limit = self.body_limit(site);
        Ok(match site.route_order {
            RouteOrder::Nginx => {
                let combiner =
                    || Combiner::new(self.site_parts(built, inherited), self.rules, roles);
                Routes::from_entries(entries, combiner, site, body_limit)?
            }
            RouteOrder::Listed => {
                Routes::from_list(entries, self.rules, site.restrictions(), body_limit)?
            }
        })
    }

    fn site_parts(self, built: &Site, settings: SiteSettings) -> SiteParts {
        let fallbacks = self.rules.iter().map(|rule| &rule.fallback).chain([&settings.fallback]);
        let fallbacks = fallbacks.flatten().filter_map(Fallback::upstream);
        SiteParts {
            upstream: built.upstream.clone(),
            error_pages: Arc::clone(built.http.error_pages()),
            rate_limits: built.rate_limits.clone().unwrap_or_default(),
            default_body_limit: built.body_bytes,
            fallbacks: fallbacks.map(|to| (to.clone(), self.upstreams.get(to))).collect(),
            trusts_addresses: self.unknown_load_balancers().next().is_none(),
            settings,
        }
    }

    fn rate_limits(self, limits: &[RateLimit], owner: Owner<'_>) -> Box<[RateLimiter]> {
        let global = &self.config.limits;
        limits.iter().map(|limit| RateLimiter::new(limit, owner, global, self.zones)).collect()
    }

    fn body_limit(self, settings: &SiteSettings) -> u64 {
        settings.body_bytes.or(self.config.limits.body_bytes).map_or(u64::MAX, |size| size as u64)
    }

    fn identity_headers(self, site: &SiteSettings) -> Option<IdentityHeaders> {
        let rules = self.rules.iter();
        let of_routes = rules.flat_map(|rule| rule.forward_auth_headers.iter().flatten());
        let headers = site.forward_auth_headers.iter().chain(of_routes);
        IdentityHeaders::new(headers.map(|header| header.to.clone()))
    }

    fn site_upstream(self, settings: &SiteSettings) -> Upstream {
        self.handler
            .cloned()
            .map_or_else(|| self.upstream(settings, RootOwner::Site), Upstream::Handler)
    }

    fn upstream(self, settings: &SiteSettings, owner: RootOwner) -> Upstream {
        match &settings.to {
            Destination::Redirect(redirect) => {
                Upstream::Handler(Handler::redirect(redirect.clone()))
            }
            Destination::Respond(status) => Upstream::Handler(Handler::fixed(*status, settings)),
            Destination::Files(root) => {
                let server = FileServer::new(
                    (root, owner),
                    settings,
                    self.upstreams,
                    self.files,
                    self.exposed,
                );
                Upstream::Handler(Handler::files(server))
            }
            Destination::Server(_) | Destination::Upstream(_) => {
                Upstream::Http(self.upstreams.get(&settings.to))
            }
        }
    }
}

/// Builds the only site of a configuration, without servers and files. The routes stay in their
/// order, and are not validated.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn routes_of(text: &str) -> Routes {
    use crate::access::PasswordFiles;
    use crate::certs::selection::Certificates;
    use crate::upstream::ServerGroup;

    let config: Config = toml::from_str(text).expect("the configuration is valid");
    let mut site =
        Site::new(Vec::new(), Certificates::pending(), Upstream::Http(ServerGroup::empty()));
    let password_files = PasswordFiles::default();
    let builder = SiteBuilder {
        config: &config,
        rules: &config.route_rules.iter().collect::<Vec<_>>(),
        upstreams: &ServerGroups::default(),
        passwords: &password_files.loader(),
        files: &FileLoader::default(),
        exposed: &ExposedFiles::default(),
        zones: &Zones::default(),
        handler: None,
        previous: None,
    };
    builder.build(&mut site, &config.sites[0]).expect("the patterns are valid");
    site.routes
}

/// Makes `match-clients` match everybody, so that nobody escapes the route's refusal.
fn for_all_clients(rule: &RouteRule) -> Cow<'_, RouteRule> {
    let mut rule = Cow::Borrowed(rule);
    if !rule.match_clients.is_empty() {
        rule.to_mut().match_clients =
            ["0.0.0.0/0", "::/0"].into_iter().flat_map(str::parse).collect();
    }
    rule
}

/// Returns a rate limiter. The previous one is reused if the rate is unchanged, so that a reload
/// doesn't grant a fresh burst.
fn rate_limiter(rate: Rate, previous: Option<&Arc<SharedBucket>>) -> Arc<SharedBucket> {
    let unchanged = previous.filter(|bucket| bucket.has_rate(rate));
    unchanged.map_or_else(|| Arc::new(SharedBucket::new(rate)), Arc::clone)
}
