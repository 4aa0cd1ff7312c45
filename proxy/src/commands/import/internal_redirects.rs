//! Checks index files and fallback pages.
//!
//! nginx reaches them by an internal redirect, so the restrictions of their own location apply. The
//! proxy serves them within the original route. One is therefore kept only if its own location
//! would serve the same file to the same clients.

use super::action::Action;
use super::notes::Notes;
use super::route_table::{self, Entry, Matcher, intersect};

pub(super) fn check(entries: &mut [Entry<'_>], notes: &Notes) {
    let all = entries.to_vec();
    for entry in entries {
        for index in 0..entry.cases.len() {
            if entry.cases[index].action.serves_files() {
                let origin = Origin { entry, index };
                let names = origin.index_files(&all, notes);
                let page = origin.fallback_page(&all, notes);
                let keys = &mut entry.cases[index].action.keys;
                if names == ["index.html"] {
                    keys.remove(&["index"]);
                } else {
                    keys.set("index", names);
                }
                if let Some(page) = page {
                    keys.set("fallback", page);
                }
            }
        }
    }
}

/// A case of an entry that serves files.
struct Origin<'a, 'b> {
    entry: &'b Entry<'a>,
    index: usize,
}

impl<'a> Origin<'a, '_> {
    fn action(&self) -> &Action<'a> {
        &self.entry.cases[self.index].action
    }

    fn index_files(&self, all: &[Entry<'a>], notes: &Notes) -> Vec<String> {
        let mut names = self.action().keys.list("index");
        let Entry { path, matcher, .. } = self.entry;
        let has_directories = match matcher {
            Matcher::Exact => path.ends_with('/'),
            Matcher::Prefix { .. } => true,
            Matcher::Pattern(regex) => !regex.depends_on_end() || regex.may_end_in("/", 0),
        };
        names.retain(|name| {
            let mut others = all.iter().filter(|other| !self.is_served_by(other));
            let other = others.find(|other| self.may_redirect_to(other, name, all));
            let Some(case) = other.and_then(|other| other.cases.last()) else { return true };
            if has_directories {
                let position = &case.action.source.position;
                let reason =
                    format!("{name} is not an index file, because {position} may handle it");
                notes.changed(self.action().source, reason);
            }
            false
        });
        names
    }

    /// Whether `other` may handle the index file of a directory of this route.
    fn may_redirect_to(&self, other: &Entry<'a>, name: &str, all: &[Entry<'a>]) -> bool {
        let Entry { path, matcher, .. } = self.entry;
        if matches!(matcher, Matcher::Exact) {
            let target = route_table::find(all, &format!("{path}{name}"));
            return path.ends_with('/') && target.is_some_and(|target| std::ptr::eq(target, other));
        }
        if intersect(path, &other.path).is_none() {
            return false;
        }
        let last_segment = other.path.rsplit('/').next().unwrap_or_default();
        let ends_in_name = !last_segment.is_empty() && name.starts_with(last_segment);
        // The file may no longer match the pattern that its directory matched.
        let may_leave = matches!(matcher, Matcher::Pattern(regex) if regex.depends_on_end());
        match &other.matcher {
            Matcher::Exact => last_segment == name,
            Matcher::Prefix { .. } => ends_in_name || may_leave,
            Matcher::Pattern(regex) => {
                !self.entry.skips_patterns()
                    && (ends_in_name || may_leave || regex.may_end_in(&format!("/{name}"), 1))
            }
        }
    }

    /// Returns the fallback page's path below the root.
    fn fallback_page(&self, all: &[Entry<'a>], notes: &Notes) -> Option<String> {
        let action = self.action();
        let (try_files, path) = action.fallback.as_ref()?;
        let target = route_table::find(all, path).filter(|target| self.is_served_by(target));
        let page = target.and_then(|_| match &action.rewrite {
            Some(rewrite) => rewrite.apply(path),
            None => Some(path.clone()),
        });
        let headers = |action: &Action<'_>| action.keys.list("add-headers");
        let has_headers = |target: &Entry<'_>| {
            target.cases.iter().any(|case| headers(&case.action) == headers(action))
        };
        if page.is_none() {
            let reason = format!("missing files get 404, because another location handles {path}");
            notes.changed(try_files, reason);
        } else if !target.is_some_and(has_headers) {
            notes.changed(
                try_files,
                format!("{path} gets the headers of this location, not its own"),
            );
        }
        page
    }

    /// Whether `other` would serve the same files to the requests of this case.
    fn is_served_by(&self, other: &Entry<'a>) -> bool {
        let own = self.action();
        let is_equivalent = |action: &Action<'_>| {
            action.to() == own.to()
                && action.rewrite == own.rewrite
                && action.admits_clients_of(own)
        };
        let has_same_conditions = other.cases.len() == self.entry.cases.len()
            && std::iter::zip(&other.cases, &self.entry.cases)
                .all(|(a, b)| a.methods == b.methods && a.headers == b.headers);
        match has_same_conditions {
            true => is_equivalent(&other.cases[self.index].action),
            false => other.cases.iter().all(|case| is_equivalent(&case.action)),
        }
    }
}
