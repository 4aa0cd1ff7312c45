//! Flattens a server's tree of locations to routes that select the same location for every path.
//!
//! nginx decides by the longest prefix which patterns it tries, whereas the proxy has one list of
//! patterns, each limited to a prefix. So the list has a group of patterns for each prefix, the
//! longest prefix first. Where the groups of shorter prefixes must not apply, the prefix skips all
//! patterns, or its group ends with a pattern that matches everything.
//!
//! A script is the list of `return`, `rewrite`, `if`, `set` and `break` directives of a server or
//! a location.

use std::collections::{BTreeSet, HashSet, VecDeque};

use super::action::{Action, Case, Rewrite};
use super::budget::Budget;
use super::condition::{MAX_METHODS, PathTest, RequestTest};
use super::content::Handlers;
use super::directives::Context;
use super::location::{Kind, Location};
use super::notes::Note;
use super::pcre::Regex;
use super::route_table::{Entry, Matcher, RouteTable, intersect};
use super::script::{Effect, LOSSY_PATTERN, Rule, Script};
use super::syntax::Directive;
use crate::config::RoutePath;
use crate::http::path;
use crate::prefix_map::PrefixMap;

/// Returns the routes of a server. There is always one for the prefix `/`.
pub(super) fn flatten<'a>(handlers: &Handlers<'a, '_>, script: &Script<'a>) -> Vec<Entry<'a>> {
    handlers.report_error_pages(&handlers.root.scope);
    let budget = &handlers.notes.budget;
    let mut flattener =
        Flattener { handlers, budget, tests: Vec::new(), priority_patterns: Vec::new() };
    for rule in script.rules.iter().take_while(|_| budget.check().is_ok()) {
        match rule {
            Rule::Request(test, action) => flattener.tests.push((test.clone(), action.clone())),
            Rule::Path(test, _, Effect::Answer(action)) => {
                let cases = flattener.after_server_tests(vec![Case::new(action.clone())]);
                flattener.priority_patterns.extend(pattern_entry("/", test, cases, budget));
            }
            // Only locations have this effect.
            Rule::Path(_, _, Effect::Rewrite(_)) => {}
        }
    }
    let mut entries = match &script.last {
        Some(Effect::Answer(action)) => {
            let cases = flattener.after_server_tests(vec![Case::new(action.clone())]);
            let skips_patterns = (!flattener.priority_patterns.is_empty()).then_some(false);
            let root =
                Entry { path: "/".into(), matcher: Matcher::Prefix { skips_patterns }, cases };
            std::iter::once(root).chain(flattener.priority_patterns).collect()
        }
        _ => flattener.locations(),
    };
    let mut seen = HashSet::new();
    entries.retain(|entry| seen.insert(entry.key()));
    remove_automatic_redirects(&mut entries);
    entries
}

struct Flattener<'a, 'b> {
    handlers: &'b Handlers<'a, 'b>,
    budget: &'b Budget,
    /// The server's `if` blocks that test a method or a header.
    tests: Vec<(RequestTest, Action<'a>)>,
    /// Patterns that take precedence over all locations.
    priority_patterns: Vec<Entry<'a>>,
}

/// The patterns that are limited to one prefix.
struct Group<'a> {
    path: &'a str,
    /// The blocks whose patterns these are. `None` marks patterns that longer prefixes never share.
    levels: Vec<Option<&'a Directive>>,
    patterns: Vec<Entry<'a>>,
}

impl<'a> Flattener<'a, '_> {
    fn locations(mut self) -> Vec<Entry<'a>> {
        let root = self.handlers.root;
        let budget = self.budget;
        let locations = root.descendants();
        let affordable = || locations.iter().copied().take_while(|_| budget.check().is_ok());
        let priority = RouteTable::new(&self.priority_patterns, budget);
        // These come first, because they hide the exact locations of inner levels.
        let mut entries: Vec<_> = affordable()
            .filter_map(|location| self.slash_redirect(location))
            .filter(|redirect| priority.find(&redirect.path).is_none())
            .collect();
        let mut refusals = Vec::new();
        for location in affordable() {
            if let Kind::Exact(path) = location.kind
                && std::ptr::eq(root.find(path), location)
                && priority.find(path).is_none()
            {
                let (_, cases) = self.translate(location, path, &Matcher::Exact);
                if is_route_path(path) {
                    entries.push(Entry { path: path.to_owned(), matcher: Matcher::Exact, cases });
                } else {
                    refusals.push(self.unsupported_path(location, Regex::equal_to(path, budget)));
                }
            }
        }
        drop(priority);
        self.priority_patterns.append(&mut refusals);

        let prefixes = locations.iter().filter_map(|location| match location.kind {
            Kind::Prefix { path, .. } => Some(path).filter(|path| path.starts_with('/')),
            _ => None,
        });
        // A prefix sorts before the longer ones that start with it.
        let paths: BTreeSet<_> = prefixes.chain(["/"]).collect();
        let unsupported = paths.iter().copied().filter(|path| !is_route_path(path));
        let unsupported = PrefixMap::from_indexed(unsupported.enumerate());
        let priority = self.priority_patterns.iter().map(|entry| entry.path.as_str());
        let priority = PrefixMap::from_indexed(priority.enumerate());
        let mut groups: Vec<Group<'a>> = Vec::new();
        // The indexes of the groups of shorter prefixes.
        let mut enclosing: Vec<usize> = Vec::new();
        for &path in paths.iter().take_while(|_| budget.check().is_ok()) {
            let bytes = path.as_bytes();
            let may_skip = unsupported.starting_with(bytes).next().is_none()
                && priority
                    .starting_with(bytes)
                    .chain(priority.prefixes_of(bytes))
                    .next()
                    .is_none();
            while enclosing.pop_if(|index| !path.starts_with(groups[*index].path)).is_some() {}
            let outer = enclosing.iter().rev().flat_map(|&index| &groups[index].levels);
            let outer: Vec<_> = outer.copied().collect();
            budget.step(enclosing.len());
            let (entry, group) = self.prefix(path, &outer, may_skip);
            entries.extend(entry);
            enclosing.extend(group.is_some().then_some(groups.len()));
            groups.extend(group);
        }
        entries.append(&mut self.priority_patterns);
        entries.extend(groups.into_iter().rev().flat_map(|group| group.patterns));
        entries
    }

    /// Returns the route and the patterns for the requests whose longest prefix is `path`. `outer`
    /// has the levels of the groups of shorter prefixes, the longest prefix first.
    fn prefix(
        &self,
        path: &'a str,
        outer: &[Option<&'a Directive>],
        may_skip: bool,
    ) -> (Option<Entry<'a>>, Option<Group<'a>>) {
        let root = self.handlers.root;
        let chain = root.prefix_chain(path);
        let location = chain.last().copied().unwrap_or(root);
        if location.kind.path().unwrap_or("/") != path {
            // It is nested, and a longer prefix of an outer level hides it.
            return (None, None);
        }
        if !is_route_path(path) {
            let refusal = self.unsupported_path(location, Regex::starting_with(path, self.budget));
            return (None, Some(Group { path, levels: vec![None], patterns: vec![refusal] }));
        }
        let (script_patterns, cases) =
            self.translate(location, path, &Matcher::Prefix { skips_patterns: None });
        let mut wanted = Location::pattern_levels(&chain);
        // If `wanted` ends with the levels of the shorter prefixes, their groups supply those
        // patterns. This is then the number of levels that precede them.
        let own_count = wanted.len().checked_sub(outer.len()).filter(|&own| {
            let is_same = |(wanted, outer): (&&Location<'a>, &Option<&Directive>)| {
                outer.is_some_and(|outer| std::ptr::eq(outer, wanted.directive))
            };
            (script_patterns.is_empty() || outer.is_empty())
                && wanted[own..].iter().zip(outer).all(is_same)
        });
        let skips =
            own_count.is_none() && wanted.is_empty() && script_patterns.is_empty() && may_skip;
        wanted.truncate(own_count.unwrap_or(wanted.len()));
        let mut levels: Vec<_> = wanted.iter().map(|level| Some(level.directive)).collect();
        let own = wanted.into_iter().flat_map(Location::nested_patterns);
        let mut patterns: Vec<_> = own.flat_map(|pattern| self.pattern(pattern, path)).collect();
        if !script_patterns.is_empty() {
            levels.push(None);
            patterns.extend(script_patterns);
        }
        if own_count.is_none() && !skips {
            let all = PathTest::Prefix(path.to_owned());
            levels.push(None);
            patterns.extend(pattern_entry(path, &all, cases.clone(), self.budget));
        }
        let has_patterns =
            !(outer.is_empty() && levels.is_empty() && self.priority_patterns.is_empty());
        let matcher = Matcher::Prefix { skips_patterns: has_patterns.then_some(skips) };
        let entry = Entry { path: path.to_owned(), matcher, cases };
        (Some(entry), Some(Group { path, levels, patterns }))
    }

    /// Returns the routes of a regex location, for the paths with this prefix.
    fn pattern(&self, location: &Location<'a>, path: &str) -> Vec<Entry<'a>> {
        let Kind::Regex(regex) = &location.kind else { return Vec::new() };
        let matcher = Matcher::Pattern(regex.clone());
        let refuse = |reason| {
            self.budget.hold(4 * (path.len() + regex.as_str().len()));
            let cases = self.refusal(location.directive, Note::refused(location.directive, reason));
            vec![Entry { path: path.to_owned(), matcher: matcher.clone(), cases }]
        };
        if !regex.is_lossless {
            return refuse(LOSSY_PATTERN);
        }
        // A pattern like `^/api/` becomes the route's path, which can be rewritten or combined with
        // the patterns of nested locations.
        let prefix = regex.as_prefix().filter(|prefix| is_route_path(prefix));
        let Some(path) = intersect(path, prefix.as_deref().unwrap_or(path)) else {
            return Vec::new();
        };
        if prefix.is_none() && !location.children.is_empty() {
            return refuse("locations can be nested only in a pattern like ^/prefix");
        }
        let mut entries: Vec<_> =
            location.nested_patterns().flat_map(|nested| self.pattern(nested, path)).collect();
        self.budget.hold(4 * (path.len() + regex.as_str().len()));
        let (script_patterns, cases) = self.translate(location, path, &matcher);
        entries.extend(script_patterns);
        entries.push(Entry { path: path.to_owned(), matcher, cases });
        entries
    }

    /// Translates a location for the requests that `path` and `matcher` select. Returns the
    /// patterns for the paths that its script treats specially, and the cases for the rest.
    fn translate(
        &self,
        location: &Location<'a>,
        path: &str,
        matcher: &Matcher,
    ) -> (Vec<Entry<'a>>, Vec<Case<'a>>) {
        let handlers = self.handlers;
        let Location { directive, scope, .. } = location;
        if let Err(reason) = scope.check() {
            return (Vec::new(), self.refusal(directive, reason));
        }
        if scope.get("internal").is_some() {
            let not_found = vec![Case::new(handlers.internal(location))];
            return (Vec::new(), self.after_server_tests(not_found));
        }
        let other_methods = match self.limit_except(location) {
            Ok(other_methods) => other_methods,
            Err(reason) => return (Vec::new(), self.refusal(directive, reason)),
        };
        handlers.report_error_pages(scope);
        let script = handlers.script(location);
        let cases = |tests: &[(RequestTest, Action<'a>)], effect: Option<&Effect<'a>>| {
            let content = |rewrite: Option<&Rewrite>| {
                handlers.content(location, scope, &script.variables, rewrite)
            };
            let action = match effect {
                Some(Effect::Answer(action)) => action.clone(),
                Some(Effect::Rewrite(rewrite)) => content(Some(rewrite)),
                None => content(None),
            };
            let tests = other_methods.iter().chain(tests);
            let mut cases = after_tests(tests, vec![Case::new(action)], self.budget);
            for case in &mut cases {
                handlers.limit_body(&mut case.action, scope);
            }
            self.after_server_tests(cases)
        };
        let mut tests = Vec::new();
        let mut script_patterns = Vec::new();
        for rule in script.rules.iter().take_while(|_| self.budget.hold(4 * path.len())) {
            match rule {
                Rule::Request(test, action) => tests.push((test.clone(), action.clone())),
                Rule::Path(test, source, effect) => match overlap(test, path, matcher) {
                    Overlap::None => {}
                    Overlap::All => return (script_patterns, cases(&tests, Some(effect))),
                    Overlap::Some => {
                        let cases = cases(&tests, Some(effect));
                        script_patterns.extend(pattern_entry(path, test, cases, self.budget));
                    }
                    Overlap::Unknown => {
                        let reason = "its pattern can't be combined with the location's";
                        return (
                            script_patterns,
                            self.refusal(directive, Note::refused(source, reason)),
                        );
                    }
                },
            }
        }
        (script_patterns, cases(&tests, script.last.as_ref()))
    }

    /// Translates `limit_except`. For the other methods, nginx runs neither the location's script
    /// nor its `try_files`.
    fn limit_except(
        &self,
        location: &Location<'a>,
    ) -> Result<Option<(RequestTest, Action<'a>)>, Note> {
        let Some(&directive) = location.scope.own("limit_except").first() else { return Ok(None) };
        let scope = location.scope.enter(directive, Context::LimitExcept);
        scope.check()?;
        let mut methods: Vec<_> =
            directive.arguments().into_iter().map(str::to_ascii_uppercase).collect();
        if methods.len() > MAX_METHODS {
            return Err(Note::invalid(directive));
        }
        let has = |name: &str| methods.iter().any(|method| method == name);
        if has("GET") && !has("HEAD") {
            methods.push("HEAD".to_owned());
        }
        let action = self.handlers.content(location, &scope, self.handlers.variables, None);
        Ok(Some((RequestTest::OtherMethods(methods), action)))
    }

    /// Returns the redirect from `/app` to the location `/app/`, if that has an upstream.
    fn slash_redirect(&self, location: &Location<'a>) -> Option<Entry<'a>> {
        let root = self.handlers.root;
        let directory = location.kind.path()?;
        let path = directory.strip_suffix('/').filter(|path| is_route_path(path))?;
        let has_upstream = ["proxy_pass", "grpc_pass", "fastcgi_pass", "scgi_pass", "uwsgi_pass"]
            .iter()
            .any(|name| !location.scope.own(name).is_empty());
        if !has_upstream {
            return None;
        }
        let is_parent = |level: &&Location<'a>| {
            level.children_at(directory).any(|child| std::ptr::eq(child, location))
        };
        let chain = root.prefix_chain(path);
        let (parent, outer) = chain[..=chain.iter().position(is_parent)?].split_last()?;
        if parent.children_at(path).next().is_some()
            || outer.iter().any(|level| level.exact(path).is_some())
        {
            return None;
        }
        let target = format!("redirect-301:{}$is_args$args", path::encode(directory));
        let cases =
            self.after_server_tests(vec![Case::new(Action::new(location.directive, target))]);
        Some(Entry { path: path.to_owned(), matcher: Matcher::Exact, cases })
    }

    fn unsupported_path(&self, location: &Location<'a>, regex: Regex) -> Entry<'a> {
        let reason = Note::refused(location.directive, "a route can't have this path");
        let cases = self.refusal(location.directive, reason);
        Entry { path: "/".to_owned(), matcher: Matcher::Pattern(regex), cases }
    }

    fn refusal(&self, source: &'a Directive, reason: Note) -> Vec<Case<'a>> {
        let case = Case::new(Action::refusal(source, reason, self.handlers.notes));
        self.budget.hold(case.size());
        vec![case]
    }

    fn after_server_tests(&self, cases: Vec<Case<'a>>) -> Vec<Case<'a>> {
        self.budget.hold(cases.iter().map(Case::size).sum());
        after_tests(self.tests.iter(), cases, self.budget)
    }
}

/// How many of the paths of a route pass a test.
enum Overlap {
    None,
    All,
    /// Those that a pattern with the route's prefix can select.
    Some,
    Unknown,
}

fn overlap(test: &PathTest, path: &str, matcher: &Matcher) -> Overlap {
    match (test, matcher) {
        (_, Matcher::Exact) if test.matches(path) => Overlap::All,
        (_, Matcher::Exact) => Overlap::None,
        (PathTest::Prefix(prefix), _) if path.starts_with(prefix) => Overlap::All,
        (PathTest::Prefix(prefix), _) if !prefix.starts_with(path) => Overlap::None,
        (PathTest::Regex(test), Matcher::Pattern(own)) if test.as_str() == own.as_str() => {
            Overlap::All
        }
        (_, Matcher::Pattern(own)) if own.as_prefix().is_none_or(|own| !path.starts_with(&own)) => {
            Overlap::Unknown
        }
        _ => Overlap::Some,
    }
}

/// Returns a pattern for the paths that have the prefix `path` and pass `test`.
fn pattern_entry<'a>(
    path: &str,
    test: &PathTest,
    cases: Vec<Case<'a>>,
    budget: &Budget,
) -> Option<Entry<'a>> {
    let (path, regex) = match test {
        PathTest::Prefix(prefix) if is_route_path(prefix) => {
            (intersect(path, prefix)?, Regex::starting_with("/", budget))
        }
        PathTest::Prefix(prefix) => (path, Regex::starting_with(prefix, budget)),
        PathTest::Regex(regex) => (path, regex.clone()),
    };
    Some(Entry { path: path.to_owned(), matcher: Matcher::Pattern(regex), cases })
}

/// Returns the cases for requests that reach `cases` only if none of the tests succeeds.
fn after_tests<'a: 'b, 'b>(
    tests: impl DoubleEndedIterator<Item = &'b (RequestTest, Action<'a>)>,
    cases: Vec<Case<'a>>,
    budget: &Budget,
) -> Vec<Case<'a>> {
    let mut cases = VecDeque::from(cases);
    for (test, action) in tests.rev().take_while(|_| budget.check().is_ok()) {
        test.branch(action.clone(), &mut cases, budget);
    }
    cases.into()
}

/// Removes the redirects from `/app` to `/app/` that the proxy sends without a route.
fn remove_automatic_redirects(entries: &mut Vec<Entry<'_>>) {
    let paths = entries.iter().filter(|entry| matches!(entry.matcher, Matcher::Prefix { .. }));
    let prefixes: HashSet<_> = paths.clone().map(|entry| entry.path.clone()).collect();
    let automatic: HashSet<_> = paths
        .filter_map(|entry| match &entry.cases[..] {
            [Case { action, .. }] if !action.is_fixed() && !action.serves_files() => {
                Some((entry.path.strip_suffix('/')?.to_owned(), action.source.position.clone()))
            }
            _ => None,
        })
        .filter(|(path, _)| !prefixes.contains(path))
        .collect();
    entries.retain(|entry| match (&entry.matcher, &entry.cases[..]) {
        (Matcher::Exact, [Case { action, .. }]) if action.source.name == "location" => {
            let key = (entry.path.clone(), action.source.position.clone());
            !(action.to().starts_with("redirect") && automatic.contains(&key))
        }
        _ => true,
    });
}

fn is_route_path(path: &str) -> bool {
    path.parse::<RoutePath>().is_ok()
}
