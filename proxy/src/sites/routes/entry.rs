//! One route or a combination of routes: the requests that it matches, and how it rewrites their
//! paths.

use std::borrow::Cow;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::Path;
use std::sync::Arc;

use http::HeaderValue;

use super::combiner::AddedAccess;
use super::conditions::Conditions;
use crate::access::AccessControl;
use crate::config::{
    Combination, Handling, PathMatch, Pattern, Restrictions, Role, RouteRule, Template,
};
use crate::http::path::{self, Budget, Interpretations};
use crate::http::policy::HttpPolicy;
use crate::per_worker::{PerWorker, copy_value};
use crate::sites::Upstream;
use crate::sites::rate_limits::RateLimiter;
use crate::throttle::SharedBucket;

/// A part of a site.
pub(crate) struct Route {
    /// The prefix of the route's paths. With a trailing slash, it matches only the paths below it;
    /// otherwise also the path itself.
    pub(crate) path: Box<str>,
    /// Where its requests go.
    pub(crate) upstream: Upstream,
    /// The replacement for `path` in requests to the upstream.
    pub(crate) rewrite: Option<Box<str>>,
}

/// A [`Route`] with its conditions and settings, as they apply where no other route matches, or a
/// combination of several routes.
pub(crate) struct RouteEntry {
    pub(crate) route: Route,
    /// The position in the configuration of the route that has this path and selector.
    pub(crate) index: usize,
    pub(crate) combination: Combination,
    pub(super) selector: Selector,
    /// The replacement for the whole path.
    pub(super) rewrite_uri: Option<Template>,
    /// Whether `rewrite` keeps the repeated slashes after the prefix.
    pub(super) keeps_slashes: bool,
    pub(super) restrictions: Restrictions,
    /// `None` if the route agrees with no other one.
    pub(in crate::sites) handling: Option<Arc<Handling>>,
    /// Whether the destination is the site's.
    pub(super) inherits_destination: bool,
    /// See [`Role::only_sends`].
    pub(super) only_sends: bool,
    /// See [`Role::is_exception`].
    pub(super) is_exception: bool,
    /// Whether the route has `skip-patterns = true`.
    pub(super) skips_patterns: bool,
    /// Whether it has `auth-exempt`, which may narrow that of another route.
    states_exemption: bool,
    /// Replaces the site's policy.
    pub(crate) policy: Option<HttpPolicy>,
    /// The route's checks, including those that it inherits from the site.
    pub(crate) access: Option<Box<AccessControl>>,
    pub(crate) added_access: Box<[AddedAccess]>,
    /// Whether it has `match-clients`, but the addresses of clients are not known.
    pub(in crate::sites) matches_unknown_clients: bool,
    /// Whether requests without TLS are served instead of redirected.
    pub(in crate::sites) serves_plain: bool,
    /// Applies in addition to the site's rate limit. A combination has those of its layers instead.
    pub(crate) max_requests: Option<Arc<SharedBucket>>,
    /// Replaces the site's `rate-limits`.
    pub(in crate::sites) rate_limits: Option<Box<[RateLimiter]>>,
    /// The maximum length of a request's body in bytes, whether inherited or not.
    pub(in crate::sites) body_limit: u64,
    /// Whether it may limit requests more than its site does.
    pub(in crate::sites) has_limits: bool,
    /// The value of `X-Forwarded-Prefix`, if the route strips its prefix.
    pub(crate) forwarded_prefix: Option<HeaderValue>,
    prefix_copies: PerWorker<HeaderValue>,
}

/// The conditions of a route, apart from its path.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Selector {
    pub(super) path_match: PathMatch,
    /// Whether the configuration sets `path`, which is optional for a route with a pattern.
    pub(super) has_path: bool,
    pub(super) regex: Option<String>,
    pub(super) skip_patterns: Option<bool>,
    pub(super) except: Option<Pattern>,
    pub(super) is_first: bool,
    pub(super) reroutes: bool,
    pub(super) conditions: Option<Box<Conditions>>,
}

impl RouteEntry {
    /// Creates an entry that matches the segments of the route's path, with the site's settings.
    #[cfg(test)]
    pub(super) fn new(route: Route) -> Self {
        Self::with_selector(route, Selector::default())
    }

    /// `index` is the position of the route in the configuration.
    pub(crate) fn from_rule(
        route: Route,
        (index, rule): (usize, &RouteRule),
        role: &Role,
        restrictions: Restrictions,
    ) -> Self {
        let selector = Selector {
            path_match: rule.path_match,
            has_path: rule.has_path(),
            regex: rule.regex(),
            skip_patterns: rule.skip_patterns,
            except: rule.except_pattern.clone(),
            is_first: rule.first,
            reroutes: rule.reroute,
            conditions: rule.is_conditional().then(|| Box::new(Conditions::new(rule))),
        };
        // The route of the new path decides.
        let restrictions = if rule.reroute { Restrictions::default() } else { restrictions };
        Self {
            index,
            combination: Combination::of_one(index, role),
            restrictions,
            rewrite_uri: rule.rewrite_uri(),
            inherits_destination: rule.to.is_none(),
            only_sends: role.only_sends(),
            is_exception: role.is_exception(),
            skips_patterns: rule.skip_patterns == Some(true),
            states_exemption: rule.auth_exempt.is_some(),
            ..Self::with_selector(route, selector)
        }
    }

    /// Returns an entry that selects and rewrites like this one, and has no settings yet.
    pub(super) fn for_combination(&self, route: Route) -> Self {
        Self {
            index: self.index,
            rewrite_uri: self.rewrite_uri.clone(),
            ..Self::with_selector(route, self.selector.clone())
        }
    }

    fn with_selector(route: Route, selector: Selector) -> Self {
        let prefix = path::encode(route.path.trim_end_matches('/'));
        let is_stripped = route.rewrite.as_deref() == Some("/")
            && selector.path_match != PathMatch::Exact
            && !prefix.is_empty();
        Self {
            forwarded_prefix: HeaderValue::from_bytes(prefix.as_bytes())
                .ok()
                .filter(|_| is_stripped),
            prefix_copies: PerWorker::default(),
            route,
            index: 0,
            combination: Combination::default(),
            selector,
            rewrite_uri: None,
            keeps_slashes: false,
            restrictions: Restrictions::default(),
            handling: None,
            inherits_destination: false,
            only_sends: true,
            is_exception: true,
            skips_patterns: false,
            states_exemption: false,
            policy: None,
            access: None,
            added_access: Box::default(),
            matches_unknown_clients: false,
            serves_plain: false,
            max_requests: None,
            rate_limits: None,
            body_limit: u64::MAX,
            has_limits: false,
        }
    }

    /// Returns a hash of the path and the conditions, which identifies the route across reloads.
    pub(in crate::sites) fn fingerprint(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one((&self.route.path, &self.selector))
    }

    /// Whether some route has won. Otherwise routes only adjust the site's settings.
    pub(super) fn has_winner(&self) -> bool {
        self.combination.winner.is_some()
    }

    /// Whether the winner is a route with `reroute`, which has no checks.
    pub(super) fn only_reroutes(&self) -> bool {
        self.selector.reroutes && self.combination.winner == self.combination.destination
    }

    pub(super) fn needs_tls(&self) -> bool {
        !self.serves_plain && !self.only_reroutes()
    }

    /// Whether a client could gain something by avoiding the route.
    pub(super) fn is_guarded(&self) -> bool {
        self.restrictions != Restrictions::default() || self.has_limits || self.states_exemption
    }

    /// Whether the route only sends requests elsewhere, ahead of the route for their path.
    pub(super) fn diverts(&self) -> bool {
        self.selector.reroutes || (self.selector.is_first && !self.restrictions.refuses)
    }

    /// Returns the route's pattern, or else its path, for messages.
    pub(crate) fn name(&self) -> &str {
        self.selector.regex.as_deref().unwrap_or(&self.route.path)
    }

    /// Whether one of the checks is that of an authentication service.
    pub(super) fn asks_service(&self) -> bool {
        self.restrictions.access.service.is_some()
            || self.added_access.iter().any(|added| added.access.forward_auth.is_some())
    }

    /// Whether the route decides where or under which path its requests are sent.
    pub(super) fn claims_path(&self) -> bool {
        !self.inherits_destination || self.rewrites()
    }

    /// Whether the route changes the path in any way.
    pub(super) fn rewrites(&self) -> bool {
        self.route.rewrite.is_some() || self.rewrites_uri()
    }

    /// Returns a value that is equal for routes that rewrite a path alike.
    pub(super) fn rewriting(&self) -> (Option<(&str, PathMatch, &str)>, Option<&Template>) {
        let Route { path, rewrite, .. } = &self.route;
        let prefix = rewrite.as_deref().map(|rewrite| (&**path, self.selector.path_match, rewrite));
        (prefix, self.rewrite_uri.as_ref())
    }

    /// Returns the root to which the route appends the requested path, if it does.
    pub(super) fn unmapped_root(&self) -> Option<&Path> {
        self.route.upstream.root().filter(|_| !self.rewrites())
    }

    /// Whether the route has `rewrite-uri`.
    pub(crate) fn rewrites_uri(&self) -> bool {
        self.rewrite_uri.is_some()
    }

    /// Whether an interpretation of a request's path matches the route's `except-pattern`.
    pub(super) fn excepts(&self, interpretation: &[u8]) -> bool {
        self.selector.except.as_ref().is_some_and(|except| except.is_match(interpretation))
    }

    /// Whether an interpretation of a request's path matches the route's path.
    pub(super) fn matches_path(&self, interpretation: &[u8]) -> bool {
        self.selector.path_match.matches(self.route.path.as_bytes(), interpretation)
    }

    /// Converts an interpretation of a rewritten path back to the site's path.
    pub(super) fn undo_rewrite(&self, interpretation: &[u8]) -> Option<Vec<u8>> {
        let rewrite = self.route.rewrite.as_deref()?.trim_end_matches('/');
        let rest = interpretation.strip_prefix(rewrite.as_bytes())?;
        let is_below = self.selector.path_match != PathMatch::Exact && rest.len() > 1;
        let path = &self.route.path;
        let path = if rest.starts_with(b"/") { path.trim_end_matches('/') } else { path };
        is_below.then(|| [path.as_bytes(), rest].concat())
    }

    /// Returns the upstream's path for a request that matches this route. `None` if a server could
    /// read it as a path outside of `rewrite`.
    pub(super) fn rewritten(
        &self,
        rewrite: &str,
        requested: &str,
        budget: &Budget,
    ) -> Option<String> {
        let normalized = path::normalize(requested);
        let rest = path::strip_prefix(&normalized, &self.route.path)?;
        let (rewritten, boundary) = match self.selector.path_match {
            PathMatch::Segments if let Some(rest) = self.unmerged_rest(requested) => (
                format!("{}{rest}", path::encode(rewrite.trim_end_matches('/'))),
                PathMatch::Segments,
            ),
            PathMatch::Segments => (join_segments(rewrite, rest, &normalized), PathMatch::Segments),
            PathMatch::Prefix | PathMatch::Exact => {
                (format!("{}{rest}", path::encode(rewrite)), PathMatch::Prefix)
            }
        };
        let is_inside =
            |interpretation: &[u8]| boundary.matches(rewrite.as_bytes(), interpretation);
        let stays_inside = path::is_plain(&rewritten)
            || Interpretations::normalized(&rewritten, budget).ok()?.iter().all(is_inside);
        stays_inside.then_some(rewritten)
    }

    /// Returns the part of a path after the route's, if it has repeated slashes to keep.
    fn unmerged_rest<'a>(&self, requested: &'a str) -> Option<&'a str> {
        let requested =
            Some(requested).filter(|it| self.keeps_slashes && path::has_only_extra_slashes(it))?;
        path::strip_prefix(requested, self.route.path.trim_end_matches('/'))
    }

    /// Returns the calling worker's copy of `forwarded_prefix`.
    #[inline]
    pub(crate) fn local_prefix(&self) -> Option<&HeaderValue> {
        let prefix = self.forwarded_prefix.as_ref()?;
        Some(self.prefix_copies.local(&|| copy_value(prefix)))
    }
}

impl Selector {
    /// Whether the route may leave some requests for its path to another route.
    pub(super) fn is_conditional(&self) -> bool {
        self.conditions.is_some()
    }
}

impl Route {
    /// Converts a path from the upstream, as in `Location`, to the site's path. A path that is not
    /// below `rewrite`, or is already below `path`, stays as it is.
    pub(crate) fn to_public_path<'a>(&self, upstream_path: &'a str) -> Cow<'a, str> {
        let rewrite = self.rewrite.as_deref().map(|rewrite| rewrite.trim_end_matches('/'));
        let suffix = rewrite.and_then(|rewrite| path::strip_prefix(upstream_path, rewrite));
        match suffix.filter(|rest| rest.is_empty() || rest.starts_with('/')) {
            Some(rest) if self.rest_of(upstream_path).is_none() => {
                Cow::Owned(format!("{}{rest}", path::encode(self.path.trim_end_matches('/'))))
            }
            _ => Cow::Borrowed(upstream_path),
        }
    }

    /// Converts a public path to the upstream's path. Returns `None` if the path is ambiguous.
    pub(crate) fn to_upstream_path(&self, public_path: &str) -> Option<String> {
        let normalized = path::normalize(public_path);
        let budget = Budget::new(public_path);
        if Interpretations::normalized(&normalized, &budget).ok()?.iter().count() > 1 {
            return None;
        }
        Some(match (&self.rewrite, self.rest_of(&normalized)) {
            (Some(rewrite), Some(rest)) => join_segments(rewrite, rest, &normalized),
            _ => normalized.into_owned(),
        })
    }

    /// Returns the part of `encoded` that follows the segments of the route's path.
    fn rest_of<'a>(&self, encoded: &'a str) -> Option<&'a str> {
        let rest = path::strip_prefix(encoded, &self.path)?;
        (self.path.ends_with('/') || rest.is_empty() || rest.starts_with('/')).then_some(rest)
    }
}

/// Appends `rest`, the end of `requested`, to `prefix` with one slash between them.
fn join_segments(prefix: &str, rest: &str, requested: &str) -> String {
    let rest = rest.trim_start_matches('/');
    let needs_slash = !prefix.ends_with('/') && (!rest.is_empty() || requested.ends_with('/'));
    format!("{}{}{rest}", path::encode(prefix), if needs_slash { "/" } else { "" })
}
