//! The flat list of a site's routes, and the proxy's search in it.

use std::cell::RefCell;
use std::collections::HashMap;

use super::action::Case;
use super::budget::Budget;
use super::pcre::Regex;
use crate::prefix_map::PrefixMap;

/// An index of entries.
pub(super) struct RouteTable<'a, 'b> {
    entries: &'b [Entry<'a>],
    /// The indexes of the entries, by the text that all of their paths start with.
    by_prefix: PrefixMap<Vec<usize>>,
    /// Earlier results of [`Self::find`], because many locations have the same fallback page.
    found: RefCell<HashMap<String, Option<&'b Entry<'a>>>>,
    budget: &'b Budget,
}

impl<'a, 'b> RouteTable<'a, 'b> {
    pub(super) fn new(entries: &'b [Entry<'a>], budget: &'b Budget) -> Self {
        let prefixes: Vec<_> = entries.iter().map(Entry::common_prefix).collect();
        let by_prefix = PrefixMap::from_indexed(prefixes.iter().map(String::as_str).enumerate());
        Self { entries, by_prefix, found: RefCell::default(), budget }
    }

    /// Returns the entry that handles `path`.
    pub(super) fn find(&self, path: &str) -> Option<&'b Entry<'a>> {
        if !self.budget.hold(128 + path.len()) {
            return None;
        }
        *self.found.borrow_mut().entry(path.to_owned()).or_insert_with(|| self.search(path))
    }

    fn search(&self, path: &str) -> Option<&'b Entry<'a>> {
        let candidates = self.by_prefix.prefixes_of(path.as_bytes()).flat_map(|(_, all)| all);
        let mut indexes: Vec<usize> = candidates.copied().collect();
        self.budget.step(indexes.len());
        indexes.sort_unstable();
        let entries = self.entries;
        let (patterns, paths): (Vec<_>, Vec<_>) =
            indexes.into_iter().map(|index| &entries[index]).partition(|entry| entry.is_pattern());
        let paths = paths.into_iter().filter(|entry| entry.matches(path));
        let exact = paths.clone().find(|entry| matches!(entry.matcher, Matcher::Exact));
        let prefix = paths.max_by_key(|entry| entry.path.len());
        if exact.is_some() || prefix.is_some_and(Entry::skips_patterns) {
            return exact.or(prefix);
        }
        patterns.into_iter().find(|entry| entry.matches(path)).or(prefix)
    }
}

/// The routes that match the same paths.
pub(super) struct Entry<'a> {
    pub(super) path: String,
    pub(super) matcher: Matcher,
    pub(super) cases: Vec<Case<'a>>,
}

#[derive(Clone)]
pub(super) enum Matcher {
    Exact,
    Prefix {
        skips_patterns: Option<bool>,
    },
    /// A pattern for the paths that have the prefix.
    Pattern(Regex),
}

impl Entry<'_> {
    /// Returns a key that is equal for entries that match the same paths in the same way.
    pub(super) fn key(&self) -> (String, String) {
        let matcher = match &self.matcher {
            Matcher::Exact => "=".to_owned(),
            Matcher::Prefix { .. } => String::new(),
            Matcher::Pattern(regex) => format!("~{}", regex.as_str()),
        };
        (self.path.clone(), matcher)
    }

    pub(super) fn is_pattern(&self) -> bool {
        matches!(self.matcher, Matcher::Pattern(_))
    }

    pub(super) fn skips_patterns(&self) -> bool {
        matches!(self.matcher, Matcher::Prefix { skips_patterns: Some(true) })
    }

    /// Returns text that all matching paths start with.
    fn common_prefix(&self) -> String {
        match &self.matcher {
            Matcher::Pattern(regex) => {
                std::cmp::max_by_key(self.path.clone(), regex.common_prefix(), String::len)
            }
            Matcher::Exact | Matcher::Prefix { .. } => self.path.clone(),
        }
    }

    fn matches(&self, path: &str) -> bool {
        match &self.matcher {
            Matcher::Exact => path == self.path,
            Matcher::Prefix { .. } => path.starts_with(&self.path),
            Matcher::Pattern(regex) => path.starts_with(&self.path) && regex.is_match(path),
        }
    }
}

/// Returns the prefix of the paths that have both prefixes, or `None` if there are no such paths.
pub(super) fn intersect<'a>(a: &'a str, b: &'a str) -> Option<&'a str> {
    let (shorter, longer) = if a.len() < b.len() { (a, b) } else { (b, a) };
    longer.starts_with(shorter).then_some(longer)
}
