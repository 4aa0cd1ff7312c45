//! Matches a path against the regular expressions of many routes in one pass.

use regex::bytes::{RegexSet, RegexSetBuilder};

/// The limit for each worker's cache of automaton states, in bytes. It grows on demand.
const MAX_CACHE_SIZE: usize = 32 * 1024 * 1024;

/// Regular expressions, each with the index of its route.
#[derive(Default)]
pub(super) struct Patterns {
    /// `None` if there are no patterns.
    set: Option<RegexSet>,
    indexes: Vec<usize>,
}

impl Patterns {
    pub(super) fn new(regexes: Vec<(usize, String)>) -> Result<Self, regex::Error> {
        if regexes.is_empty() {
            return Ok(Self::default());
        }
        let (indexes, regexes): (Vec<_>, Vec<_>) = regexes.into_iter().unzip();
        let mut builder = RegexSetBuilder::new(regexes);
        // The size of each pattern is limited when it is parsed.
        builder.size_limit(usize::MAX).dfa_size_limit(MAX_CACHE_SIZE);
        builder.unicode(false).dot_matches_new_line(true);
        Ok(Self { set: Some(builder.build()?), indexes })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.set.is_none()
    }

    /// Returns the indexes of the routes whose pattern matches, in ascending order.
    pub(super) fn matching(&self, path: &[u8]) -> Vec<usize> {
        // `is_match` doesn't allocate, and most paths match no pattern.
        let Some(set) = self.set.as_ref().filter(|set| set.is_match(path)) else {
            return Vec::new();
        };
        set.matches(path).iter().map(|number| self.indexes[number]).collect()
    }
}
