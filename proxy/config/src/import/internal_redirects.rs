//! Checks index files and fallback pages.
//!
//! nginx reaches them by an internal redirect, so their own location handles them. The proxy takes
//! only headers and restrictions from their route. One is therefore kept only if its own location
//! would serve the same file to the same clients, or differs only in some directories.
//!
//! The other files of `try_files` keep their location in nginx, so a different route is reported.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;

use super::action::{Action, Case};
use super::budget::Budget;
use super::dependencies::QUERY_VARIABLES;
use super::directives::is_listed;
use super::explore::{Test, intersect};
use super::notes::Notes;
use super::route_table::{Entry, Matcher, RouteTable};
use super::{headers, variables};
use crate::prefix_map::PrefixMap;

pub(super) fn check(entries: &mut [Entry<'_>], notes: &Notes) {
    let targets = Targets::new(entries, &notes.budget);
    let mut changes = Vec::new();
    for (number, entry) in entries.iter().enumerate() {
        for (index, case) in entry.cases.iter().enumerate() {
            if case.action.serves_files() && notes.budget.check().is_ok() {
                let origin = Origin { entry, index, targets: &targets };
                origin.report_tried(number, notes);
                changes.push((
                    number,
                    index,
                    origin.index_files(notes),
                    origin.fallback_page(notes),
                ));
            }
        }
    }
    drop(targets);
    for (number, index, names, page) in changes {
        let keys = &mut entries[number].cases[index].action.keys;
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

/// Finds the entries that an internal redirect may lead to.
struct Targets<'a, 'b> {
    entries: &'b [Entry<'a>],
    table: RouteTable<'a, 'b>,
    paths: PrefixMap<Vec<usize>>,
    /// A number for each entry. Entries with the same number serve the same files to the same
    /// requests, so it is enough to examine the first.
    classes: Vec<usize>,
    /// Built on first use for each index file.
    candidates: RefCell<HashMap<(String, Reach), Candidates<'b>>>,
    /// Earlier results of [`Self::ending_in`].
    by_tail: RefCell<HashMap<String, Vec<usize>>>,
    budget: &'b Budget,
}

/// The indexes of the entries that may handle an index file, by path. With `true`, those below the
/// path are included.
type Candidates<'b> = HashMap<(&'b [u8], bool), Vec<usize>>;

/// The locations that the index files of an entry can reach.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Reach {
    skips_patterns: bool,
    /// Whether the file may no longer match the pattern that its directory matched.
    may_leave: bool,
}

impl<'a, 'b> Targets<'a, 'b> {
    fn new(entries: &'b [Entry<'a>], budget: &'b Budget) -> Self {
        let describe = |Case { tests, action }: &Case<'a>| {
            let files = (action.to(), &action.rewrite, action.new_uri());
            format!("{:?}", (tests.is_empty(), files, action.checks()))
        };
        let mut first = HashMap::new();
        let classes = entries.iter().enumerate().map(|(index, entry)| {
            let description: String = entry.cases.iter().map(describe).collect();
            *first.entry(description).or_insert(index)
        });
        Self {
            entries,
            table: RouteTable::new(entries, budget),
            paths: PrefixMap::from_indexed(entries.iter().map(|it| it.path.as_str()).enumerate()),
            classes: classes.collect(),
            candidates: RefCell::default(),
            by_tail: RefCell::default(),
            budget,
        }
    }

    /// Returns the first entry that may handle the index file `name` of a directory of `origin`,
    /// and would not serve the same file.
    fn other_handler(&self, origin: &Origin<'a, '_, '_>, name: &str) -> Option<&'b Entry<'a>> {
        let Entry { path, matcher, .. } = origin.entry;
        if matches!(matcher, Matcher::Exact) {
            let target = self.table.find(&format!("{path}{name}"));
            return target.filter(|target| path.ends_with('/') && !origin.is_served_by(target));
        }
        let reach = Reach {
            skips_patterns: origin.entry.skips_patterns(),
            may_leave: matches!(matcher, Matcher::Pattern(regex) if regex.depends_on_end()),
        };
        let mut all = self.candidates.borrow_mut();
        let candidates =
            all.entry((name.to_owned(), reach)).or_insert_with(|| self.collect(name, reach));
        let prefixes = self.paths.prefixes_of(path.as_bytes()).take_while(|_| self.budget.step(1));
        let first = prefixes.filter_map(|(prefix, _)| {
            let indexes = candidates.get(&(prefix, prefix.len() == path.len()))?;
            indexes.iter().copied().find(|&index| !origin.is_served_by(&self.entries[index]))
        });
        let index = first.min()?;
        Some(&self.entries[index])
    }

    /// Returns the indexes of the entries that may match a path only once `tail` is appended.
    fn ending_in(&self, tail: &str) -> Vec<usize> {
        let is_match = |entry: &Entry<'_>| match &entry.matcher {
            Matcher::Exact | Matcher::Prefix { .. } => entry.path.ends_with(tail),
            Matcher::Pattern(regex) if entry.cases.iter().all(|case| refuses(&case.action)) => {
                let example = format!("{}a", entry.common_prefix().trim_end_matches(tail));
                regex.is_match(&format!("{example}{tail}")) && !regex.is_match(&example)
            }
            Matcher::Pattern(regex) => regex.may_end_in(tail, usize::from(tail.starts_with('/'))),
        };
        let mut all = self.by_tail.borrow_mut();
        let indexes = all.entry(tail.to_owned()).or_insert_with(|| {
            self.budget.hold(128 + tail.len() + 8 * self.entries.len());
            let indexes = (0..self.entries.len()).take_while(|_| self.budget.step(1));
            indexes.filter(|&index| is_match(&self.entries[index])).collect()
        });
        if self.budget.step(4 * indexes.len()) { indexes.clone() } else { Vec::new() }
    }

    fn collect(&self, name: &str, reach: Reach) -> Candidates<'b> {
        let mut candidates = Candidates::new();
        let mut seen = HashSet::new();
        let entries = self.entries;
        self.budget.hold(256 + name.len());
        for (index, entry) in entries.iter().enumerate().take_while(|_| self.budget.step(1)) {
            if !may_handle(entry, name, reach) {
                continue;
            }
            let path = entry.path.as_bytes();
            let above =
                self.paths.prefixes_of(path).map(|(prefix, _)| (&path[..prefix.len()], true));
            for key in above.chain([(path, false)]) {
                if self.budget.hold(256) && seen.insert((key, self.classes[index])) {
                    candidates.entry(key).or_default().push(index);
                }
            }
        }
        candidates
    }
}

/// Whether `entry` may handle the index file `name` of a directory on its path.
fn may_handle(entry: &Entry<'_>, name: &str, reach: Reach) -> bool {
    let last_segment = entry.path.rsplit('/').next().unwrap_or_default();
    let ends_in_name = !last_segment.is_empty() && name.starts_with(last_segment);
    match &entry.matcher {
        Matcher::Exact => last_segment == name,
        Matcher::Prefix { .. } => ends_in_name || reach.may_leave,
        // The proxy applies a refusal to the index file.
        Matcher::Pattern(regex) if entry.cases.iter().all(|case| refuses(&case.action)) => {
            !reach.skips_patterns && regex.is_match(&format!("/{name}"))
        }
        Matcher::Pattern(regex) => {
            !reach.skips_patterns
                && (ends_in_name || reach.may_leave || regex.may_end_in(&format!("/{name}"), 1))
        }
    }
}

pub(super) fn refuses(action: &Action<'_>) -> bool {
    action.status().is_some_and(|status| status >= 400)
}

/// Reports what changes for a file that `own` tries if `other` is the route of its path.
fn report_difference(own: &Action<'_>, other: &Action<'_>, is_minor: bool, notes: &Notes) {
    let position = &other.source.position;
    if other.is_reroute() || !notes.budget.step((own.size() + other.size()) / 64) {
        return;
    }
    let report = |is_needed: bool, reason: String| match is_needed && !is_minor {
        true => notes.needed(own.source, reason),
        false => notes.changed(own.source, reason),
    };
    if refuses(other) || !other.admits_clients_of(own) {
        return report(true, format!("{position} may refuse a file of try_files"));
    }
    if other.to() != own.to() && !other.to().starts_with("redirect") {
        return report(true, format!("a file of try_files is not sent if {position} handles it"));
    }
    if other.serves_files() && other.keys.get("media-types") != own.keys.get("media-types") {
        report(false, format!("a file of try_files may get its media type from {position}"));
    }
    let [before, after] = [&own.keys, &other.keys].map(|keys| {
        let all = keys.list("add-headers").into_iter().chain(keys.list("append-headers"));
        all.collect::<BTreeSet<String>>()
    });
    for header in before.symmetric_difference(&after) {
        let name = headers::name_of(header);
        let reason = format!("a file of try_files may get its {name} from {position} instead");
        let stops_caching = header.contains("Cache-Control: no-") && after.contains(header);
        report(headers::is_essential(header) && !stops_caching, reason);
    }
}

/// A case of an entry that serves files.
struct Origin<'a, 'b, 'c> {
    entry: &'c Entry<'a>,
    index: usize,
    targets: &'c Targets<'a, 'b>,
}

impl<'a> Origin<'a, '_, '_> {
    fn action(&self) -> &Action<'a> {
        &self.entry.cases[self.index].action
    }

    /// Reports the routes that treat a tried file differently. `number` is the entry's index.
    fn report_tried(&self, number: usize, notes: &Notes) {
        let own = self.action();
        for name in own.tried.iter().take_while(|_| notes.budget.step(20)) {
            for entry in self.routes_of_tried(number, name) {
                // `$uri.html` also reaches `= /404.html`, but nobody links to `/404`.
                let is_error_page = name.contains('$')
                    && matches!(entry.matcher, Matcher::Exact)
                    && (entry.path.starts_with("/40") || entry.path.starts_with("/50"));
                let mut others = self.counterparts(entry).unwrap_or_default();
                let refusals = entry.cases.iter().filter(|case| refuses(&case.action));
                let is_shared = |case: &Case<'a>| {
                    self.entry.cases.iter().any(|it| it.tests == case.tests && refuses(&it.action))
                };
                others.extend(refusals.filter(|it| !is_shared(it)).map(|case| &case.action));
                // The routes of one location differ by the media type, which follows the file.
                for other in others.into_iter().filter(|it| !std::ptr::eq(it.source, own.source)) {
                    report_difference(own, other, is_error_page, notes);
                }
            }
        }
    }

    /// Returns the entries that may match the path of the tried file `name`.
    fn routes_of_tried(&self, number: usize, name: &str) -> Vec<&Entry<'a>> {
        let own = self.action();
        let targets = self.targets;
        let prefix = self.entry.common_prefix();
        let rewritten = own.rewrite.as_ref().and_then(|rewrite| {
            name.strip_prefix(rewrite.to.as_str()).map(|rest| format!("{}{rest}", rewrite.from))
        });
        let mut name = rewritten.unwrap_or_else(|| name.to_owned());
        if matches!(self.entry.matcher, Matcher::Exact) {
            name = name.replace("${uri}", &prefix);
        }
        let may_leave = matches!(&self.entry.matcher, Matcher::Pattern(it) if it.depends_on_end());
        let stays = name.starts_with("${uri}") && !may_leave;
        let name = name.replace("${uri}", &format!("{prefix}${{uri}}"));
        let head = name.split('$').next().unwrap_or_default();
        let tail = name.rsplit_once('}').map(|(_, tail)| tail);
        let mut found: Vec<&Entry<'a>> = Vec::new();
        if !stays {
            let example = tail.map_or_else(|| name.clone(), |tail| format!("{head}a{tail}"));
            let has_root = |it: &Entry<'_>| it.cases.iter().any(|it| it.action.to() == own.to());
            // A file without a URL of its own keeps the request's route.
            let is_public =
                self.entry.matches(&example) || targets.table.find("/").is_some_and(has_root);
            found.extend(targets.table.find(&example).filter(|&it| is_public || has_root(it)));
            // A capture can also name an existing file below the path of another location.
            if is_public && variables::has_captures(&name) {
                let root = own.to().trim_start_matches("files:");
                let others = targets.entries.iter().take_while(|_| targets.budget.step(1));
                found.extend(others.filter(|it| {
                    !it.is_pattern()
                        && it.path.len() > head.len()
                        && it.path.starts_with(head)
                        && targets.budget.step(100)
                        && Path::new(&format!("{root}{}", it.path)).is_dir()
                }));
            }
        }
        let indexes = tail.filter(|tail| !tail.is_empty()).map(|tail| targets.ending_in(tail));
        for index in indexes.unwrap_or_default() {
            let other = &targets.entries[index];
            let is_hidden = match (&other.matcher, self.entry.is_pattern()) {
                (Matcher::Exact, _) => false,
                (Matcher::Prefix { .. }, is_pattern) => is_pattern,
                (Matcher::Pattern(_), true) => index > number,
                (Matcher::Pattern(_), false) => self.entry.skips_patterns(),
            };
            if intersect(head, &other.common_prefix()).is_some() && !(stays && is_hidden) {
                found.push(other);
            }
        }
        found
    }

    fn index_files(&self, notes: &Notes) -> Vec<String> {
        let mut names = self.action().keys.list("index");
        let Entry { path, matcher, .. } = self.entry;
        let has_directories = match matcher {
            Matcher::Exact => path.ends_with('/'),
            Matcher::Prefix { .. } => true,
            Matcher::Pattern(regex) => !regex.depends_on_end() || regex.may_end_in("/", 0),
        };
        // With `rewrite-uri`, the path of the file is not that of the request.
        if let Some(target) = self.action().new_uri() {
            let ends_like_path = target.ends_with(|c: char| c.is_ascii_digit());
            return if ends_like_path && !has_directories { Vec::new() } else { names };
        }
        names.retain(|name| {
            let other = self.targets.other_handler(self, name);
            let Some(case) = other.and_then(|other| other.cases.last()) else { return true };
            // A page is no script, and the proxy applies the restrictions of its route. So the
            // other directories keep their index if only some of them are affected.
            let direct = self.targets.table.find(&format!("{path}{name}"));
            let is_affected =
                !self.entry.is_pattern() && direct.is_some_and(|it| !self.is_served_by(it));
            if has_directories
                && !is_affected
                && (name.ends_with(".html") || name.ends_with(".htm"))
            {
                if !refuses(&case.action) {
                    let position = &case.action.source.position;
                    let reason =
                        format!("{name} is an index file even where {position} handles it");
                    notes.changed(self.action().source, reason);
                }
                return true;
            }
            if has_directories {
                let position = &case.action.source.position;
                let reason =
                    format!("{name} is not an index file, because {position} may handle it");
                // A default list often names a script that the site does not have.
                match name.ends_with(".php") && refuses(&case.action) {
                    true => notes.changed(self.action().source, reason),
                    false => notes.needed(self.action().source, reason),
                }
            }
            false
        });
        names
    }

    /// Returns the fallback page's path below the root.
    fn fallback_page(&self, notes: &Notes) -> Option<String> {
        let action = self.action();
        let (try_files, path) = action.fallback.as_ref()?;
        let page = self.targets.table.find(path).and_then(|target| {
            if target.cases.iter().flat_map(|case| &case.tests).any(Test::is_for_query) {
                notes.changed(try_files, format!("the conditions for {path} still see the query"));
            }
            let lists = target.cases.iter().flat_map(|case| {
                ["add-headers", "append-headers"].map(|key| case.action.keys.list(key))
            });
            let reads_query = |header: String| {
                variables::names_in(&header).any(|name| is_listed(&name, QUERY_VARIABLES))
            };
            if lists.flatten().any(reads_query) {
                notes.changed(try_files, format!("the headers of {path} still see the query"));
            }
            let served = match self.is_served_by(target) {
                true => action,
                false => target.cases.first().map(|case| &case.action).filter(|other| {
                    target.cases.len() == 1
                        && other.to() == action.to()
                        && other.admits_clients_of(action)
                })?,
            };
            match (&served.rewrite, served.new_uri().filter(|_| !std::ptr::eq(served, action))) {
                (Some(rewrite), _) => rewrite.apply(path),
                (None, Some(file)) => (!file.contains('$')).then(|| file.to_owned()),
                (None, None) => Some(path.clone()),
            }
        });
        if page.is_none() {
            let reason = format!("missing files get 404, because another location handles {path}");
            notes.needed(try_files, reason);
        }
        page
    }

    /// Whether `other` would serve the same files to the requests of this case.
    fn is_served_by(&self, other: &Entry<'a>) -> bool {
        let own = self.action();
        let is_equivalent = |action: &Action<'_>| {
            action.to() == own.to()
                && action.rewrite == own.rewrite
                && action.new_uri().is_none()
                && action.admits_clients_of(own)
        };
        self.counterparts(other).is_some_and(|all| all.into_iter().all(is_equivalent))
    }

    /// Returns the actions of `other` for the requests of this case, if the budget allows.
    fn counterparts<'d>(&self, other: &'d Entry<'a>) -> Option<Vec<&'d Action<'a>>> {
        let cases = other.cases.iter().chain(&self.entry.cases);
        if !self.targets.budget.step(cases.map(Case::size).sum::<usize>() / 512) {
            return None;
        }
        // A conditional response, as to a preflight request, does not replace the file.
        let is_exception = |case: &&Case<'_>| !case.tests.is_empty() && case.action.is_fixed();
        let cases = other.cases.iter().filter(|case| !is_exception(case));
        let tests = other.cases.iter().map(|case| &case.tests);
        Some(match tests.eq(self.entry.cases.iter().map(|case| &case.tests)) {
            true => vec![&other.cases[self.index].action],
            false => cases.map(|case| &case.action).collect(),
        })
    }
}
