//! Turns a request into all of its paths, and its destination.
//!
//! This step refuses no client. `forward::admission` enforces the checks that a [`Resolution`]
//! lists, and `hsm-proxy explain` prints them.

use std::net::SocketAddr;
use std::sync::Arc;

use http::Uri;
use http::header::{AUTHORIZATION, COOKIE, HeaderName};
use http::uri::PathAndQuery;

use super::handler::Handler;
use super::rate_limits::RateLimiter;
use super::routes::{
    HeldEntries, INVALID, OtherPath, PathAction, PathKind, Peer, RouteEntry, Selection,
};
use super::{Site, Upstream};
use crate::access::AccessControl;
use crate::config::LogTarget;
use crate::files::{Candidate, FileCache, FileServer, Located, Outcome};
use crate::http::authority::host_and_port;
use crate::http::headers::{IdentityHeaders, RequestHead};
use crate::http::path;
use crate::http::policy::{CorsRules, HttpPolicy};
use crate::http::respond::ForwardError;
use crate::http::variables::RequestInfo;
use crate::upstream::ServerGroup;

/// The paths of a request with their routes, and its destination. A route is `None` for the rest of
/// the site.
pub(crate) struct Resolution<'a> {
    site: &'a Site,
    /// The route that provides the destination and the settings.
    route: Option<&'a RouteEntry>,
    others: Vec<OtherPath<'a>>,
    /// The path and query for the destination, if the route has changed them.
    rewritten: Option<PathAndQuery>,
    answer: Answer<'a>,
    /// The policy with the rules for response headers.
    response_policy: &'a HttpPolicy,
    needs_tls: bool,
}

/// The source of the response to an admitted request.
pub(crate) enum Answer<'a> {
    Upstream(&'a Arc<ServerGroup>),
    /// A redirect or a fixed response.
    Handler(&'a Handler),
    File(&'a FileServer, Located),
    /// A redirect to the rewritten path, which has gained a final slash.
    Directory,
}

/// The access control of one route, for one of the request's paths.
pub(crate) struct AccessCheck<'a> {
    site: &'a Site,
    pub(crate) route: Option<&'a RouteEntry>,
    /// The index of the route that has these checks, or inherits them from the site.
    pub(crate) owner: Option<usize>,
    pub(crate) access: &'a AccessControl,
    uri: Uri,
    /// Whether the proxy merges the path's slashes, to rewrite it or to find a file.
    merges_slashes: bool,
}

impl Site {
    /// Gives a request what its routes may see of the client, and removes what they must not see.
    #[inline]
    pub(crate) fn prepare(&self, info: &RequestInfo<'_>, request: &mut RequestHead) {
        if self.is_controlled {
            request.mark_controlled();
        }
        if self.drops_underscore_headers {
            request.remove_identity(&IdentityHeaders::Unusual, &[]);
        }
        if self.routes.has_internal() {
            // With these, a client would make Rack redirect to a path of its choice.
            request.remove(&HeaderName::from_static("x-sendfile-type"));
            request.remove(&HeaderName::from_static("x-accel-mapping"));
        }
        if self.routes.needs_peer() {
            let address = info.connection.remote.ip();
            request.insert_extension(Peer { address, is_https: info.connection.is_https() });
        }
        if self.matches_certificate_headers
            && let Some(identity) = info.identity
        {
            request.write_certificate(identity);
        }
        if let Some(identity) = &self.identity_headers {
            // Access control has yet to check the credentials.
            request.remove_identity(identity, &[AUTHORIZATION, COOKIE]);
        }
    }

    /// Resolves a [prepared](Self::prepare) request, and replaces its URI if it is rerouted.
    /// `is_plain` says that it must be redirected unless its routes serve plain HTTP.
    ///
    /// # Errors
    ///
    /// If one of its paths is ambiguous or invalid.
    #[inline]
    pub(crate) async fn resolve<'a>(
        &'a self,
        request: &mut RequestHead,
        is_plain: bool,
        files: &FileCache,
        held: &'a HeldEntries,
    ) -> Result<Resolution<'a>, ForwardError> {
        let mut resolution = Resolution::new(self, request, is_plain, held)?;
        if let Answer::Handler(handler) = resolution.answer
            && let Some(server) = handler.file_server()
        {
            Box::pin(resolution.find_file(server, files, request, is_plain, held)).await?;
        }
        Ok(resolution)
    }

    /// Returns the policy of a route, or else the site's.
    #[inline]
    pub(crate) fn policy_of<'a>(&'a self, route: Option<&'a RouteEntry>) -> &'a HttpPolicy {
        route.and_then(|route| route.policy.as_ref()).unwrap_or(&self.http)
    }

    #[inline]
    fn upstream_of<'a>(&'a self, route: Option<&'a RouteEntry>) -> &'a Upstream {
        route.map_or(&self.upstream, |entry| &entry.route.upstream)
    }

    #[inline]
    fn access_of<'a>(&'a self, route: Option<&'a RouteEntry>) -> Option<&'a AccessControl> {
        route.map_or(&self.access, |route| &route.access).as_deref()
    }

    /// Returns all checks of a route, each with the index of its owner. Passwords come before
    /// services.
    fn checks_of<'a>(
        &'a self,
        route: Option<&'a RouteEntry>,
    ) -> impl Iterator<Item = (Option<usize>, &'a AccessControl)> {
        let added = route.into_iter().flat_map(|route| &route.added_access);
        let added = added.map(|added| (Some(added.route), &added.access));
        let winner = route.and_then(|route| route.combination.winner);
        let services = added.clone().filter(|(_, access)| access.forward_auth.is_some());
        let others = added.filter(|(_, access)| access.forward_auth.is_none());
        others.chain(self.access_of(route).map(|access| (winner, access))).chain(services)
    }

    fn asks_service(&self, route: Option<&RouteEntry>) -> bool {
        self.checks_of(route).any(|(_, access)| access.forward_auth.is_some())
    }
}

impl<'a> Resolution<'a> {
    /// Resolves all but files.
    #[inline]
    fn new(
        site: &'a Site,
        request: &mut RequestHead,
        is_plain: bool,
        held: &'a HeldEntries,
    ) -> Result<Self, ForwardError> {
        if site.refuses_invalid_paths && !path::is_valid(request.uri.path()) {
            return Err(INVALID);
        }
        let Selection { entry: route, mut path, others } = site.routes.find(request, held)?;
        let needs_tls = is_plain
            && !(site.routes.serves_plain(route)
                && site.routes.serves_all_readings_plain(request, held)
                && others
                    .iter()
                    .all(|it| it.protected_uri().is_none() || site.routes.serves_plain(it.entry)));
        if let PathAction::Reroute(rerouted) = path {
            request.replace_uri(rerouted.0);
            path = rerouted.1;
        }
        let destination = match site.upstream_of(route) {
            Upstream::Http(group) => Answer::Upstream(group),
            Upstream::Handler(handler) => Answer::Handler(handler),
        };
        let (rewritten, answer) = match path {
            PathAction::Keep | PathAction::Reroute(_) => (None, destination),
            PathAction::Rewrite(target) => (Some(target), destination),
            PathAction::Redirect(target) => (Some(target), Answer::Directory),
        };
        let response_policy = site.policy_of(route);
        Ok(Self { site, route, others, rewritten, answer, response_policy, needs_tls })
    }

    /// Finds the file for the request, and adds its own URLs.
    async fn find_file(
        &mut self,
        server: &'a FileServer,
        cache: &FileCache,
        request: &RequestHead,
        is_plain: bool,
        held: &'a HeldEntries,
    ) -> Result<(), ForwardError> {
        let Self { site, route, .. } = *self;
        let mut urls = Vec::new();
        // These describe the last file that was accepted.
        let mut own_urls = Ok(Vec::new());
        let mut is_page = false;
        let is_internal = self.is_internal();
        let may_send = |file: Candidate<'_>| {
            // The upstream has chosen the file, whose own URL is often refused for that reason.
            if is_internal {
                return true;
            }
            if site.routes.has_internal()
                && let Some(owner) = site.routes.internal_owner(route, file, request.uri.path())
            {
                urls.push(owner);
                return false;
            }
            // Without routes, only an authentication service can tell paths apart.
            if site.routes.is_empty() && !(file.is_tried && site.access.is_some()) {
                return true;
            }
            match site.routes.own_urls(route, file, request, held) {
                Ok(mut own) if own.iter().any(|url| matches!(url.kind, PathKind::Withheld(_))) => {
                    urls.append(&mut own);
                    return false;
                }
                own => own_urls = own,
            }
            is_page = file.is_page;
            true
        };
        let is_replaced = route.is_some_and(RouteEntry::rewrites_uri);
        let outcome = server.locate(cache, request, self.rewritten.as_ref(), is_replaced, may_send);
        self.answer = match outcome.await {
            Outcome::Forward(group) => Answer::Upstream(group),
            Outcome::Local(located) => Answer::File(server, located),
        };
        if matches!(self.answer, Answer::File(_, Located::File(_))) {
            let own_urls = own_urls?;
            // In a listed site, a page has the headers of the route that matched the request.
            if let Some(first) = own_urls.first().filter(|_| is_page && !site.routes.are_listed()) {
                self.response_policy = site.policy_of(first.entry);
                if let Upstream::Handler(handler) = site.upstream_of(first.entry)
                    && let Answer::File(_, Located::File(file)) = &mut self.answer
                    && let Some(own) = handler.file_server().filter(|it| !std::ptr::eq(*it, server))
                {
                    file.take_type_from(own);
                }
            }
            urls.extend(own_urls);
        }
        for url in &urls {
            let Some(uri) = url.protected_uri() else { continue };
            self.needs_tls |= is_plain
                && !(site.routes.serves_plain(url.entry)
                    && site.routes.serves_all_readings_plain(&request.with_uri(uri.clone()), held));
            if site.routes.restrictions_of(url.entry).refuses
                && let Upstream::Handler(refusal) = site.upstream_of(url.entry)
            {
                self.answer = Answer::Handler(refusal);
                self.response_policy = site.policy_of(url.entry);
            }
        }
        self.others.extend(urls);
        Ok(())
    }

    #[inline]
    pub(crate) fn route(&self) -> Option<&'a RouteEntry> {
        self.route
    }

    pub(crate) fn other_paths(&self) -> &[OtherPath<'a>] {
        &self.others
    }

    #[inline]
    pub(crate) fn answer(&self) -> &Answer<'a> {
        &self.answer
    }

    /// The path and query for the destination, if the route has changed them.
    #[inline]
    pub(crate) fn rewritten(&self) -> Option<&PathAndQuery> {
        self.rewritten.as_ref()
    }

    /// The policy with the rules for response headers, which a page takes from its own route.
    #[inline]
    pub(crate) fn response_policy(&self) -> &'a HttpPolicy {
        self.response_policy
    }

    /// Whether the request must be redirected to HTTPS.
    #[inline]
    pub(crate) fn needs_tls(&self) -> bool {
        self.needs_tls
    }

    /// Whether the request's own route is `internal`.
    pub(crate) fn is_internal(&self) -> bool {
        self.site.routes.has_internal()
            && self.site.checks_of(self.route).any(|(_, access)| access.is_internal)
    }

    /// Whether the request has only one path, and that has no route. Only the site's checks apply.
    #[inline]
    pub(crate) fn is_unrouted(&self) -> bool {
        self.route.is_none() && self.others.is_empty()
    }

    /// Returns the routes whose `max-requests` applies, if they have one, each once.
    pub(crate) fn layers(&self) -> impl Iterator<Item = &'a RouteEntry> {
        let routes = &self.site.routes;
        let all = self.limiting_routes().flatten().flat_map(|it| &it.combination.layers).copied();
        all.clone().enumerate().filter_map(move |(position, index)| {
            let is_repeated = all.clone().take(position).any(|other| other == index);
            (!is_repeated).then(|| routes.entry(index))
        })
    }

    /// Returns the routes whose limits apply.
    fn limiting_routes(&self) -> impl Iterator<Item = Option<&'a RouteEntry>> + Clone {
        let others = self.others.iter().filter(|other| other.has_limits());
        [self.route].into_iter().chain(others.map(|other| other.entry))
    }

    /// Returns the `rate-limits` of all routes. Some may be repeated.
    pub(crate) fn rate_limits(&self) -> impl Iterator<Item = &'a RateLimiter> {
        let of_site = self.site.rate_limits.as_deref();
        let of_route = move |route: Option<&'a RouteEntry>| {
            route.and_then(|route| route.rate_limits.as_deref()).or(of_site)
        };
        self.limiting_routes().filter_map(of_route).flatten()
    }

    /// Returns the maximum length of the request's body in bytes.
    #[inline]
    pub(crate) fn body_limit(&self) -> u64 {
        let site = self.site;
        let limit = |route| site.policy_of(route).body_bytes.unwrap_or(site.body_bytes);
        let others = self.others.iter().filter(|other| other.has_limits());
        others.fold(limit(self.route), |lowest, other| lowest.min(limit(other.entry)))
    }

    /// Returns the route's `access-log`. A path like `/health/..;/admin` does not escape the log of
    /// its other reading.
    #[inline]
    pub(crate) fn access_log(&self) -> &'a LogTarget {
        let own = &self.site.policy_of(self.route).access_log;
        if !matches!(own, LogTarget::Off) {
            return own;
        }
        let readings = self
            .others
            .iter()
            .filter(|it| matches!(it.kind, PathKind::Reading | PathKind::Rival(_)));
        let mut logs = readings.map(|other| &self.site.policy_of(other.entry).access_log);
        logs.find(|log| **log != LogTarget::Off).unwrap_or(own)
    }

    /// Returns the rules that answer the request, if it is a CORS preflight.
    #[inline]
    pub(crate) fn preflight(&self, request: &RequestHead) -> Option<&'a CorsRules> {
        self.response_policy.cors.as_deref().filter(|_| CorsRules::is_preflight(request))
    }

    /// Whether one of [`Self::access_checks`] may refuse this client.
    #[inline]
    pub(crate) fn needs_access_checks(&self, client: &SocketAddr) -> bool {
        !self.others.is_empty()
            || self.route.is_some_and(|route| !route.added_access.is_empty())
            || self.site.access_of(self.route).is_some_and(|it| !it.admits_by_address(client.ip()))
    }

    /// Returns the access checks in their order. `uri` is that of the resolved request.
    ///
    /// Equal checks are listed once, but a service has its own rules for each path, and is asked
    /// about all that a client could use in place of one another.
    pub(crate) fn access_checks(&self, uri: &Uri) -> Vec<AccessCheck<'a>> {
        let site = self.site;
        let rules = |route| {
            let restrictions = site.routes.restrictions_of(route);
            (&restrictions.access, &restrictions.additions)
        };
        let mut checks = Vec::<AccessCheck<'a>>::new();
        let mut add = |route, uri: &Uri, merges_slashes, is_distinct: bool| {
            let is_distinct = is_distinct && site.asks_service(route);
            let is_repeated = checks.iter().any(|check| {
                rules(check.route) == rules(route) && (!is_distinct || check.uri == *uri)
            });
            for (owner, access) in site.checks_of(route).filter(|_| !is_repeated) {
                let uri = uri.clone();
                checks.push(AccessCheck { site, route, owner, access, uri, merges_slashes });
            }
        };
        let has_service = site.asks_service(self.route);
        let serves_files = site.routes.root_of(self.route).is_some();
        let merges_slashes =
            serves_files || (self.rewritten.is_some() && !matches!(self.answer, Answer::Directory));
        for other in &self.others {
            match &other.kind {
                PathKind::Protected(uri) | PathKind::Rival(uri) => {
                    add(other.entry, uri, true, true);
                }
                PathKind::Rerouted(uri) if has_service => add(self.route, uri, true, true),
                _ => {}
            }
        }
        add(self.route, uri, merges_slashes, true);
        for other in &self.others {
            match &other.kind {
                PathKind::File { uri, is_alias } => add(other.entry, uri, true, *is_alias),
                PathKind::Withheld(uri) => add(other.entry, uri, true, true),
                _ => {}
            }
        }
        checks
    }
}

impl AccessCheck<'_> {
    /// Returns the host and port in the spelling that the rules of an authentication service
    /// expect.
    ///
    /// # Errors
    ///
    /// [`ForwardError::Misdirected`] for the other hosts that the default site gets. Otherwise the
    /// client could choose whose rules apply.
    pub(crate) fn canonical_authority(
        &self,
        info: &RequestInfo<'_>,
    ) -> Result<String, ForwardError> {
        let (host, port) = host_and_port(info.authority);
        let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        if !self.site.has_host(&host) {
            return Err(ForwardError::Misdirected);
        }
        let default = if info.connection.is_https() { 443 } else { 80 };
        Ok(match port.and_then(|port| port.parse::<u16>().ok()).filter(|&port| port != default) {
            None => host,
            Some(port) => format!("{host}:{port}"),
        })
    }

    /// Like [`Self::canonical_authority`], for the path and query.
    ///
    /// # Errors
    ///
    /// [`ForwardError::Ambiguous`] if the path could lead to another resource than it appears to:
    /// the service may exempt `/public/`, and not resolve `/public/../admin`.
    pub(crate) fn canonical_target(&self) -> Result<String, ForwardError> {
        let raw = self.uri.path();
        let has_empty_segment =
            raw.starts_with("//") || (self.merges_slashes && raw.contains("//"));
        let path = path::decode_unreserved(raw)
            .filter(|_| !has_empty_segment && !path::may_have_dot_segments(raw))
            .ok_or_else(|| {
                ForwardError::ambiguous(
                    "forward-auth may not resolve the path as the destination does",
                )
            })?;
        // The target of `OPTIONS *` would otherwise extend the host name.
        let path = path.strip_prefix('/').unwrap_or(&path);
        Ok(self.uri.query().map_or_else(|| format!("/{path}"), |query| format!("/{path}?{query}")))
    }
}
