//! Flattens a server's tree of locations to routes that select the same location for every path.
//!
//! nginx decides by the longest prefix which patterns it tries, whereas the proxy has one list of
//! patterns, each limited to a prefix. So the list has a group of patterns for each prefix, the
//! longest prefix first. Where a group of a shorter prefix must not apply, it gets an exception for
//! the longer one. Otherwise that prefix skips all patterns, or its own groups end with a pattern
//! that matches everything.
//!
//! The outcomes of the server's own script become routes with `first`.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;
use std::rc::Rc;

use super::action::{Action, Case};
use super::budget::Budget;
use super::content::Handlers;
use super::dependencies;
use super::explore::{Check, Paths, Test, intersect};
use super::globals::Globals;
use super::location::{Kind, Location};
use super::notes::{Note, Notes};
use super::pcre::Regex;
use super::placeholders::has_placeholder;
use super::route_table::{self, Entry, Matcher, Route};
use super::script::{LOSSY_PATTERN, TOO_MANY_OUTCOMES};
use super::server::Server;
use super::syntax::{self, Directive};
use super::upstream::Upstreams;
use super::variables::{Cache, SiteFacts, Variables};
use super::{internal_redirects, other_paths, readers};
use crate::config::RoutePath;
use crate::prefix_map::PrefixMap;
use crate::url_path;

/// The most prefixes that are listed as exceptions of one pattern.
const MAX_EXCEPTIONS: usize = 32;

/// The longest of those prefixes in bytes, so that their pattern can always be compiled.
const MAX_EXCEPTION_LEN: usize = 256;

/// A server, and the site that it becomes.
pub(super) struct Request<'a, 'b> {
    pub(super) server: &'b Server<'a>,
    pub(super) hosts: &'b [String],
    /// The port of all addresses, if they have only one.
    pub(super) port: Option<u16>,
    pub(super) is_tls: bool,
    /// Whether the site also gets the requests for unknown hosts.
    pub(super) is_default: bool,
    /// The directory of `nginx.conf`.
    pub(super) directory: &'b Path,
    pub(super) globals: &'b Globals<'a>,
    pub(super) upstreams: &'b Upstreams<'a>,
    pub(super) notes: &'b Notes,
}

/// Returns the routes of a server. There is always one for all requests with the prefix `/`.
pub(super) fn translate<'a>(request: &Request<'a, '_>) -> Result<Vec<Route<'a>>, Note> {
    let Request { server, directory, globals, upstreams, notes, .. } = *request;
    server.scope.check()?;
    let root = Location::tree(server.directive, server.scope.clone())?;
    let handlers = Handlers::new(&root, directory, globals, upstreams, notes);
    let (cases, variables) = handlers.server_script(variables(request));
    let last_step = cases.last().filter(|case| case.answers_all()).map(|case| case.action.source);
    readers::report(&server.scope, &variables.site, last_step, notes);
    other_paths::report_subrequests(&server.scope, &cases, notes);
    let budget = &notes.budget;
    let flattener =
        Flattener { handlers: &handlers, variables, budget, priority_patterns: Vec::new() };
    let prefix = Matcher::Prefix { skips_patterns: None };
    let is_complete = cases.last().is_some_and(Case::answers_all);
    let first = cases.into_iter().take_while(|_| budget.check().is_ok());
    let mut first: Vec<_> = first.filter_map(|case| flattener.entry("/", None, case)).collect();
    let mut entries = match first.pop_if(|last| is_complete && !last.is_pattern()) {
        Some(last) => vec![last],
        None if is_complete => {
            vec![Entry { path: "/".into(), matcher: prefix, cases: not_found(server.directive) }]
        }
        None => flattener.locations(),
    };
    let mut complete = HashSet::new();
    let mut seen = HashSet::new();
    entries.retain(|entry| match entry.is_total() {
        true => complete.insert(entry.key()),
        false => !complete.contains(&entry.key()),
    });
    internal_redirects::check(&mut entries, notes);
    other_paths::report(&first, &entries, notes);
    remove_automatic_redirects(&mut entries);
    let first = first.into_iter().flat_map(|entry| entry.into_routes(true, notes));
    let mut routes = route_table::join_alternatives(first, budget);
    routes.extend(entries.into_iter().flat_map(|entry| entry.into_routes(false, notes)));
    globals.trust.check(&server.scope, &mut routes, notes);
    routes.retain(|route| seen.insert(format!("{:?}", route.selector)));
    Ok(routes)
}

/// Returns the variables at the start of a request.
fn variables<'a>(request: &Request<'a, '_>) -> Variables<'a> {
    let Request { server, globals, notes, .. } = *request;
    let names = |directive: &str| -> HashSet<String> {
        let all = syntax::find_all(vec![server.scope.block()], &[directive]);
        all.iter().map(|it| it.value().trim_start_matches('$').to_ascii_lowercase()).collect()
    };
    let auth_sets = syntax::find_all(vec![server.scope.block()], &["auth_request_set"]);
    let cookies = auth_sets.iter().filter_map(|set| match set.arguments()[..] {
        [name, "$upstream_http_set_cookie"] => {
            Some(name.trim_start_matches('$').to_ascii_lowercase())
        }
        _ => None,
    });
    let mut facts = SiteFacts {
        hosts: request.hosts.to_vec(),
        is_default: request.is_default,
        port: request.port,
        is_tls: request.is_tls,
        has_load_balancer: globals.proxy.get("accept-forwarded-from").is_some(),
        maps: Rc::clone(&globals.maps),
        declared: &names("set") - &names("auth_request_set"),
        auth_cookies: &cookies.collect::<HashSet<_>>() - &names("set"),
        untestable: HashSet::new(),
        cache: Cache::default(),
    };
    facts.untestable = readers::untestable(&server.scope, &facts);
    let mut variables = Variables::new(facts, &notes.budget);
    for name in server.scope.own("server_name").iter().flat_map(|it| dependencies::captured(it)) {
        variables.set_value(&name, None);
    }
    variables.set("server_name", &server.first_name());
    if !request.is_tls || !server.scope.is_on("ssl_verify_client") {
        variables.set("ssl_client_verify", if request.is_tls { "NONE" } else { "" });
    } else if server.scope.with_value("ssl_verify_client", "on").is_some() {
        variables.set("ssl_client_verify", "SUCCESS");
    }
    if globals.proxy.get("accept-proxy-protocol-from").is_some() {
        variables.set("proxy_protocol_addr", "$remote_addr");
    }
    variables
}

struct Flattener<'a, 'b> {
    handlers: &'b Handlers<'a, 'b>,
    /// The variables after the server's script.
    variables: Variables<'a>,
    budget: &'b Budget,
    /// Patterns that take precedence over all locations.
    priority_patterns: Vec<Entry<'a>>,
}

/// Patterns that are limited to one prefix.
struct Group<'a> {
    path: &'a str,
    role: Role<'a>,
    patterns: Vec<Entry<'a>>,
    /// The longer prefixes to which the patterns don't apply, in ascending order.
    exceptions: Vec<&'a str>,
}

#[derive(Clone, Copy)]
enum Role<'a> {
    /// The locations with a pattern in this block, which longer prefixes may share.
    Level(&'a Directive),
    /// Patterns that hide those of all shorter prefixes.
    Final,
    /// The cases of a prefix's own script, which follow the patterns of all locations.
    Script,
}

impl<'a> Flattener<'a, '_> {
    fn locations(mut self) -> Vec<Entry<'a>> {
        let root = self.handlers.root;
        let budget = self.budget;
        let locations = root.descendants();
        let affordable = || locations.iter().copied().take_while(|_| budget.check().is_ok());
        // These come first, because they hide the exact locations of inner levels.
        let mut entries: Vec<_> = affordable().filter_map(|it| self.slash_redirect(it)).collect();
        let mut refusals = Vec::new();
        for location in affordable() {
            if let Kind::Exact(path) = location.kind
                && std::ptr::eq(root.find(path), location)
            {
                let (_, cases) = self.translate(location, path, &Matcher::Exact);
                if is_valid_path(path) {
                    entries.push(Entry { path: path.to_owned(), matcher: Matcher::Exact, cases });
                } else {
                    refusals.push(self.unsupported_path(location, Regex::equal_to(path, budget)));
                }
            }
        }
        self.priority_patterns.append(&mut refusals);

        let prefixes = locations.iter().filter_map(|location| match location.kind {
            Kind::Prefix { path, .. } => Some(path).filter(|path| path.starts_with('/')),
            _ => None,
        });
        // A prefix sorts before the longer ones that start with it.
        let paths: BTreeSet<_> = prefixes.chain(["/"]).collect();
        // These become patterns, which the prefixes around them must not skip.
        let exact = locations.iter().filter_map(|location| match location.kind {
            Kind::Exact(path) => Some(path).filter(|path| has_placeholder(path)),
            _ => None,
        });
        let unsupported = paths.iter().copied().filter(|path| !is_route_path(path)).chain(exact);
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
            budget.step(enclosing.len());
            let applies = |&index: &usize| {
                groups[index].exceptions.last().is_none_or(|it| !path.starts_with(it))
            };
            let outer: Vec<_> = enclosing.iter().rev().copied().filter(applies).collect();
            let start = groups.len();
            entries.extend(self.prefix(path, &mut groups, &outer, may_skip));
            enclosing.extend(start..groups.len());
        }
        entries.append(&mut self.priority_patterns);
        groups.reverse();
        groups.sort_by_key(|group| matches!(group.role, Role::Script));
        for Group { patterns, exceptions, .. } in groups {
            entries.extend(patterns.into_iter().map(|entry| entry.except(&exceptions, budget)));
        }
        entries
    }

    /// Returns the route for the requests whose longest prefix is `path`, and adds their patterns
    /// to `groups`, where the last group comes first. `outer` has the indexes of the groups of
    /// shorter prefixes that apply, in that order.
    fn prefix(
        &self,
        path: &'a str,
        groups: &mut Vec<Group<'a>>,
        outer: &[usize],
        may_skip: bool,
    ) -> Option<Entry<'a>> {
        let root = self.handlers.root;
        let chain = root.prefix_chain(path);
        let location = chain.last().copied().unwrap_or(root);
        if location.kind.path().unwrap_or("/") != path {
            // It is nested, and a longer prefix of an outer level hides it.
            return None;
        }
        let group = |role, patterns| Group { path, role, patterns, exceptions: Vec::new() };
        if !is_valid_path(path) {
            let refusal = self.unsupported_path(location, Regex::starting_with(path, self.budget));
            groups.push(group(Role::Final, vec![refusal]));
            return None;
        }
        let (mut script_patterns, cases) =
            self.translate(location, path, &Matcher::Prefix { skips_patterns: None });
        let mut wanted = Location::pattern_levels(&chain);
        // The outermost groups supply the last of the wanted levels.
        let levels = outer.iter().rev().filter(|&&it| !matches!(groups[it].role, Role::Script));
        let levels: Vec<_> = levels.copied().collect();
        let shared = levels.iter().zip(wanted.iter().rev()).take_while(|&(&index, wanted)| {
            let group = &groups[index];
            matches!(group.role, Role::Level(block) if std::ptr::eq(block, wanted.directive))
        });
        let shared = &levels[..shared.count()];
        let unwanted: Vec<_> = outer.iter().copied().filter(|it| !shared.contains(it)).collect();
        self.budget.step(outer.len() * shared.len());
        let skips =
            !unwanted.is_empty() && wanted.is_empty() && script_patterns.is_empty() && may_skip;
        let can_share = (levels.is_empty() || !shared.is_empty())
            && path.len() <= MAX_EXCEPTION_LEN
            && unwanted.iter().all(|&index| groups[index].exceptions.len() < MAX_EXCEPTIONS);
        let is_shared = can_share && !skips;
        let is_pattern = has_placeholder(path);
        if is_pattern || !(is_shared || skips) {
            let matcher = Matcher::Pattern(self.variables.regex("^/", false));
            self.budget.hold(cases.iter().map(Case::size).sum());
            script_patterns.push(Entry { path: path.to_owned(), matcher, cases: cases.clone() });
        }
        if is_shared {
            wanted.truncate(wanted.len() - shared.len());
            unwanted.iter().for_each(|&index| groups[index].exceptions.push(path));
            if !script_patterns.is_empty() {
                groups.push(group(Role::Script, script_patterns));
            }
        } else if !skips {
            groups.push(group(Role::Final, script_patterns));
        }
        for level in wanted.into_iter().rev() {
            let patterns = level.nested_patterns().flat_map(|pattern| self.pattern(pattern, path));
            groups.push(group(Role::Level(level.directive), patterns.collect()));
        }
        let has_patterns = !outer.is_empty()
            || groups.last().is_some_and(|last| last.path == path)
            || !self.priority_patterns.is_empty()
            || !may_skip;
        let matcher = Matcher::Prefix { skips_patterns: has_patterns.then_some(skips) };
        (!is_pattern).then(|| Entry { path: path.to_owned(), matcher, cases })
    }

    /// Returns the routes of a regex location, for the paths with this prefix.
    fn pattern(&self, location: &Location<'a>, path: &str) -> Vec<Entry<'a>> {
        let Kind::Regex(regex) = &location.kind else { return Vec::new() };
        if regex.is_lossless && intersect(path, &regex.common_prefix()).is_none() {
            return Vec::new();
        }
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
        // A route has one pattern, so that of a location or of the one in it must be paths.
        let paths = |regex: &Regex| {
            let prefixes =
                regex.as_prefixes().filter(|all| all.iter().all(|it| is_route_path(it)))?;
            Some(
                prefixes
                    .iter()
                    .filter_map(|it| Some(intersect(path, it)?.to_owned()))
                    .collect::<Vec<_>>(),
            )
        };
        let mut entries = Vec::new();
        for nested in location.nested_patterns() {
            if let Some(paths) = paths(regex) {
                entries.extend(paths.iter().flat_map(|path| self.pattern(nested, path)));
                continue;
            }
            let inner = match &nested.kind {
                Kind::Regex(inner) if nested.children.is_empty() => paths(inner),
                _ => None,
            };
            let Some(inner) = inner else {
                return refuse("of two nested patterns, one must be like ^/prefix or ^/(a|b)");
            };
            for path in inner {
                let (script_patterns, cases) = self.translate(nested, &path, &matcher);
                entries.extend(script_patterns);
                entries.push(Entry { path, matcher: matcher.clone(), cases });
            }
        }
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
        let pattern = match matcher {
            Matcher::Pattern(regex) => Some(regex),
            _ => None,
        };
        let is_exact = matches!(matcher, Matcher::Exact);
        let paths = Paths { prefix: path.to_owned(), is_exact, pattern: pattern.cloned() };
        let run = |variables| Some(self.handlers.request(location, variables));
        let Some(outcomes) = self.variables.explore(paths, run) else {
            let reason = Note::refused(location.directive, TOO_MANY_OUTCOMES);
            return (Vec::new(), self.refusal(location.directive, reason));
        };
        let mut cases: Vec<_> =
            outcomes.into_iter().map(|(tests, action)| Case { tests, action }).collect();
        self.budget.hold(cases.iter().map(Case::size).sum());
        // Patterns take precedence, so the cases before one that needs its own also get one.
        let needs_pattern = |case: &Case<'_>| {
            case.tests.iter().any(is_path_test)
                || case.action.pattern.as_ref().is_some_and(|own| Some(own) != pattern)
        };
        let rest = cases.split_off(cases.iter().rposition(needs_pattern).map_or(0, |it| it + 1));
        let entries = cases.into_iter().filter_map(|case| {
            let mut entry = self.entry(path, pattern, case)?;
            if !entry.is_pattern() {
                entry.matcher = Matcher::Pattern(self.variables.regex("^/", false));
            }
            Some(entry)
        });
        (entries.collect(), if rest.is_empty() { not_found(location.directive) } else { rest })
    }

    /// Returns the entry for a case of the paths with this prefix and pattern. The case's tests of
    /// the path become the entry's path and pattern.
    fn entry(&self, path: &str, own: Option<&Regex>, case: Case<'a>) -> Option<Entry<'a>> {
        let Case { tests, mut action } = case;
        let (path_tests, tests): (Vec<_>, Vec<_>) = tests.into_iter().partition(is_path_test);
        let mut path = path.to_owned();
        let mut patterns: Vec<_> = own.into_iter().chain(&action.pattern).cloned().collect();
        for test in path_tests {
            match test.check {
                Check::Prefix(prefix) if is_route_path(&prefix) => {
                    path = intersect(&path, &prefix)?.to_owned();
                }
                Check::Prefix(prefix) => patterns.push(Regex::starting_with(&prefix, self.budget)),
                Check::Path(regex) => patterns.push(regex),
                _ => {}
            }
        }
        let narrowest = patterns.iter().find(|&candidate| {
            action.pattern.as_ref().is_none_or(|needed| needed == candidate)
                && patterns.iter().all(|it| candidate.implies(it) || it.matches_all_with(&path))
        });
        if narrowest.is_none() && !patterns.is_empty() {
            let reason = Note::refused(action.source, "a route can't have all of these patterns");
            action = Action::refusal(action.source, reason, self.handlers.notes);
        }
        let matcher = match narrowest.or(patterns.first()) {
            Some(regex) => Matcher::Pattern(regex.clone()),
            None => Matcher::Prefix { skips_patterns: None },
        };
        self.budget.hold(4 * path.len());
        Some(Entry { path, matcher, cases: vec![Case { tests, action }] })
    }

    /// Returns the redirect from `/app` to the location `/app/`, if that has an upstream.
    fn slash_redirect(&self, location: &Location<'a>) -> Option<Entry<'a>> {
        let root = self.handlers.root;
        let directory = location.kind.path()?;
        let path = directory.strip_suffix('/').filter(|path| is_valid_path(path))?;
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
        let target = format!("redirect-301:{}$is_args$args", url_path::encode(directory));
        let cases = vec![Case::new(Action::new(location.directive, target))];
        self.budget.hold(cases[0].size());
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
}

fn is_path_test(test: &Test) -> bool {
    !test.is_negated && matches!(test.check, Check::Prefix(_) | Check::Path(_))
}

/// Returns the cases for the paths that a pattern leaves over, which have a line break.
fn not_found(source: &Directive) -> Vec<Case<'_>> {
    vec![Case::new(Action::new(source, "respond:404"))]
}

/// Removes the redirects from `/app` to `/app/` that the proxy sends without a route.
fn remove_automatic_redirects(entries: &mut Vec<Entry<'_>>) {
    let paths = entries.iter().filter(|entry| matches!(entry.matcher, Matcher::Prefix { .. }));
    let prefixes: HashSet<_> = paths.clone().map(|entry| entry.path.clone()).collect();
    let automatic: HashSet<_> = paths
        .filter_map(|entry| match &entry.cases[..] {
            [.., Case { action, .. }] if action.is_upstream() => {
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

fn is_valid_path(path: &str) -> bool {
    path.parse::<RoutePath>().is_ok()
}

/// Whether a route can have this text as its `path`, rather than in a pattern.
fn is_route_path(path: &str) -> bool {
    is_valid_path(path) && !has_placeholder(path)
}
