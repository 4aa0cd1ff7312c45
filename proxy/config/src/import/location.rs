//! The tree of `location` blocks, and nginx's search in it.

use super::budget::Budget;
use super::notes::Note;
use super::pcre::Regex;
use super::scope::Scope;
use super::syntax::Directive;
use crate::prefix_map::PrefixMap;

/// A `location`, or at the root of the tree, a `server`.
pub(super) struct Location<'a> {
    pub(super) directive: &'a Directive,
    pub(super) kind: Kind<'a>,
    pub(super) scope: Scope<'a>,
    pub(super) children: Vec<Self>,
    /// The indexes of the children without a pattern, by path or name.
    by_path: PrefixMap<Vec<usize>>,
    /// The indexes of the children with a pattern.
    patterns: Vec<usize>,
}

pub(super) enum Kind<'a> {
    Server,
    Exact(&'a str),
    Prefix { path: &'a str, skips_patterns: bool },
    Regex(Regex),
    Named(&'a str),
}

impl<'a> Location<'a> {
    /// Builds the tree of a server. Fails if nginx would reject one of its locations.
    pub(super) fn tree(server: &'a Directive, scope: Scope<'a>) -> Result<Self, Note> {
        Self::new(server, Kind::Server, scope)
    }

    fn new(directive: &'a Directive, kind: Kind<'a>, scope: Scope<'a>) -> Result<Self, Note> {
        let mut children = Vec::new();
        let budget = scope.budget();
        for &child in scope.own("location").iter().take_while(|_| budget.check().is_ok()) {
            let child_kind = Kind::parse(child, budget).ok_or_else(|| Note::invalid(child))?;
            let is_nested = match (&kind, &child_kind) {
                (Kind::Server, _) | (Kind::Prefix { .. } | Kind::Regex(_), Kind::Regex(_)) => true,
                (Kind::Prefix { path, .. }, _) => {
                    child_kind.path().is_some_and(|inner| inner.starts_with(path))
                }
                _ => false,
            };
            if !is_nested {
                return Err(Note::refused(child, "it is outside of the enclosing location"));
            }
            let child_scope = scope.enter_location(child, child_kind.path());
            children.push(Self::new(child, child_kind, child_scope)?);
        }
        let paths = children.iter().enumerate().filter_map(|(index, child)| match child.kind {
            Kind::Named(name) => Some((index, name)),
            _ => Some((index, child.kind.path()?)),
        });
        let by_path = PrefixMap::from_indexed(paths);
        let patterns =
            (0..children.len()).filter(|&it| matches!(children[it].kind, Kind::Regex(_)));
        let patterns = patterns.collect();
        Ok(Self { directive, kind, scope, children, by_path, patterns })
    }

    /// Returns this location and all within it, in the order of the file.
    pub(super) fn descendants(&self) -> Vec<&Self> {
        std::iter::once(self).chain(self.children.iter().flat_map(Self::descendants)).collect()
    }

    pub(super) fn named(&self, name: &str) -> Option<&Self> {
        self.children_at(name).find(|child| matches!(child.kind, Kind::Named(_)))
    }

    /// Returns the exact location for `path` among the children.
    pub(super) fn exact(&self, path: &str) -> Option<&Self> {
        self.children_at(path).find(|child| matches!(child.kind, Kind::Exact(_)))
    }

    /// Returns the children with this path or name.
    pub(super) fn children_at(&self, path: &str) -> impl Iterator<Item = &Self> + use<'_, 'a> {
        let found = self.by_path.get(path.as_bytes());
        self.select(found.map(Vec::as_slice).unwrap_or_default())
    }

    /// Returns the location that handles `path`.
    pub(super) fn find(&self, path: &str) -> &Self {
        let chain = self.prefix_chain(path);
        if let Some(exact) = chain.iter().copied().find_map(|level| level.exact(path)) {
            return exact;
        }
        let matches =
            |child: &&Self| matches!(&child.kind, Kind::Regex(regex) if regex.is_match(path));
        let levels = Self::pattern_levels(&chain);
        match levels.into_iter().flat_map(Self::nested_patterns).find(matches) {
            Some(pattern) => pattern.find(path),
            None => chain.last().copied().unwrap_or(self),
        }
    }

    /// Returns this location, and at each level below it, the longest prefix of `path`.
    pub(super) fn prefix_chain(&self, path: &str) -> Vec<&Self> {
        std::iter::successors(Some(self), |&level| level.longest_prefix(path)).collect()
    }

    /// Returns the locations whose nested patterns nginx tries after it has found this chain of
    /// prefixes. The innermost come first, and `^~` skips only the patterns of its own level.
    pub(super) fn pattern_levels<'b>(chain: &[&'b Self]) -> Vec<&'b Self> {
        let mut levels = Vec::new();
        let mut is_skipped = false;
        for &level in chain.iter().rev() {
            if !is_skipped && !level.patterns.is_empty() {
                levels.push(level);
            }
            is_skipped = matches!(level.kind, Kind::Prefix { skips_patterns: true, .. });
        }
        levels
    }

    pub(super) fn nested_patterns(&self) -> impl Iterator<Item = &Self> {
        self.select(&self.patterns)
    }

    fn longest_prefix(&self, path: &str) -> Option<&Self> {
        let is_prefix = |child: &&Self| matches!(child.kind, Kind::Prefix { .. });
        let mut prefixes = self.by_path.prefixes_of(path.as_bytes());
        prefixes.find_map(|(_, indexes)| self.select(indexes).filter(is_prefix).last())
    }

    /// Returns the children with these indexes, as far as the budget allows.
    fn select<'b>(&'b self, indexes: &'b [usize]) -> impl Iterator<Item = &'b Self> {
        let affordable = indexes.iter().take_while(move |_| self.scope.budget().step(1));
        affordable.map(move |&index| &self.children[index])
    }
}

impl<'a> Kind<'a> {
    fn parse(location: &'a Directive, budget: &Budget) -> Option<Self> {
        let (modifier, name) = match location.arguments()[..] {
            [modifier, name] => (modifier, name),
            [word] => {
                let modifiers = ["=", "^~", "~*", "~", ""];
                modifiers.into_iter().find_map(|start| Some((start, word.strip_prefix(start)?)))?
            }
            _ => return None,
        };
        Some(match modifier {
            _ if name.is_empty() => return None,
            "" if name.starts_with('@') => Self::Named(name),
            "" | "^~" => Self::Prefix { path: name, skips_patterns: modifier == "^~" },
            "=" => Self::Exact(name),
            "~" | "~*" => Self::Regex(Regex::for_location(name, modifier == "~*", budget)),
            _ => return None,
        })
    }

    pub(super) fn path(&self) -> Option<&'a str> {
        match *self {
            Self::Exact(path) | Self::Prefix { path, .. } => Some(path),
            Self::Server | Self::Regex(_) | Self::Named(_) => None,
        }
    }
}
