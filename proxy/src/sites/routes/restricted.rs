//! Finds the guarded routes that a path would match on an upstream that ignores case or a trailing
//! slash.

use std::collections::BTreeMap;

use super::entry::RouteEntry;
use super::patterns::Patterns;
use crate::config::PathMatch;
use crate::http::path::{self, Folded};
use crate::prefix_map::PrefixMap;

/// An index of the routes that refuse requests, or have access control or limits.
pub(super) struct RestrictedRoutes {
    /// The folded paths of those routes, by their indexes.
    scopes: BTreeMap<usize, Scope>,
    /// The routes without a pattern, by folded path without a trailing slash.
    paths: PrefixMap<Vec<usize>>,
    patterns: Patterns,
}

/// The `path` and `match` of a route, for comparisons with folded paths.
struct Scope {
    path: Folded,
    path_match: PathMatch,
}

impl RestrictedRoutes {
    pub(super) fn new(entries: &[RouteEntry]) -> Result<Self, regex::Error> {
        let mut scopes = BTreeMap::new();
        let mut paths = BTreeMap::<_, Vec<_>>::new();
        let mut regexes = Vec::new();
        for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.is_guarded()) {
            let scope = Scope::new(entry);
            match &entry.selector.regex {
                Some(regex) => regexes.extend(fold_regex(regex).map(|regex| (index, regex))),
                None => paths.entry(scope.path.without_slash().to_vec()).or_default().push(index),
            }
            scopes.insert(index, scope);
        }
        Ok(Self { scopes, paths: PrefixMap::new(paths), patterns: Patterns::new(regexes)? })
    }

    /// Returns the indexes of the routes whose path and pattern match. An index may be repeated.
    pub(super) fn matching(&self, path: &Folded) -> Vec<usize> {
        let mut found = self.patterns.matching(path.with_slash());
        if path.is_slash_added() && !found.is_empty() {
            // A pattern like `/$` or `\.php/` is about the slash itself, and not about a place. It
            // is recognized by matching a meaningless path with the same extension.
            let meaningless = [&b"/~/~/~"[..], extension(path.without_slash()), b"/"].concat();
            let about_slash = self.patterns.matching(&meaningless);
            found.retain(|index| about_slash.binary_search(index).is_err());
        }
        let without_slash = path.without_slash();
        if !without_slash.is_empty() {
            found.extend(self.patterns.matching(without_slash));
        }
        found.extend(self.paths.prefixes_of(without_slash).flat_map(|(_, indexes)| indexes));
        found.retain(|index| self.scopes[index].contains(path));
        found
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

/// Returns expressions that together match the folded forms of the paths that `regex` matches.
fn fold_regex(regex: &str) -> impl Iterator<Item = String> + use<> {
    let folded = path::fold_non_ascii(regex.as_bytes());
    let ignoring_case = format!("(?i){}", String::from_utf8_lossy(&folded));
    // Only these can be about case, or fail to compile with `(?i)`. They are also kept as written,
    // because `(?i)[^A-Z]` matches no letter at all.
    let is_special = regex.contains('[') || !regex.is_ascii();
    let is_usable = !is_special || can_ignore_case(regex, &ignoring_case);
    let as_written = is_special.then(|| regex.to_owned());
    is_usable.then_some(ignoring_case).into_iter().chain(as_written)
}

/// Whether a pattern keeps its meaning if case is ignored. `[A-Z]` doesn't: it would match every
/// path with a letter.
fn can_ignore_case(regex: &str, ignoring_case: &str) -> bool {
    let both = Patterns::new(vec![(0, regex.to_owned()), (1, ignoring_case.to_owned())]);
    both.is_ok_and(|both| !(b'a'..=b'z').all(|letter| both.matching(&[b'/', letter]) == [1]))
}

/// Returns the end of the last segment, from its last dot.
fn extension(path: &[u8]) -> &[u8] {
    let start = memchr::memrchr2(b'.', b'/', path).filter(|&index| path[index] == b'.');
    &path[start.unwrap_or(path.len())..]
}
