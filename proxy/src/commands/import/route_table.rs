//! The flat list of a site's routes, and the proxy's search in it.

use super::action::Case;
use super::pcre::Regex;

/// The routes that match the same paths.
#[derive(Clone)]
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

    pub(super) fn matches(&self, path: &str) -> bool {
        match &self.matcher {
            Matcher::Exact => path == self.path,
            Matcher::Prefix { .. } => path.starts_with(&self.path),
            Matcher::Pattern(regex) => path.starts_with(&self.path) && regex.is_match(path),
        }
    }
}

/// Returns the entry that handles `path`.
pub(super) fn find<'a, 'b>(entries: &'b [Entry<'a>], path: &str) -> Option<&'b Entry<'a>> {
    let matching = || entries.iter().filter(|entry| entry.matches(path));
    let exact = matching().find(|entry| matches!(entry.matcher, Matcher::Exact));
    let prefix =
        matching().filter(|entry| !entry.is_pattern()).max_by_key(|entry| entry.path.len());
    let pattern = matching().find(|entry| entry.is_pattern());
    exact.or(pattern.filter(|_| !prefix.is_some_and(Entry::skips_patterns))).or(prefix)
}

/// Returns the prefix of the paths that have both prefixes, or `None` if there are no such paths.
pub(super) fn intersect<'a>(a: &'a str, b: &'a str) -> Option<&'a str> {
    let (shorter, longer) = if a.len() < b.len() { (a, b) } else { (b, a) };
    longer.starts_with(shorter).then_some(longer)
}
