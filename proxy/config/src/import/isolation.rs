//! Keeps a route from getting the restrictions of the other routes that match its requests.
//!
//! In nginx, only one location applies to a request. In the proxy, a route with its own `to` gets
//! no settings from other routes, but it gets each kind of restriction that it does not state. So a
//! route states those kinds that its overlapping routes of lower precedence have.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Bound;

use toml::Value;

use super::access;
use super::action::Keys;
use super::budget::Budget;
use super::internal_redirects::refuses;
use super::notes::Notes;
use super::route_table::{Matcher, Route};
use super::sharing::Member;
use crate::prefix_map::PrefixMap;

/// The most routes that one is compared with, for each key. Beyond that, an overlap is assumed.
const MAX_COMPARED: usize = 32;

const LISTS: [&str; 2] = ["allow", "deny"];

/// The routes of lower precedence than the current one.
struct LowerRoutes<'a, 'b> {
    routes: &'b [Route<'a>],
    /// Those that have a restriction, by its key and then by their [`Route::prefix`].
    restricted: BTreeMap<&'static str, BTreeMap<&'b str, Vec<usize>>>,
    /// The lengths of those prefixes.
    lengths: BTreeSet<usize>,
    /// The prefixes below which no pattern wins.
    without_patterns: HashSet<usize>,
    budget: &'b Budget,
}

/// Adds the keys that isolate each of the `routes`. `members` has their keys besides those in
/// `site`, and `root` is the route whose destination the site has.
pub(super) fn isolate(
    routes: &mut [Route<'_>],
    members: &mut [Member],
    site: &Keys,
    root: Option<usize>,
    notes: &Notes,
) {
    let budget = &notes.budget;
    let mut order: Vec<_> = (0..routes.len()).filter(|&it| !routes[it].is_first()).collect();
    order.sort_by_key(|&index| match routes[index].matcher {
        Matcher::Prefix { .. } => (0, routes[index].prefix.len(), Reverse(index)),
        Matcher::Pattern(_) => (1, 0, Reverse(index)),
        Matcher::Exact => (2, 0, Reverse(index)),
    });
    let (without_patterns, reopening) = skipping_prefixes(routes, budget);
    let mut lower = LowerRoutes {
        routes,
        restricted: BTreeMap::new(),
        lengths: BTreeSet::new(),
        without_patterns,
        budget,
    };
    for index in order.into_iter().take_while(|_| budget.step(8)) {
        for (key, off) in lifting_values() {
            let keys = &mut members[index].keys;
            if keys.get(key).is_none() && lower.affect(index, key) {
                keys.set(key, site.get(key).cloned().unwrap_or(off));
            }
        }
        state_addresses(index, members, site, &lower, notes);
        lower.add(index, &members[index].keys);
    }

    let site_refuses = root.is_none_or(|root| refuses(&routes[root].action));
    for (index, (route, member)) in routes.iter_mut().zip(members).enumerate() {
        // Such a prefix comes before the patterns by default.
        let checks =
            member.keys.select(&["allow", "deny", "basic-auth", "forward-auth", "internal"]);
        let is_protected = refuses(&route.action)
            || (!route.action.checks().is_empty() && (site_refuses || !checks.is_empty()));
        if reopening.contains(&index) {
            route.selector.set("skip-patterns", false);
        } else if !is_protected && !route.skips_patterns() {
            route.selector.remove(&["skip-patterns"]);
        }
    }
}

impl<'b> LowerRoutes<'_, 'b> {
    fn add(&mut self, index: usize, keys: &Keys) {
        let route: &'b Route<'_> = &self.routes[index];
        let lists = [("allow", None), ("deny", Some(empty_list()))];
        for (key, off) in
            lifting_values().map(|(key, off)| (key, Some(off))).into_iter().chain(lists)
        {
            let restricts = keys.get(key).is_some_and(|value| Some(value) != off.as_ref());
            // `plain` has no effect on requests with TLS.
            let is_idle = key == "plain" && route.selector.get("scheme") == Some(&"https".into());
            if restricts && !is_idle {
                let by_prefix = self.restricted.entry(key).or_default();
                by_prefix.entry(&route.prefix).or_default().push(index);
                self.lengths.insert(route.prefix.len());
            }
        }
    }

    /// Whether the route at `index` may get a restriction with this key from one of them.
    fn affect(&self, index: usize, key: &str) -> bool {
        self.sources(index, key).is_none_or(|sources| !sources.is_empty())
    }

    /// Returns those from which the route at `index` may get a restriction with this key, or `None`
    /// if there are too many candidates.
    fn sources(&self, index: usize, key: &str) -> Option<Vec<usize>> {
        let route = &self.routes[index];
        let gets_restrictions = !refuses(&route.action) && !route.action.is_reroute();
        let Some(by_prefix) = self.restricted.get(key).filter(|_| gets_restrictions) else {
            return Some(Vec::new());
        };
        let prefix = route.prefix.as_str();
        let lengths = self.lengths.range(..=prefix.len());
        let lengths = lengths.take_while(|&&length| self.budget.step(2 + length / 64));
        let outer = lengths.filter_map(|&length| by_prefix.get(prefix.get(..length)?));
        let is_pattern = matches!(route.matcher, Matcher::Pattern(_));
        let inner = by_prefix.range::<&str, _>((Bound::Excluded(prefix), Bound::Unbounded));
        let inner = inner.take_while(|(other, _)| is_pattern && other.starts_with(prefix));
        let candidates = outer.chain(inner.map(|(_, indexes)| indexes)).flatten().copied();
        let mut candidates: Vec<_> = candidates.take(MAX_COMPARED + 1).collect();
        self.budget.step(candidates.len() / 4);
        if candidates.len() > MAX_COMPARED {
            return None;
        }
        candidates.retain(|other| match (&route.matcher, &self.routes[*other].matcher) {
            (Matcher::Exact, Matcher::Exact) => self.routes[*other].prefix == prefix,
            (Matcher::Exact, Matcher::Pattern(regex)) => regex.is_match(prefix),
            (Matcher::Pattern(_), _) => !self.without_patterns.contains(other),
            _ => true,
        });
        Some(candidates)
    }
}

/// Returns the keys of the restrictions that a route simply replaces, each with the value that
/// lifts it.
fn lifting_values() -> [(&'static str, Value); 5] {
    [
        ("plain", "serve".into()),
        ("basic-auth", "off".into()),
        ("forward-auth", "off".into()),
        ("internal", false.into()),
        ("rate-limits", empty_list()),
    ]
}

fn empty_list() -> Value {
    Value::Array(Vec::new())
}

/// Gives the route at `index` the `allow` and `deny` that admit the same clients beside the lists
/// of the site and of the `lower` routes.
fn state_addresses(
    index: usize,
    members: &mut [Member],
    site: &Keys,
    lower: &LowerRoutes<'_, '_>,
    notes: &Notes,
) {
    let own = members[index].keys.select(&LISTS);
    let gets_allow = lower.affect(index, "allow");
    if own.is_empty() && !gets_allow && !lower.affect(index, "deny") {
        return;
    }
    let mut lists = if own.is_empty() { site.select(&LISTS) } else { own };
    let is_redundant = |other: &Keys| access::makes_redundant(&lists, other, &notes.budget);
    let gets_deny = !is_redundant(site)
        || lower
            .sources(index, "deny")
            .is_none_or(|sources| !sources.iter().all(|&it| is_redundant(&members[it].keys)));
    let gets_allow = (gets_allow || site.get("allow").is_some()) && lists.get("allow").is_none();

    // Only `deny = []` lifts a deny list, so the route can't keep one of its own.
    if lists.list("deny").is_empty() {
        if gets_deny || gets_allow {
            lists.set("deny", empty_list());
        }
    } else if gets_deny && let Some(admitted) = access::admitted(&lists, &notes.budget) {
        lists.set("allow", admitted);
        lists.set("deny", empty_list());
    } else {
        if gets_deny {
            let reason = "its `deny` list is too long to replace those of the server and of other \
                          locations, which may apply too";
            notes.changed(lower.routes[index].action.source, reason);
        }
        if gets_allow {
            lists.set("allow", access::everybody());
        }
    }
    notes.budget.hold(3 * lists.size());
    members[index].keys.extend(lists);
}

/// Returns the prefixes with `skip-patterns = true` that hold for all longer ones, and the longer
/// ones that must end it.
fn skipping_prefixes(routes: &[Route<'_>], budget: &Budget) -> (HashSet<usize>, HashSet<usize>) {
    let skipping = routes.iter().enumerate().filter(|(_, route)| route.skips_patterns());
    let skipping = skipping.map(|(index, route)| (index, route.prefix.as_str()));
    let mut without_patterns: HashSet<_> = skipping.clone().map(|(index, _)| index).collect();
    let skipping = PrefixMap::from_indexed(skipping);
    let mut reopening = HashSet::new();
    for (index, route) in routes.iter().enumerate() {
        let is_prefix = matches!(route.matcher, Matcher::Prefix { .. }) && !route.is_first();
        if !is_prefix || route.skips_patterns() {
            continue;
        }
        let outer = skipping.prefixes_of(route.prefix.as_bytes()).flat_map(|(_, indexes)| indexes);
        for outer in outer.take_while(|_| budget.step(1)) {
            without_patterns.remove(outer);
            reopening.insert(index);
        }
    }
    (without_patterns, reopening)
}
