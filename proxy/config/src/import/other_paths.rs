//! Reports the requests that the proxy may refuse because of another of their paths.
//!
//! In nginx, only the last location restricts a request. The proxy also applies the checks of the
//! path before a rewrite, and those of the URL that names the same file without an alias.

use std::collections::BTreeSet;
use std::path::Path;

use super::action::{Action, Case};
use super::explore::{Check, Test, intersect};
use super::internal_redirects::refuses;
use super::notes::Notes;
use super::route_table::{Entry, Matcher, RouteTable};
use super::scope::Scope;
use super::syntax;
use crate::prefix_map::PrefixMap;

/// The routes of a server's locations.
struct Locations<'a, 'b> {
    entries: &'b [Entry<'a>],
    table: RouteTable<'a, 'b>,
    by_prefix: PrefixMap<Vec<usize>>,
    notes: &'b Notes,
}

/// `first` has the entries of the server's script, and `entries` those of its locations.
pub(super) fn report<'a>(first: &[Entry<'a>], entries: &[Entry<'a>], notes: &Notes) {
    let prefixes: Vec<_> = entries.iter().map(Entry::common_prefix).collect();
    let locations = Locations {
        entries,
        table: RouteTable::new(entries, &notes.budget),
        by_prefix: PrefixMap::from_indexed(prefixes.iter().map(String::as_str).enumerate()),
        notes,
    };
    let unmapped =
        actions(entries).filter(|it| it.1.serves_files() && it.1.mapped_prefix().is_none());
    let roots: BTreeSet<_> = unmapped.map(|(_, action)| action.to()).collect();
    let refusals: Vec<_> =
        actions(first).filter(|it| refuses(it.1) && tests_target(it.0)).collect();
    for (entry, action) in actions(first).filter(|(_, action)| action.is_reroute()) {
        let is_restricted = |other: &Action<'_>| refuses(other) || is_checked(other);
        locations.report(action, &entry.common_prefix(), true, is_restricted);
    }
    entries.iter().for_each(|entry| locations.report_directory(entry));
    report_internal_directories(entries, notes);
    for (entry, action) in actions(first).chain(actions(entries)) {
        for name in &action.tried {
            let prefix = entry.common_prefix();
            let [plain, tried] =
                ["${uri}", name].map(|it| it.replace("${uri}", &format!("{prefix}a")));
            let is_affected = |other: &Entry<'_>| match tried.split_once('$') {
                Some((start, _)) => intersect(start, &other.common_prefix()).is_some(),
                None => other.matches(&tried) && !other.matches(&plain),
            };
            let mut refusals = refusals.iter().take_while(|_| notes.budget.step(4));
            if let Some((_, other)) = refusals.find(|(other, _)| is_affected(other)) {
                let reason = format!("{} may refuse a file of try_files", other.source.position);
                notes.changed(action.source, reason);
            }
        }
        let Some(start) = action.mapped_prefix() else { continue };
        if action.is_reroute() {
            let mut refusals = refusals.iter().take_while(|_| notes.budget.step(4));
            if let Some((tested, other)) =
                refusals.find(|(other, _)| intersect(start, &other.common_prefix()).is_some())
            {
                let reason = format!("{} also tests its result", other.source.position);
                let prefix = tested.common_prefix();
                match prefix.len() > 1 && start.starts_with(&prefix) {
                    true => notes.needed(action.source, reason),
                    false => notes.changed(action.source, reason),
                }
            }
            if action.new_uri().is_some_and(|uri| uri.contains('$')) {
                let is_internal = |other: &Action<'_>| {
                    other.source.children().iter().any(|it| it.name == "internal")
                };
                locations.report(action, start, true, is_internal);
            }
        } else if action.serves_files() {
            let path = format!("{}{start}", action.to());
            let shorter = path.match_indices('/').map(|(at, _)| path.split_at(at));
            let outer = shorter.filter(|(root, _)| roots.contains(root)).map(|(_, url)| url);
            let inner = roots.range(&*path..).next();
            let inner = inner.filter(|root| root.starts_with(&path)).map(|_| "/");
            let differs = |other: &Action<'_>| {
                !std::ptr::eq(other.source, action.source)
                    && (!other.serves_files()
                        || !other.admits_clients_of(action)
                        || other.keys.get("rate-limits") != action.keys.get("rate-limits"))
            };
            // Otherwise the same patterns have had their turn for the requested path.
            let has_patterns =
                !matches!(entry.matcher, Matcher::Prefix { skips_patterns: Some(false) });
            for url in outer.chain(inner) {
                locations.report(action, url, has_patterns, differs);
            }
        }
    }
}

/// Reports the `internal` locations whose files nginx also serves under another path.
fn report_internal_directories(entries: &[Entry<'_>], notes: &Notes) {
    let is_internal = |action: &Action<'_>| action.keys.get("internal").is_some();
    // The directory of a location, and the prefix of its paths.
    let place = |entry: &Entry<'_>, action: &Action<'_>| {
        let prefix = entry.common_prefix();
        let below = action.mapped_prefix().unwrap_or(&prefix);
        (format!("{}{below}", action.to().trim_end_matches('/')), prefix)
    };
    let files = || actions(entries).filter(|(_, action)| action.serves_files());
    for (entry, action) in files().filter(|(_, action)| is_internal(action)) {
        let (directory, prefix) = place(entry, action);
        for (other_entry, other) in files().take_while(|_| notes.budget.step(8)) {
            let (other_directory, other_prefix) = place(other_entry, other);
            if let Some(rest) = directory.strip_prefix(&other_directory)
                && !is_internal(other)
                && format!("{other_prefix}{rest}") != prefix
            {
                let reason = format!("{} no longer serves these files", other.source.position);
                notes.needed(action.source, reason);
                break;
            }
        }
    }
}

/// Reports the `cases` of a server's script that nginx also applies to its own requests: those of
/// `auth_request`, and those for the last argument of `try_files`.
pub(super) fn report_subrequests(server: &Scope<'_>, cases: &[Case<'_>], notes: &Notes) {
    let mut all = syntax::find_all(vec![server.block()], &["auth_request", "try_files"]);
    all.extend(server.get("auth_request"));
    for directive in all {
        let path = directive.arguments().pop();
        let Some(path) = path.filter(|it| it.starts_with('/') && !it.contains(['$', '?'])) else {
            continue;
        };
        // They have the client's method and headers, but no query.
        let holds = |test: &Test| match &test.check {
            Check::Prefix(prefix) => Some(path.starts_with(prefix) != test.is_negated),
            Check::Path(regex) => Some(regex.is_match(path) != test.is_negated),
            Check::Text { key: "match-query", regex, .. } => {
                Some(regex.is_match("") != test.is_negated)
            }
            _ => None,
        };
        let applies = |Case { tests, action }: &&Case<'_>| {
            // The proxy also refuses a page by its own path.
            let is_kept = directive.name == "try_files"
                && refuses(action)
                && !tests.iter().any(Test::is_for_query);
            let all_hold = tests.iter().filter_map(holds).reduce(|a, b| a && b);
            !is_kept && all_hold.unwrap_or_else(|| action.is_reroute())
        };
        for case in cases.iter().take_while(|_| notes.budget.step(4)).filter(applies) {
            let reason = format!("nginx also applies it to {path} of {}", directive.position);
            notes.needed(case.action.source, reason);
        }
    }
}

impl<'a> Locations<'a, '_> {
    /// Reports a location `/a/` to which only one of nginx and the proxy redirects `/a`.
    fn report_directory(&self, entry: &Entry<'a>) {
        let prefix = entry.common_prefix();
        let path = prefix.strip_suffix('/').filter(|it| !it.is_empty() && entry.matches(&prefix));
        let Some((path, own)) = path.zip(entry.cases.last().map(|case| &case.action)) else {
            return;
        };
        let Some(other) = self.table.find(path) else { return };
        let has_upstream = entry.cases.iter().any(|case| case.action.is_upstream());
        if has_upstream && !entry.is_pattern() && other.path != path {
            return self.notes.changed(own.source, format!("{path} is redirected to {path}/"));
        }
        // nginx also does so if another location has a directory of that name.
        let has_directory = |other: &Action<'_>| {
            other.to().strip_prefix("files:").is_some_and(|root| {
                (other.to(), other.mapped_prefix()) != (own.to(), own.mapped_prefix())
                    && other.mapped_prefix().is_none()
                    && other.keys.get("index").is_none_or(|_| !other.keys.list("index").is_empty())
                    && self.notes.budget.step(100)
                    && Path::new(&format!("{root}{path}")).is_dir()
            })
        };
        if !refuses(own) && other.cases.iter().any(|case| has_directory(&case.action)) {
            self.notes.changed(own.source, format!("{path} is not redirected to {path}/"));
        }
    }

    /// Reports `own` if a route for some path with this prefix has an action that `differs`.
    fn report(
        &self,
        own: &Action<'a>,
        prefix: &str,
        has_patterns: bool,
        differs: impl Fn(&Action<'a>) -> bool,
    ) {
        let prefix = if prefix.is_empty() { "/" } else { prefix };
        let longer = self.by_prefix.starting_with(prefix.as_bytes());
        let shorter = self.by_prefix.prefixes_of(prefix.as_bytes()).filter(|_| has_patterns);
        let entries = |(_, indexes): (_, &Vec<usize>)| indexes.clone();
        let longer = longer.flat_map(entries).map(|index| &self.entries[index]);
        let shorter = shorter.flat_map(entries).map(|index| &self.entries[index]);
        let all = longer.chain(shorter.filter(|it| it.is_pattern())).chain(self.table.find(prefix));
        let all = all.take_while(|_| self.notes.budget.step(4)).flat_map(|entry| &entry.cases);
        let mut all = all.map(|case| &case.action).filter(|it| it.source.name != "server");
        if let Some(other) = all.find(|other| differs(other)) {
            let reason =
                format!("its requests may also get the checks of {}", other.source.position);
            self.notes.changed(own.source, reason);
        }
    }
}

fn actions<'a, 'b>(
    entries: &'b [Entry<'a>],
) -> impl Iterator<Item = (&'b Entry<'a>, &'b Action<'a>)> {
    entries.iter().flat_map(|entry| entry.cases.iter().map(move |case| (entry, &case.action)))
}

fn is_checked(action: &Action<'_>) -> bool {
    !action.checks().is_empty() || action.keys.get("rate-limits").is_some()
}

/// Whether an entry tests a part of the request that a rewrite can change.
fn tests_target(entry: &Entry<'_>) -> bool {
    let mut tests = entry.cases.iter().flat_map(|case| &case.tests);
    entry.is_pattern()
        || entry.path != "/"
        || tests
            .any(|it| it.is_for_query() || matches!(it.check, Check::Path(_) | Check::Prefix(_)))
}
