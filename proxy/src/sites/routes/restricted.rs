//! Finds the guarded routes that a path would match on an upstream that ignores case or a trailing
//! slash.

use std::collections::BTreeMap;

use super::caseless::caseless;
use super::entry::RouteEntry;
use super::patterns::Patterns;
use crate::config::PathMatch;
use crate::http::path::{Budget, Folded, TooManyInterpretations};
use crate::prefix_map::PrefixMap;

/// An index of the routes that refuse requests, or have access control or limits.
pub(super) struct RestrictedRoutes {
    /// The folded paths of those routes, by their indexes.
    scopes: BTreeMap<usize, Scope>,
    /// The routes without a pattern, by folded path without a trailing slash.
    paths: PrefixMap<Vec<usize>>,
    patterns: Patterns,
    /// The `except-pattern`s of all routes.
    exceptions: Patterns,
}

/// The `path` and `match` of a route, for comparisons with folded paths.
struct Scope {
    path: Folded,
    path_match: PathMatch,
}

impl RestrictedRoutes {
    pub(super) fn new(
        entries: &[RouteEntry],
        is_restricted: impl Fn(&RouteEntry) -> bool,
    ) -> Result<Self, regex::Error> {
        let mut scopes = BTreeMap::new();
        let mut paths = BTreeMap::<_, Vec<_>>::new();
        let mut regexes = Vec::new();
        for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| is_restricted(entry)) {
            let scope = Scope::new(entry);
            match &entry.selector.regex {
                Some(regex) => regexes.push((index, caseless(regex))),
                None => paths.entry(scope.path.without_slash().to_vec()).or_default().push(index),
            }
            scopes.insert(index, scope);
        }
        let exceptions = entries.iter().enumerate().filter_map(|(index, entry)| {
            Some((index, caseless(entry.selector.except.as_ref()?.as_str())))
        });
        Ok(Self {
            scopes,
            paths: PrefixMap::new(paths),
            patterns: Patterns::new(regexes)?,
            exceptions: Patterns::new(exceptions.collect())?,
        })
    }

    /// Returns the indexes of the routes whose path and pattern match. An index may be repeated.
    pub(super) fn matching(
        &self,
        path: &[u8],
        budget: &Budget,
    ) -> Result<Vec<usize>, TooManyInterpretations> {
        let folded = Folded::new(path);
        let mut found = Vec::new();
        if !self.patterns.is_empty() {
            found = matching_leniently(&self.patterns, path, &folded, budget)?;
        }
        let prefixes = self.paths.prefixes_of(folded.without_slash());
        found.extend(prefixes.flat_map(|(_, indexes)| indexes));
        found.retain(|index| self.scopes[index].contains(&folded));
        Ok(found)
    }

    /// Returns the indexes of all routes, restricted or not, whose `except-pattern` matches.
    pub(super) fn excepting(
        &self,
        path: &[u8],
        budget: &Budget,
    ) -> Result<Vec<usize>, TooManyInterpretations> {
        budget.charge_comparison(path)?;
        matching_leniently(&self.exceptions, path, &Folded::new(path), budget)
    }
}

impl Scope {
    fn new(entry: &RouteEntry) -> Self {
        let path = Folded::new(entry.route.path.as_bytes());
        let path_match = match entry.selector.path_match {
            PathMatch::Prefix if !path.is_slash_added() => PathMatch::Segments,
            path_match => path_match,
        };
        Self { path, path_match }
    }

    fn contains(&self, path: &Folded) -> bool {
        self.path_match.matches(self.path.without_slash(), path.without_slash())
    }
}

/// Returns the routes whose pattern matches a path or its `folded` form.
fn matching_leniently(
    patterns: &Patterns,
    path: &[u8],
    folded: &Folded,
    budget: &Budget,
) -> Result<Vec<usize>, TooManyInterpretations> {
    let is_slash_added = folded.is_slash_added();
    let mut found = matching_patterns(patterns, folded.with_slash(), is_slash_added);
    // A pattern may ask for what folding removes, as `[^a-z]` and `\.php\.` do.
    let unfolded = path.strip_suffix(b"/").unwrap_or(path);
    if unfolded != folded.without_slash() {
        // One pass with the slash, and one without.
        budget.charge_pass(path)?;
        budget.charge_pass(path)?;
        found.extend(matching_patterns(patterns, &[unfolded, b"/"].concat(), is_slash_added));
    }
    Ok(found)
}

/// Returns the routes whose pattern matches a path with or without its trailing slash.
fn matching_patterns(patterns: &Patterns, with_slash: &[u8], is_slash_added: bool) -> Vec<usize> {
    let without_slash = &with_slash[..with_slash.len() - 1];
    let mut found = patterns.matching(with_slash);
    if is_slash_added && !found.is_empty() {
        // A pattern like `/$` or `\.php/` is about the slash itself, and not about a place. It
        // is recognized by matching a meaningless path with the same extension.
        let meaningless = [&b"/~/~/~"[..], extension(without_slash), b"/"].concat();
        let about_slash = patterns.matching(&meaningless);
        found.retain(|index| about_slash.binary_search(index).is_err());
    }
    if !without_slash.is_empty() {
        found.extend(patterns.matching(without_slash));
    }
    found
}

/// Returns the end of the last segment, from its last dot.
fn extension(path: &[u8]) -> &[u8] {
    let start = memchr::memrchr2(b'.', b'/', path).filter(|&index| path[index] == b'.');
    &path[start.unwrap_or(path.len())..]
}
