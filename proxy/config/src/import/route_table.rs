//! The flat list of a site's routes, and the proxy's search in it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use toml::Value;

use super::action::{Action, Case, Keys, Rewrite};
use super::budget::Budget;
use super::explore::{Check, Test, intersect};
use super::notes::{Note, Notes};
use super::pcre::Regex;
use super::placeholders::{self, Spelling};
use crate::prefix_map::PrefixMap;

/// The most earlier routes that one may be joined with.
const MAX_SEARCHED: usize = 16;

/// The longest joined pattern in bytes, so that it can always be compiled.
const MAX_JOINED_LEN: usize = 1024;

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

/// A `[[route]]` table without its `site`.
#[derive(Clone)]
pub(super) struct Route<'a> {
    /// The keys that select requests.
    pub(super) selector: Keys,
    pub(super) action: Action<'a>,
    /// Text that all of its paths start with.
    pub(super) prefix: String,
    pub(super) matcher: Matcher,
}

impl Route<'_> {
    pub(super) fn is_first(&self) -> bool {
        self.selector.get("first").is_some()
    }

    pub(super) fn skips_patterns(&self) -> bool {
        self.selector.get("skip-patterns") == Some(&true.into())
    }

    /// If the route has just one pattern or condition, returns its key, the name that it tests, and
    /// its regular expression.
    fn single_test(&self) -> Option<(&'static str, &str, &str)> {
        let is_neutral = |key: &str, value: &Value| {
            key == "first" || (key == "path" && value.as_str() == Some("/"))
        };
        let mut tests = self.selector.iter().filter(|(key, value)| !is_neutral(key, value));
        let (key, value) = tests.next().filter(|_| tests.next().is_none())?;
        let (name, regex) = match (*key, value.as_array().map(Vec::as_slice)) {
            ("pattern", _) => ("", value.as_str()?),
            ("match-uri", Some([entry])) => ("", entry.as_str()?),
            ("match-cookies" | "match-headers" | "match-query", Some([entry])) => {
                let entry = entry.as_str()?;
                entry.split_at(entry.find(": ")? + ": ".len())
            }
            _ => return None,
        };
        let is_plain = !name.starts_with("not ") && !regex.starts_with("not ");
        (is_plain && !regex.contains('{')).then_some((*key, name, regex))
    }
}

/// Joins consecutive routes with the same response that test the same part of the request.
pub(super) fn join_alternatives<'a>(
    routes: impl Iterator<Item = Route<'a>>,
    budget: &Budget,
) -> Vec<Route<'a>> {
    // Each with whether it is a result of joining.
    let mut joined: Vec<(Route<'a>, bool)> = Vec::new();
    for route in routes {
        let test = route.single_test();
        let test = test.filter(|_| route.action.is_fixed() && route.action.pattern.is_none());
        let run = joined.iter_mut().rev().take(MAX_SEARCHED);
        let mut run = run.take_while(|(other, _)| budget.step(20) && other.action == route.action);
        let merged = test.and_then(|(key, name, regex)| {
            run.find_map(|(other, is_joined)| {
                let (.., first) = other.single_test().filter(|it| (it.0, it.1) == (key, name))?;
                // The group keeps a flag from reaching the next alternative.
                let first = if *is_joined { first.to_owned() } else { format!("(?:{first})") };
                let text = format!("{name}{first}|(?:{regex})");
                let text = Some(text).filter(|text| text.len() <= MAX_JOINED_LEN)?;
                let value = if key == "pattern" { Value::from(text) } else { vec![text].into() };
                other.selector.set(key, value);
                *is_joined = true;
                Some(())
            })
        });
        if merged.is_none() {
            joined.push((route, false));
        }
    }
    joined.into_iter().map(|(route, _)| route).collect()
}

/// The routes that match the same paths. Only a pattern may lack a case for all requests.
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

impl<'a> Entry<'a> {
    /// Returns a route for each case. With `is_first`, they take precedence over all others.
    pub(super) fn into_routes(mut self, is_first: bool, notes: &Notes) -> Vec<Route<'a>> {
        let cases = std::mem::take(&mut self.cases).into_iter();
        let cases = cases.take_while(|_| notes.budget.check().is_ok());
        cases.map(|case| self.route(case, is_first, notes)).collect()
    }

    fn route(&self, case: Case<'a>, is_first: bool, notes: &Notes) -> Route<'a> {
        let Case { tests, mut action } = case;
        // A prefix that is replaced must be the route's path.
        let from = action.rewrite.as_ref().map(|rewrite| rewrite.from.clone());
        let prefix = self.common_prefix();
        let from = from.filter(|it| it.starts_with(&self.path) && prefix.starts_with(it));
        let mut path = from.as_deref().unwrap_or(&self.path);
        let mut matcher = self.matcher.clone();
        let mut exceptions = Vec::new();
        if placeholders::has_placeholder(path) {
            let Spelling { pattern, outside } =
                placeholders::spell(path, &matcher, &mut action, notes);
            exceptions.extend(outside);
            path = if placeholders::has_placeholder(&self.path) { "/" } else { &self.path };
            matcher = Matcher::Pattern(pattern);
        }
        let mut selector = Keys::default();
        if path != "/" || !matches!(matcher, Matcher::Pattern(_)) || action.rewrite.is_some() {
            selector.set("path", path);
        }
        let is_within_segment = |it: &Rewrite| it.apply(path).is_some_and(|it| !it.ends_with('/'));
        if !path.ends_with('/') || action.rewrite.as_ref().is_some_and(is_within_segment) {
            selector.set("match", "prefix");
        }
        match &matcher {
            Matcher::Exact => selector.set("match", "exact"),
            Matcher::Prefix { skips_patterns: Some(skips) } => {
                selector.set("skip-patterns", *skips);
            }
            Matcher::Prefix { skips_patterns: None } => {}
            Matcher::Pattern(regex) => {
                let allowed = regex.allowed_dotfiles();
                selector.set("pattern", if allowed.is_some() { r"/\." } else { regex.as_str() });
                exceptions.extend(allowed);
                exceptions.extend(regex.except.as_ref().map(|except| except.as_str().to_owned()));
            }
        }
        if is_first {
            selector.set("first", true);
        }
        let mut problem = add_conditions(&mut selector, &tests, exceptions, &notes.budget).err();
        match action.rewrite.as_ref().map(|rewrite| rewrite.apply(path)) {
            Some(Some(path)) if path == "/" => action.keys.set("strip-prefix", true),
            Some(Some(path)) => action.keys.set("rewrite", path),
            Some(None) => problem = Some("this path can't be rewritten"),
            None => {}
        }
        if let Some(problem) = problem {
            action = Action::refusal(action.source, Note::refused(action.source, problem), notes);
        }
        notes.budget.hold(2 * selector.size() + prefix.len());
        Route { selector, action, prefix, matcher }
    }

    /// Makes a pattern skip the paths with these prefixes.
    pub(super) fn except(mut self, prefixes: &[&str], budget: &Budget) -> Self {
        if prefixes.is_empty() {
            return self;
        }
        let own = self.common_prefix();
        budget.step(prefixes.len());
        let prefixes = prefixes.iter().filter(|prefix| intersect(&own, prefix).is_some());
        let mut all: Vec<_> =
            prefixes.map(|prefix| format!("^{}", regex::escape(prefix))).collect();
        if let Matcher::Pattern(regex) = &mut self.matcher
            && !all.is_empty()
        {
            all.extend(regex.except.as_ref().map(|it| format!("(?:{})", it.with_end(r"\n?\z"))));
            regex.except = Some(Rc::new(Regex::new(&all.join("|"), false, budget)));
        }
        self
    }

    /// Whether it has a case for all requests.
    pub(super) fn is_total(&self) -> bool {
        self.cases.last().is_some_and(|case| case.tests.is_empty())
    }

    /// Returns a key that is equal for entries that match the same paths in the same way.
    pub(super) fn key(&self) -> (String, String) {
        let matcher = match &self.matcher {
            Matcher::Exact => "=".to_owned(),
            Matcher::Prefix { .. } => String::new(),
            Matcher::Pattern(regex) => {
                format!("~{:?}", (regex.as_str(), regex.except.as_ref().map(|it| it.as_str())))
            }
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
    pub(super) fn common_prefix(&self) -> String {
        match &self.matcher {
            Matcher::Pattern(regex) => {
                std::cmp::max_by_key(self.path.clone(), regex.common_prefix(), String::len)
            }
            Matcher::Exact | Matcher::Prefix { .. } => self.path.clone(),
        }
    }

    pub(super) fn matches(&self, path: &str) -> bool {
        match &self.matcher {
            Matcher::Exact => path == self.path,
            Matcher::Prefix { .. } => path.starts_with(&self.path),
            Matcher::Pattern(regex) => path.starts_with(&self.path) && regex.is_match(path),
        }
    }
}

/// Adds the keys for `tests`. After an error, they select more requests than the tests do.
fn add_conditions(
    selector: &mut Keys,
    tests: &[Test],
    mut exceptions: Vec<String>,
    budget: &Budget,
) -> Result<(), &'static str> {
    let mut result = Ok(());
    let mut lists = BTreeMap::<_, Vec<String>>::new();
    let mut methods: Option<Vec<String>> = None;
    let mut other_methods = BTreeSet::<&String>::new();
    let mut has_networks = false;
    for Test { check, is_negated } in tests {
        let not = if *is_negated { "not " } else { "" };
        match check {
            Check::Methods(list) if *is_negated => other_methods.extend(list),
            Check::Methods(list) => {
                methods.get_or_insert_with(|| list.clone()).retain(|it| list.contains(it));
            }
            Check::Prefix(prefix) if *is_negated => {
                exceptions.push(Regex::starting_with(prefix, budget).as_str().to_owned());
            }
            Check::Path(regex) if *is_negated && regex.except.is_none() => {
                exceptions.push(regex.as_str().to_owned());
            }
            Check::Text { key, name, regex, .. } => {
                let separator = if name.is_empty() { "" } else { ": " };
                let entry = format!("{not}{name}{separator}{}", regex.for_header());
                lists.entry(*key).or_default().push(entry);
            }
            Check::Clients(networks) if *is_negated || !has_networks => {
                has_networks |= !is_negated;
                let entries = networks.iter().map(|network| format!("{not}{network}"));
                lists.entry("match-clients").or_default().extend(entries);
            }
            _ => result = Err("a route can't have all of these conditions"),
        }
    }
    // GET includes HEAD.
    let has_get = methods.iter().flatten().any(|it| it == "GET" && !other_methods.contains(it));
    let negated =
        other_methods.iter().filter(|it| methods.is_none() || (has_get && **it == "HEAD"));
    let listed = methods.iter().flatten().filter(|it| !other_methods.contains(*it)).cloned();
    let methods: Vec<_> = listed.chain(negated.map(|method| format!("not {method}"))).collect();
    selector.set_list("methods", methods);
    for (key, entries) in lists {
        selector.set(key, entries);
    }
    match &exceptions[..] {
        [] => {}
        [only] => selector.set("except-pattern", &**only),
        all => selector.set("except-pattern", format!("(?:{})", all.join(")|(?:"))),
    }
    result
}
