//! Selects the route of a request.
//!
//! Routes match the decoded and normalized path, but the upstream gets the path as the client sent
//! it. So a request is refused if an upstream could read its path as that of another route.

mod entry;
mod prefixes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use http::Method;
use http::header::UPGRADE;
use http::request::Parts;
use http::uri::PathAndQuery;
use regex::bytes::{RegexSet, RegexSetBuilder};

pub use entry::Route;
pub(crate) use entry::RouteEntry;
use prefixes::PrefixMap;

use crate::config::{PathMatch, Restrictions};
use crate::http::path::{self, Readings, TooManyReadings};
use crate::http::respond::ForwardError;
use crate::sites::Upstream;
use crate::throttle::SharedBucket;

/// The limit for each worker's cache of pattern states, in bytes. It grows on demand.
const MAX_PATTERN_CACHE: usize = 32 * 1024 * 1024;

const AMBIGUOUS: ForwardError = ForwardError::BadRequest("the path is ambiguous");

/// The routes of one site.
#[derive(Default)]
pub struct Routes {
    entries: Vec<RouteEntry>,
    paths: PrefixMap<PathRoutes>,
    /// The regular expressions of the routes that have one, and the indexes of those routes.
    patterns: Option<(RegexSet, Vec<usize>)>,
    /// Like `paths`, with [folded](path::fold) keys. Present only if some requests of the site are
    /// restricted differently from others.
    folded_paths: Option<PrefixMap<PathRoutes>>,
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

impl Routes {
    /// Creates routes that match by prefix. The longest one wins.
    pub fn new(routes: Vec<Route>) -> Self {
        let entries: Vec<_> = routes.into_iter().map(RouteEntry::new).collect();
        Self { paths: index_paths(&entries, <[u8]>::to_vec), entries, ..Self::default() }
    }

    /// Indexes the routes of a site, given in the order of the configuration.
    pub(super) fn from_entries(
        entries: Vec<RouteEntry>,
        site_restrictions: Restrictions,
    ) -> Result<Self, regex::Error> {
        let (indexes, regexes): (Vec<_>, Vec<_>) = entries
            .iter()
            .enumerate()
            .filter_map(|(index, entry)| Some((index, entry.selector.regex.as_deref()?)))
            .unzip();
        let mut builder = RegexSetBuilder::new(regexes);
        // The size of each pattern is limited when it is parsed.
        builder.size_limit(usize::MAX).dfa_size_limit(MAX_PATTERN_CACHE);
        builder.unicode(false).dot_matches_new_line(true);
        let patterns = if indexes.is_empty() { None } else { Some((builder.build()?, indexes)) };
        let is_uniform = entries.iter().all(|entry| entry.restrictions == site_restrictions);
        Ok(Self {
            paths: index_paths(&entries, <[u8]>::to_vec),
            folded_paths: (!is_uniform).then(|| index_paths(&entries, path::fold)),
            entries,
            patterns,
            site_restrictions,
        })
    }

    /// Returns the route of a request.
    ///
    /// # Errors
    ///
    /// [`ForwardError::BadRequest`] if servers could read the path differently, and the readings
    /// belong to different routes.
    #[inline]
    pub(crate) fn find(&self, request: &Parts) -> Result<Selection<'_>, ForwardError> {
        if self.entries.is_empty() {
            return Ok(Selection { entry: None, path: PathAction::Keep });
        }
        self.select(request)
    }

    /// Returns the rate limiter of the route that matches the same requests as `entry`.
    pub(super) fn rate_limiter_of(&self, entry: &RouteEntry) -> Option<&Arc<SharedBucket>> {
        let is_same = |other: &&RouteEntry| {
            other.route.path == entry.route.path && other.selector == entry.selector
        };
        self.entries.iter().find(is_same)?.max_requests.as_ref()
    }

    fn select(&self, request: &Parts) -> Result<Selection<'_>, ForwardError> {
        // `OPTIONS *` has no path.
        let raw = Some(request.uri.path()).filter(|path| path.starts_with('/'));
        let Some(raw) = raw else { return Ok(Selection { entry: None, path: PathAction::Keep }) };
        let readings = (!path::is_plain(raw)).then(|| Readings::normalized(raw)).transpose()?;
        let mut readings = readings.iter().flat_map(Readings::iter);
        let path = readings.next().unwrap_or(raw.as_bytes());
        let mut index = self.lookup(&self.paths, path, request);
        if readings.any(|other| self.lookup(&self.paths, other, request) != index) {
            return Err(AMBIGUOUS);
        }
        if let Some(folded_paths) = &self.folded_paths
            && !self.restrictions(index).refuses
            && let Some(bypassed) = self.bypassed(folded_paths, index, raw, request)?
        {
            if !self.restrictions(bypassed).refuses {
                return Err(AMBIGUOUS);
            }
            index = bypassed;
        }
        let entry = index.map(|index| &self.entries[index]);
        let action = match entry.filter(|entry| !entry.restrictions.refuses) {
            Some(entry) => path_action(entry, raw, path, request)?,
            None => PathAction::Keep,
        };
        Ok(Selection { entry, path: action })
    }

    /// Returns the index of the route for one reading of a path, in nginx's order: an exact path,
    /// the first pattern, the longest prefix.
    fn lookup(&self, paths: &PrefixMap<PathRoutes>, path: &[u8], request: &Parts) -> Option<usize> {
        let accepts = |index: &usize| self.entries[*index].selector.accepts(request);
        let mut prefixes = paths.prefixes_of(path);
        if let Some((_, routes)) = prefixes.clone().next().filter(|(key, _)| *key == path) {
            let exact = routes.exact.iter().copied().find(accepts);
            let directory = routes.directory.iter().copied().find(accepts);
            if let Some(index) = exact.or(directory.filter(|_| !routes.prefix.iter().any(accepts)))
            {
                return Some(index);
            }
        }
        let longest = prefixes.find_map(|(key, routes)| {
            let matches =
                |index: &usize| self.entries[*index].selector.path_match.matches(key, path);
            routes.prefix.iter().copied().filter(matches).find(accepts)
        });
        let Some((set, indexes)) = &self.patterns else { return longest };
        let matches = set.matches(path);
        if !matches.matched_any() {
            return longest;
        }
        let applies = |index: &usize| {
            let RouteEntry { route, selector, .. } = &self.entries[*index];
            selector.path_match.matches(route.path.as_bytes(), path)
                && longest.is_none_or(|prefix| self.overrides(*index, prefix))
        };
        matches.iter().map(|number| indexes[number]).filter(applies).find(accepts).or(longest)
    }

    /// Whether a route with a pattern takes precedence over the longest prefix route. By default,
    /// a route for `.jpg` must not open the images below a restricted `/admin`.
    fn overrides(&self, pattern: usize, prefix: usize) -> bool {
        let pattern = &self.entries[pattern];
        let prefix = &self.entries[prefix];
        match prefix.selector.skip_patterns {
            Some(skip_patterns) => !skip_patterns,
            None => {
                pattern.restrictions.refuses
                    || pattern.route.path.starts_with(&*prefix.route.path)
                    || [&Restrictions::default(), &self.site_restrictions, &pattern.restrictions]
                        .contains(&&prefix.restrictions)
            }
        }
    }

    /// Looks for a restricted part of the site that a request for `raw` could reach without the
    /// restriction, on an upstream that doesn't normalize paths, or ignores case or a trailing
    /// slash. Returns the index of its route, which is `None` for the rest of the site.
    #[expect(clippy::option_option, reason = "a route's index is optional everywhere")]
    fn bypassed(
        &self,
        folded_paths: &PrefixMap<PathRoutes>,
        selected: Option<usize>,
        raw: &str,
        request: &Parts,
    ) -> Result<Option<Option<usize>>, TooManyReadings> {
        let is_bypassed = |other: &Option<usize>| {
            let restrictions = self.restrictions(*other);
            *restrictions != Restrictions::default() && restrictions != self.restrictions(selected)
        };
        let needs_whole_path = |index: &usize| {
            let selector = &self.entries[*index].selector;
            selector.path_match == PathMatch::Exact || selector.regex.is_some()
        };
        let readings = (!path::is_plain(raw)).then(|| Readings::unnormalized(raw)).transpose()?;
        let plain = readings.is_none().then_some(raw.as_bytes());
        Ok(readings.iter().flat_map(Readings::iter).chain(plain).find_map(|reading| {
            let folded = path::fold(reading);
            let without_slash = folded.strip_suffix(b"/").filter(|path| !path.is_empty());
            let without_slash = without_slash
                .and_then(|path| self.lookup(folded_paths, path, request))
                .filter(needs_whole_path);
            // Folding may also keep a path from matching the selected pattern. That is no bypass.
            let folded = self.lookup(folded_paths, &folded, request).filter(|&index| {
                let pattern =
                    selected.filter(|&index| self.entries[index].selector.regex.is_some());
                needs_whole_path(&index)
                    || pattern.is_none_or(|other| !self.overrides(other, index))
            });
            let routes = folded.into_iter().chain(without_slash).map(Some);
            std::iter::once(self.lookup(&self.paths, reading, request))
                .chain(routes)
                .find(is_bypassed)
        }))
    }

    fn restrictions(&self, index: Option<usize>) -> &Restrictions {
        index.map_or(&self.site_restrictions, |index| &self.entries[index].restrictions)
    }
}

impl From<TooManyReadings> for ForwardError {
    fn from(_: TooManyReadings) -> Self {
        AMBIGUOUS
    }
}

/// Indexes the routes without a pattern by the key that `key_of` makes of their paths.
fn index_paths(entries: &[RouteEntry], key_of: fn(&[u8]) -> Vec<u8>) -> PrefixMap<PathRoutes> {
    let mut indexes: Vec<_> =
        (0..entries.len()).filter(|&index| entries[index].selector.regex.is_none()).collect();
    indexes.sort_by_key(|&index| !entries[index].selector.is_conditional());
    let mut paths = BTreeMap::<_, PathRoutes>::new();
    for index in indexes {
        let RouteEntry { route, selector, .. } = &entries[index];
        let key = key_of(route.path.as_bytes());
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
