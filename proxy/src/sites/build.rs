//! Builds the HTTP side of a site from its settings: destinations, routes, policies and limits.

use std::sync::Arc;

use super::handler::Handler;
use super::routes::{Route, RouteEntry, Routes};
use super::{Site, Upstream};
use crate::access::{AccessControl, PasswordFileError, PasswordLoader};
use crate::config::{Config, Destination, Rate, SiteSettings};
use crate::files::FileServer;
use crate::http::headers::IdentityHeaders;
use crate::http::policy::{ErrorPageError, HttpPolicy};
use crate::throttle::SharedBucket;
use crate::upstream::ServerGroups;

/// The context in which a site is built.
#[derive(Clone, Copy)]
pub(crate) struct SiteBuilder<'a> {
    pub(crate) config: &'a Config,
    pub(crate) upstreams: &'a ServerGroups,
    pub(crate) passwords: &'a PasswordLoader<'a>,
    /// Replaces the site's `to`.
    pub(crate) handler: Option<&'a Handler>,
    /// The same site before a reload.
    pub(crate) previous: Option<&'a Site>,
}

/// Why a site's settings can't be served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SiteError {
    #[error(transparent)]
    ErrorPage(#[from] ErrorPageError),
    #[error(transparent)]
    PasswordFile(#[from] PasswordFileError),
    #[error("the patterns of its routes can't be compiled: {0}")]
    Patterns(#[from] regex::Error),
}

impl SiteBuilder<'_> {
    /// Sets everything of `site` that determines how its requests are answered.
    pub(crate) fn build(self, site: &mut Site, settings: &SiteSettings) -> Result<(), SiteError> {
        site.upstream = self.site_upstream(settings);
        site.http = HttpPolicy::from_settings(settings)?;
        site.body_bytes = self.config.limits.body_bytes.map_or(u64::MAX, |size| size as u64);
        let previous = self.previous.and_then(|previous| previous.max_requests.as_ref());
        site.max_requests = settings.max_requests.map(|rate| rate_limiter(rate, previous));
        site.access = AccessControl::from_settings(settings, self.upstreams, self.passwords)?;
        site.identity_headers = self.identity_headers(settings);
        site.routes = self.routes(settings, &site.http)?;
        Ok(())
    }

    fn routes(self, site: &SiteSettings, site_policy: &HttpPolicy) -> Result<Routes, SiteError> {
        let mut entries = Vec::new();
        for rule in self.config.routes_of(site) {
            let settings = rule.apply(site);
            let upstream = match rule.to {
                Some(_) => self.upstream(&settings),
                None => self.site_upstream(&settings),
            };
            let rewrite = rule.rewrite().map(Into::into);
            let route = Route { path: rule.path().into(), upstream, rewrite };
            let mut entry = RouteEntry::from_rule(route, &rule, settings.restrictions());
            let inherited = rule.error_pages.is_none().then_some(site_policy);
            entry.policy = Some(HttpPolicy::with_error_pages_of(&settings, inherited)?);
            entry.access = AccessControl::from_settings(&settings, self.upstreams, self.passwords)?;
            entry.max_requests = rule.max_requests.map(|rate| {
                let previous = self.previous.and_then(|site| site.routes.rate_limiter_of(&entry));
                rate_limiter(rate, previous)
            });
            entries.push(entry);
        }
        Ok(Routes::from_entries(entries, site.restrictions())?)
    }

    fn identity_headers(self, site: &SiteSettings) -> Option<IdentityHeaders> {
        let rules = self.config.route_rules.iter().filter(|rule| rule.belongs_to(site));
        let of_routes = rules.flat_map(|rule| rule.forward_auth_headers.iter().flatten());
        let headers = site.forward_auth_headers.iter().chain(of_routes);
        IdentityHeaders::new(headers.map(|header| header.to.clone()))
    }

    fn site_upstream(self, settings: &SiteSettings) -> Upstream {
        self.handler.cloned().map_or_else(|| self.upstream(settings), Upstream::Handler)
    }

    fn upstream(self, settings: &SiteSettings) -> Upstream {
        match &settings.to {
            Destination::Redirect(redirect) => {
                Upstream::Handler(Handler::redirect(redirect.clone()))
            }
            Destination::Respond(status) => Upstream::Handler(Handler::fixed(*status, settings)),
            Destination::Files(root) => {
                Upstream::Handler(Handler::files(FileServer::new(root, settings, self.upstreams)))
            }
            Destination::Server(_) | Destination::Upstream(_) => {
                Upstream::Http(self.upstreams.get(&settings.to))
            }
        }
    }
}

/// Returns a rate limiter. The previous one is reused if the rate is unchanged, so that a reload
/// doesn't grant a fresh burst.
fn rate_limiter(rate: Rate, previous: Option<&Arc<SharedBucket>>) -> Arc<SharedBucket> {
    let unchanged = previous.filter(|bucket| bucket.has_rate(rate));
    unchanged.map_or_else(|| Arc::new(SharedBucket::new(rate)), Arc::clone)
}
