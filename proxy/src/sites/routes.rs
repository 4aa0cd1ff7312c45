//! Selects the route of a request.
//!
//! Routes match the decoded and normalized path, but the upstream gets the path as the client sent
//! it. So a request is refused if an upstream could read its path as that of another route.

mod entry;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod patterns;
mod prefixes;
mod restricted;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use http::Method;
use http::header::UPGRADE;
use http::request::Parts;
use http::uri::PathAndQuery;

pub use entry::Route;
pub(crate) use entry::RouteEntry;
use patterns::Patterns;
use prefixes::PrefixMap;
use restricted::RestrictedRoutes;

use crate::config::{PathMatch, Restrictions};
use crate::http::path::{self, Interpretations, TooManyInterpretations};
use crate::http::respond::ForwardError;
use crate::sites::Upstream;
use crate::throttle::SharedBucket;

const AMBIGUOUS: ForwardError = ForwardError::BadRequest("the path is ambiguous");

/// The routes of one site.
#[derive(Default)]
pub struct Routes {
    entries: Vec<RouteEntry>,
    paths: PrefixMap<PathRoutes>,
    patterns: Patterns,
    /// Present only if some requests of the site are restricted differently from others.
    restricted: Option<RestrictedRoutes>,
    /// The restrictions of requests that match no route.
    site_restrictions: Restrictions,
}

/// The indexes of the routes for one path. Conditional routes come first.
#[derive(Default)]
struct PathRoutes {
    exact: Vec<usize>,
    prefix: Vec<usize>,
    /// The routes to an upstream whose path is this one with a trailing slash.
    directory: Vec<usize>,
}

/// The route of a request, and what to do with its path.
pub(crate) struct Selection<'a> {
    pub(crate) entry: Option<&'a RouteEntry>,
    pub(crate) path: PathAction,
}

pub(crate) enum PathAction {
    Keep,
    /// The upstream gets this path and query.
    Rewrite(PathAndQuery),
    /// The client is redirected to this path and query.
    Redirect(PathAndQuery),
}

/// The search for the route of one request. A route is identified by its index, and the rest of the
/// site by `None`.
struct Lookup<'a, 'r> {
    routes: &'a Routes,
    request: &'r Parts,
    /// Whether the request meets the conditions of a route. Each interpretation of the path needs
    /// this.
    accepted: RefCell<BTreeMap<usize, bool>>,
}

impl Routes {
    /// Creates routes that match by prefix. The longest one wins.
    pub fn new(routes: Vec<Route>) -> Self {
        let entries: Vec<_> = routes.into_iter().map(RouteEntry::new).collect();
        Self { paths: index_paths(&entries), entries, ..Self::default() }
    }

    /// Indexes the routes of a site, given in the order of the configuration.
    pub(super) fn from_entries(
        entries: Vec<RouteEntry>,
        site_restrictions: Restrictions,
    ) -> Result<Self, regex::Error> {
        let regexes = entries
            .iter()
            .enumerate()
            .filter_map(|(index, entry)| Some((index, entry.selector.regex.clone()?)));
        let is_uniform = entries.iter().all(|entry| entry.restrictions == site_restrictions);
        Ok(Self {
            paths: index_paths(&entries),
            patterns: Patterns::new(regexes.collect())?,
            restricted: (!is_uniform).then(|| RestrictedRoutes::new(&entries)).transpose()?,
            entries,
            site_restrictions,
        })
    }

    /// Returns the route of a request.
    ///
    /// # Errors
    ///
    /// [`ForwardError::BadRequest`] if servers could read the path differently, and the
    /// interpretations belong to different routes.
    #[inline]
    pub(crate) fn find(&self, request: &Parts) -> Result<Selection<'_>, ForwardError> {
        if self.entries.is_empty() {
            return Ok(Selection { entry: None, path: PathAction::Keep });
        }
        Lookup { routes: self, request, accepted: RefCell::default() }.select()
    }

    /// Returns the rate limiter of the route that matches the same requests as `entry`.
    #[allow(clippy::mutable_key_type, reason = "patterns are hashed by their text")]
    pub(super) fn rate_limiters(&self) -> impl Fn(&RouteEntry) -> Option<Arc<SharedBucket>> {
        let limited = self.entries.iter().rev().filter_map(|entry| {
            Some(((&*entry.route.path, &entry.selector), entry.max_requests.as_ref()?))
        });
        let limiters: std::collections::HashMap<_, _> = limited.collect();
        move |entry: &RouteEntry| {
            limiters.get(&(&*entry.route.path, &entry.selector)).copied().cloned()
        }
    }

    /// Whether a route with a pattern takes precedence over the longest prefix route. By default,
    /// a route for `.jpg` must not expose the images below a restricted `/admin`.
    fn overrides(&self, pattern: usize, prefix: usize) -> bool {
        let pattern = &self.entries[pattern];
        let prefix = &self.entries[prefix];
        if let Some(skip_patterns) = prefix.selector.skip_patterns {
            return !skip_patterns;
        }
        let is_nested =
            pattern.selector.has_path && prefix.matches_path(pattern.route.path.as_bytes());
        let has_own_restrictions = prefix.restrictions.refuses
            || ![&Restrictions::default(), &self.site_restrictions, &pattern.restrictions]
                .contains(&&prefix.restrictions);
        pattern.restrictions.refuses || is_nested || !has_own_restrictions
    }

    /// Whether a path matches the path and the pattern of a route, whichever route wins.
    fn matches(&self, index: usize, path: &[u8]) -> bool {
        let entry = &self.entries[index];
        entry.matches_path(path)
            && (entry.selector.regex.is_none() || self.patterns.matching(path).contains(&index))
    }

    fn restrictions(&self, index: Option<usize>) -> &Restrictions {
        index.map_or(&self.site_restrictions, |index| &self.entries[index].restrictions)
    }
}

impl<'a> Lookup<'a, '_> {
    fn select(&self) -> Result<Selection<'a>, ForwardError> {
        let Self { routes, request, .. } = *self;
        // `OPTIONS *` has no path.
        let raw = Some(request.uri.path()).filter(|path| path.starts_with('/'));
        let Some(raw) = raw else { return Ok(Selection { entry: None, path: PathAction::Keep }) };
        let interpretations =
            (!path::is_plain(raw)).then(|| Interpretations::normalized(raw)).transpose()?;
        let mut interpretations = interpretations.iter().flat_map(Interpretations::iter);
        let path = interpretations.next().unwrap_or(raw.as_bytes());
        let index = self.route_of(path);
        if interpretations.any(|other| self.route_of(other) != index) {
            return Err(AMBIGUOUS);
        }
        let selection = |index: Option<usize>, path| Selection {
            entry: index.map(|index| &routes.entries[index]),
            path,
        };
        if routes.restrictions(index).refuses {
            return Ok(selection(index, PathAction::Keep));
        }
        let entry = index.map(|index| &routes.entries[index]);
        let action = entry.map(|entry| path_action(entry, raw, path, request)).transpose()?;
        let action = action.unwrap_or(PathAction::Keep);
        let Some(restricted) = &routes.restricted else { return Ok(selection(index, action)) };

        let mut interpretations = Interpretations::unnormalized(raw)?;
        if let (Some(entry), PathAction::Rewrite(target)) = (entry, &action) {
            // The upstream reads the rewritten path, which may be ambiguous in new ways.
            let rewritten = Interpretations::unnormalized(target.path())?;
            interpretations.extend(
                rewritten.iter().filter_map(|interpretation| entry.undo_rewrite(interpretation)),
            );
        }
        for interpretation in interpretations.iter() {
            if let Some(bypassed) = self.bypassed(restricted, index, path, interpretation).next() {
                let is_refusal = routes.restrictions(bypassed).refuses;
                return is_refusal.then(|| selection(bypassed, PathAction::Keep)).ok_or(AMBIGUOUS);
            }
        }
        Ok(selection(index, action))
    }

    /// Returns the route for one interpretation of a path, in nginx's order: an exact path, the
    /// first pattern, the longest prefix.
    fn route_of(&self, path: &[u8]) -> Option<usize> {
        let Routes { entries, paths, patterns, .. } = self.routes;
        let accepts = |index: &usize| self.accepts(*index);
        let matches = |index: &usize| entries[*index].matches_path(path) && accepts(index);
        let mut prefixes = paths.prefixes_of(path);
        if let Some((_, routes)) = prefixes.clone().next().filter(|(key, _)| *key == path) {
            let exact = routes.exact.iter().copied().find(accepts);
            let directory = routes.directory.iter().copied().find(accepts);
            if let Some(index) = exact.or(directory.filter(|_| !routes.prefix.iter().any(accepts)))
            {
                return Some(index);
            }
        }
        let longest = prefixes.find_map(|(_, routes)| routes.prefix.iter().copied().find(matches));
        let wins = |index: &usize| longest.is_none_or(|other| self.routes.overrides(*index, other));
        patterns.matching(path).into_iter().filter(wins).find(matches).or(longest)
    }

    /// Returns the routes whose restrictions the request would bypass on an upstream that reads its
    /// path as `interpretation`. The request has the normalized `path`, and the route `selected`.
    fn bypassed(
        &self,
        restricted: &RestrictedRoutes,
        selected: Option<usize>,
        path: &[u8],
        interpretation: &[u8],
    ) -> impl Iterator<Item = Option<usize>> {
        let routes = self.routes;
        let is_selected_exactly = interpretation == path
            && selected.is_some_and(|index| routes.entries[index].route.path.as_bytes() == path);
        let mut loose_matches = if is_selected_exactly {
            Vec::new()
        } else {
            restricted.matching(&routes.entries, interpretation)
        };
        loose_matches.retain(|&index| {
            // A route that matches both paths literally has already lost on precedence.
            let lost_on_precedence =
                routes.matches(index, path) && routes.matches(index, interpretation);
            !lost_on_precedence && self.accepts(index)
        });
        let winner = (interpretation != path).then(|| self.route_of(interpretation));
        winner.into_iter().chain(loose_matches.into_iter().map(Some)).filter(move |&other| {
            let restrictions = routes.restrictions(other);
            ![&Restrictions::default(), routes.restrictions(selected)].contains(&restrictions)
        })
    }

    fn accepts(&self, index: usize) -> bool {
        let RouteEntry { selector, restrictions, .. } = &self.routes.entries[index];
        let evaluate = || selector.accepts(self.request, *restrictions != Restrictions::default());
        !selector.is_conditional()
            || *self.accepted.borrow_mut().entry(index).or_insert_with(evaluate)
    }
}

impl From<TooManyInterpretations> for ForwardError {
    fn from(_: TooManyInterpretations) -> Self {
        AMBIGUOUS
    }
}

/// Indexes the routes without a pattern by their paths.
fn index_paths(entries: &[RouteEntry]) -> PrefixMap<PathRoutes> {
    let mut indexes: Vec<_> =
        (0..entries.len()).filter(|&index| entries[index].selector.regex.is_none()).collect();
    indexes.sort_by_key(|&index| !entries[index].selector.is_conditional());
    let mut paths = BTreeMap::<_, PathRoutes>::new();
    for index in indexes {
        let RouteEntry { route, selector, .. } = &entries[index];
        let key = route.path.as_bytes().to_vec();
        if let (Some(directory), Upstream::Http(_)) = (key.strip_suffix(b"/"), &route.upstream) {
            paths.entry(directory.to_vec()).or_default().directory.push(index);
        }
        let routes = paths.entry(key).or_default();
        match selector.path_match {
            PathMatch::Exact => routes.exact.push(index),
            PathMatch::Segments | PathMatch::Prefix => routes.prefix.push(index),
        }
    }
    PrefixMap::new(paths)
}

/// Decides what happens to the path of a request for `entry`. `path` is the normalized form of
/// `raw`.
fn path_action(
    entry: &RouteEntry,
    raw: &str,
    path: &[u8],
    request: &Parts,
) -> Result<PathAction, ForwardError> {
    let route = &entry.route;
    let with_query = |path: String| {
        let target = match request.uri.query() {
            Some(query) => format!("{path}?{query}"),
            None => path,
        };
        PathAndQuery::try_from(target)
            .map_err(|_| ForwardError::BadRequest("the path is not valid"))
    };
    // Without the slash, the relative links of an application's start page would leave the route.
    let is_start_page = entry.forwarded_prefix.is_some()
        && entry.selector.path_match == PathMatch::Segments
        && matches!(route.upstream, Upstream::Http(_))
        && (request.method == Method::GET || request.method == Method::HEAD)
        && !request.headers.contains_key(UPGRADE)
        && path == route.path.trim_end_matches('/').as_bytes();
    if is_start_page || path.len() < route.path.len() {
        let directory = format!("{}/", path::encode(route.path.trim_end_matches('/')));
        return with_query(directory).map(PathAction::Redirect);
    }
    match &route.rewrite {
        Some(rewrite) => {
            with_query(entry.rewritten(rewrite, raw).ok_or(AMBIGUOUS)?).map(PathAction::Rewrite)
        }
        None => Ok(PathAction::Keep),
    }
}
