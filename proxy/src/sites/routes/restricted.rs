//! Finds the restricted routes that a path would match on an upstream that ignores case or a
//! trailing slash.

use std::collections::BTreeMap;

use super::entry::RouteEntry;
use super::patterns::Patterns;
use super::prefixes::PrefixMap;
use crate::config::{PathMatch, Restrictions};
use crate::http::path;

/// An index of the routes that refuse requests or have access control.
pub(super) struct RestrictedRoutes {
    /// The routes without a pattern, by [folded](path::fold) path without a trailing slash.
    paths: PrefixMap<Vec<usize>>,
    patterns: Patterns,
}

impl RestrictedRoutes {
    pub(super) fn new(entries: &[RouteEntry]) -> Result<Self, regex::Error> {
        let mut paths = BTreeMap::<_, Vec<_>>::new();
        let mut regexes = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            match &entry.selector.regex {
                _ if entry.restrictions == Restrictions::default() => {}
                // Stays case-sensitive: with `(?i)`, a class like `[A-Z]` would match too much.
                Some(regex) if regex.contains('[') => regexes.push((index, regex.clone())),
                Some(regex) => regexes.push((index, format!("(?i){regex}"))),
                None => paths.entry(key(entry)).or_default().push(index),
            }
        }
        Ok(Self { paths: PrefixMap::new(paths), patterns: Patterns::new(regexes)? })
    }

    /// Returns the indexes of the routes whose path and pattern match `interpretation` if case and
    /// a trailing slash are ignored.
    pub(super) fn matching(&self, entries: &[RouteEntry], interpretation: &[u8]) -> Vec<usize> {
        let folded = path::fold(interpretation);
        let trimmed = folded.strip_suffix(b"/").unwrap_or(&folded);
        let matches = |index: usize, key: &[u8]| {
            let RouteEntry { route, selector, .. } = &entries[index];
            match selector.path_match {
                PathMatch::Prefix if route.path.ends_with('/') => PathMatch::Segments,
                path_match => path_match,
            }
            .matches(key, trimmed)
        };
        let mut found = Vec::new();
        for (key, indexes) in self.paths.prefixes_of(trimmed) {
            found.extend(indexes.iter().filter(|&&index| matches(index, key)));
        }
        let without_slash = Some(trimmed).filter(|path| (1..folded.len()).contains(&path.len()));
        for path in std::iter::once(&*folded).chain(without_slash) {
            let indexes = self.patterns.matching(path).into_iter();
            found.extend(indexes.filter(|&index| matches(index, &key(&entries[index]))));
        }
        found
    }
}

fn key(entry: &RouteEntry) -> Vec<u8> {
    path::fold(entry.route.path.trim_end_matches('/').as_bytes()).into_owned()
}
