//! The tree of `location` blocks, and nginx's search in it.

use super::notes::Note;
use super::pcre::Regex;
use super::scope::Scope;
use super::syntax::Directive;

/// A `location`, or at the root of the tree, a `server`.
pub(super) struct Location<'a> {
    pub(super) directive: &'a Directive,
    pub(super) kind: Kind<'a>,
    pub(super) scope: Scope<'a>,
    pub(super) children: Vec<Self>,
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
        for &child in scope.own("location") {
            let child_kind = Kind::parse(child).ok_or_else(|| Note::invalid(child))?;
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
        Ok(Self { directive, kind, scope, children })
    }

    /// Returns this location and all within it, in the order of the file.
    pub(super) fn descendants(&self) -> Vec<&Self> {
        std::iter::once(self).chain(self.children.iter().flat_map(Self::descendants)).collect()
    }

    pub(super) fn named(&self, name: &str) -> Option<&Self> {
        self.children.iter().find(|child| matches!(child.kind, Kind::Named(own) if own == name))
    }

    /// Returns the location that handles `path`.
    pub(super) fn find(&self, path: &str) -> &Self {
        let chain = self.prefix_chain(path);
        let is_exact = |child: &&Self| matches!(child.kind, Kind::Exact(own) if own == path);
        if let Some(exact) = chain.iter().find_map(|level| level.children.iter().find(is_exact)) {
            return exact;
        }
        let matches =
            |child: &&Self| matches!(&child.kind, Kind::Regex(regex) if regex.is_match(path));
        match Self::patterns(&chain).into_iter().find(matches) {
            Some(pattern) => pattern.find(path),
            None => chain.last().copied().unwrap_or(self),
        }
    }

    /// Returns this location, and at each level below it, the longest prefix of `path`.
    pub(super) fn prefix_chain(&self, path: &str) -> Vec<&Self> {
        let chain = std::iter::successors(Some(self), |level| {
            let prefixes = level.children.iter().filter_map(|child| match child.kind {
                Kind::Prefix { path: own, .. } if path.starts_with(own) => Some((own.len(), child)),
                _ => None,
            });
            prefixes.max_by_key(|(len, _)| *len).map(|(_, child)| child)
        });
        chain.collect()
    }

    /// Returns the regex locations that nginx tries after it has found this chain of prefixes. The
    /// innermost come first, and `^~` skips only those of its own level.
    pub(super) fn patterns<'b>(chain: &[&'b Self]) -> Vec<&'b Self> {
        let mut patterns = Vec::new();
        let mut is_skipped = false;
        for level in chain.iter().rev() {
            if !is_skipped {
                patterns.extend(level.nested_patterns());
            }
            is_skipped = matches!(level.kind, Kind::Prefix { skips_patterns: true, .. });
        }
        patterns
    }

    pub(super) fn nested_patterns(&self) -> impl Iterator<Item = &Self> {
        self.children.iter().filter(|child| matches!(child.kind, Kind::Regex(_)))
    }
}

impl<'a> Kind<'a> {
    fn parse(location: &'a Directive) -> Option<Self> {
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
            "~" | "~*" => Self::Regex(Regex::new(name, modifier == "~*")),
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
