//! "How routes combine" of docs/routes-reference.md, written from the manual.

use std::cmp::Reverse;
use std::ptr;

use super::rules::{ADDRESSES, CONDITIONS, Model, REWRITING, SITE};
use super::site::Table;

/// The keys of each kind of restriction. Deny lists are not among them, since all of them apply.
const KINDS: [&[&str]; 5] =
    [&["allow", "allow-file"], &["basic-auth"], &["forward-auth"], &["rate-limits"], &["plain"]];

pub(super) const RESTRICTIONS: &[&str] = &[
    "allow",
    "deny",
    "allow-file",
    "deny-file",
    "basic-auth",
    "forward-auth",
    "auth-exempt",
    "rate-limits",
    "plain",
];

pub(super) const SELECTORS: &[&str] =
    &["path", "match", "suffix", "pattern", "ignore-case", "first", "listen", "hosts"];

/// A table that lifts every check of the site.
const UNRESTRICTED: &str = "deny = [] | basic-auth = 'off' | forward-auth = 'off' | \
    rate-limits = [] | plain = 'serve' | body-bytes = '1MiB' | to = 'http://ONE'";

/// The routes that apply to one path.
#[derive(Clone)]
pub(super) struct Combination<'a> {
    /// The winner's restrictions, with the destination and the settings of all routes.
    pub(super) keys: &'a Table,
    /// The site, if no route wins.
    pub(super) winner: &'a Table,
    /// A table for each restriction that another route adds.
    pub(super) added: Vec<&'a Table>,
    /// The routes whose restrictions may apply too, where a prefix meets a pattern.
    pub(super) peers: Vec<&'a Table>,
}

impl<'a> Combination<'a> {
    pub(super) fn of_one(route: &'a Table) -> Self {
        Self { keys: route, winner: route, added: Vec::new(), peers: Vec::new() }
    }

    /// Returns the tables whose checks a request must pass.
    pub(super) fn tables(&self) -> impl Iterator<Item = &'a Table> {
        [self.keys].into_iter().chain(self.added.clone())
    }
}

impl<'a> Model<'a> {
    /// Combines the `eligible` routes that match a path.
    pub(super) fn combine(&self, path: &str, eligible: &dyn Fn(&Table) -> bool) -> Combination<'a> {
        let all = self.site.routes.iter().filter(|it| eligible(it));
        let mut routes: Vec<_> = all.clone().filter(|it| self.matches(it, path, false)).collect();
        if self.site.is_listed() {
            let first = routes.into_iter().min_by_key(|it| !it.has(&["hosts"]));
            return Combination::of_one(first.unwrap_or(&SITE));
        }
        let first = routes.iter().copied().find(|route| route.has(&["first"]));
        routes.retain(|route| !route.has(&["first"]));
        routes.sort_by_key(|it| match is_pattern(it) {
            true => (1, Reverse(0), false),
            false if it.get("match") == Some("exact") => (0, Reverse(0), !it.has(CONDITIONS)),
            false => (2, Reverse(it.get("path").unwrap().len()), !it.has(CONDITIONS)),
        });
        let mut leading = routes.iter().filter(|it| it.get("match") == Some("exact")).count();
        let claims = |it: &&Table| it.has(&["to"]) || it.has(REWRITING);
        if path == "/app" && !routes.iter().any(|it| it.get("path") == Some(path) && claims(it)) {
            let below = all.filter(|it| it.get("path") == Some("/app/") && it.has(&["to"]));
            let below = below.filter(|it| self.forwards(it) && self.matches(it, "/app/", false));
            if let Some(directory) = below.min_by_key(|it| !it.has(CONDITIONS)) {
                routes.insert(leading, directory);
                leading += 1;
            }
        }
        routes.splice(..0, first);
        leading += usize::from(first.is_some());

        let is_prefix = |route: &Table| !is_pattern(route) && position(&routes, route) >= leading;
        let contenders: Vec<_> = routes.iter().copied().filter(|it| !adjusts(it)).collect();
        let prefixes: Vec<_> = contenders.iter().copied().filter(|it| is_prefix(it)).collect();
        let explicit = prefixes.iter().position(|it| it.has(&["skip-patterns"]));
        let skipping = explicit.filter(|&it| prefixes[it].get("skip-patterns") == Some("true"));
        let is_skipped = |route: &Table| {
            let refuses = skipping != Some(0) && route.has(&["to"]) && self.refuses(route);
            skipping.is_some() && is_pattern(route) && !route.has(&["first"]) && !refuses
        };
        let mut order: Vec<_> = contenders.iter().copied().filter(|it| !is_skipped(it)).collect();
        order.sort_by_key(|route| match position(&routes, route) < leading {
            true => 0,
            false if is_prefix(route) => 2 * position(&prefixes, route) + 2,
            false => 2 * self.prefixes_before(route, &prefixes) + 1,
        });

        let winner = order.first().copied().unwrap_or(&SITE);
        let mut destinations = order.iter().copied().filter(|it| has_destination(it));
        let mut destination = destinations.next();
        if destination.is_some_and(|it| is_prefix(it) && self.sends_files(it)) {
            let pattern = destinations.find(|it| is_pattern(it));
            let pattern = pattern.filter(|it| self.forwards(it) || it.has(&["reroute"]));
            destination = pattern.or(destination);
        }
        let is_destination = |route: &Table| destination.is_some_and(|it| ptr::eq(it, route));
        let serves_content =
            !winner.has(&["first", "reroute"]) && !(winner.has(&["to"]) && self.refuses(winner));
        let covered = contenders.iter().filter(|it| is_skipped(it) && skipping != Some(0));
        let others: Vec<_> = order.iter().chain(covered).copied().collect();
        let applies = |it: &&Table| match has_destination(it) {
            true => is_destination(it),
            false => ptr::eq(*it, winner) || !is_skipped(it),
        };
        let applying: Vec<_> = routes.iter().copied().filter(applies).collect();
        let mut layers: Vec<_> = order.iter().rev().copied().filter(applies).collect();
        for route in applying.iter().rev().filter(|it| adjusts(it)) {
            let length = |it: &Table| it.get("path").map_or(1, str::len);
            let decides = |other: &&Table| {
                let is_protected = self.has_own_access(other) || self.refuses(other);
                let is_within = route.get("path").is_some_and(|it| Self::covers(other, it));
                if adjusts(other) {
                    false
                } else if is_prefix(other) && is_pattern(route) {
                    is_protected && !is_within
                } else if is_prefix(route) && is_pattern(other) && !other.has(&["first"]) {
                    is_protected || length(route) <= length(other)
                } else {
                    position(&routes, other) < position(&routes, route)
                }
            };
            let is_outer = |it: &&Table| is_prefix(route) && is_prefix(it) && !decides(it);
            let start = layers.iter().rposition(is_outer).map_or(0, |index| index + 1);
            let above = (start..layers.len()).find(|&index| decides(&layers[index]));
            layers.insert(above.unwrap_or(layers.len()), route);
        }
        let may_rewrite = |route: &Table| {
            let is_exact = route.get("match") == Some("exact");
            route.has(REWRITING) && (is_exact || !destination.is_some_and(is_pattern))
        };
        let rewriter = applying.iter().copied().find(|it| may_rewrite(it) || is_destination(it));
        let rewriter = destination.filter(|it| it.has(&["reroute"])).or(rewriter);
        let mut keys = merged(&layers, rewriter.or(order.first().copied()), winner);

        let mut combination = Combination::of_one(winner);
        if serves_content {
            combination.added = self.additions(&mut keys, &others);
            if !prefixes.is_empty() && others.iter().any(|it| is_pattern(it)) {
                combination.peers = others.iter().copied().chain([&SITE]).collect();
            }
            let is_displaced = |pattern: &&Table| {
                let mut earlier = order.iter().take(position(&order, pattern));
                let is_plain = !winner.has(&["auth-exempt"]) && is_prefix(winner);
                is_pattern(pattern) && earlier.any(|it| is_prefix(it)) && is_plain
            };
            let displaced = destination.filter(is_displaced).filter(|it| !it.has(&["reroute"]));
            combination.added.extend(displaced.map(|it| only(it, &["basic-auth", "auth-exempt"])));
        }
        combination.keys = if layers.is_empty() { &SITE } else { Box::leak(Box::new(keys)) };
        combination
    }

    /// Returns how many of the prefixes come before a pattern.
    fn prefixes_before(&self, pattern: &Table, prefixes: &[&Table]) -> usize {
        let is_covered = |prefixes: &[&Table]| {
            let mut is_refusal_lifted = false;
            let mut is_access_replaced = false;
            for prefix in prefixes {
                let is_within = pattern.get("path").is_some_and(|it| Self::covers(prefix, it));
                if prefix.has(&["skip-patterns"]) || is_within {
                    return false;
                }
                let refuses = prefix.has(&["to"]) && self.refuses(prefix);
                let is_alike = self.is_same_access(prefix, pattern)
                    && self.refuses(prefix) == self.refuses(pattern)
                    && !pattern.has(&["reroute"]);
                let is_own = self.has_own_access(prefix) && !is_alike;
                if (refuses && !is_refusal_lifted) || (!refuses && is_own && !is_access_replaced) {
                    return true;
                }
                is_refusal_lifted |= has_destination(prefix);
                is_access_replaced |= self.has_own_access(prefix)
                    || prefix.has(&["allow", "allow-file", "basic-auth", "forward-auth"])
                    || prefix.get("deny") == Some("[]");
            }
            false
        };
        if pattern.has(&["to"]) && self.refuses(pattern) {
            return 0;
        }
        (0..prefixes.len()).take_while(|&start| is_covered(&prefixes[start..])).count()
    }

    /// docs/access-control.md: returns the restrictions that the other routes add to the winner's,
    /// which is the first of `routes` and has `keys`.
    fn additions(&self, keys: &mut Table, routes: &[&'a Table]) -> Vec<&'a Table> {
        let [winner, others @ ..] = routes else { return Vec::new() };
        let lifts_addresses = winner.get("deny") == Some("[]");
        let exemption = routes.iter().find_map(|it| it.0.iter().find(|it| it.0 == "auth-exempt"));
        let narrow = |table: &mut Table| {
            let own = self.setting(table, "auth-exempt").unwrap_or("[]");
            let Some(&(_, other)) = exemption else { return };
            // Each of these contains the ones before it.
            let nested = ["[]", "['10.9.0.0/16']", "['10.0.0.0/8']"];
            let narrower = nested.into_iter().find(|it| *it == own || *it == other).unwrap();
            table.put("auth-exempt", narrower);
        };
        narrow(keys);
        let mut added = Vec::new();
        for kind in KINDS {
            if winner.has(kind) || (lifts_addresses && kind.contains(&"allow")) {
                continue;
            }
            let Some(next) = others.iter().find(|it| self.has_own(it, kind)) else { continue };
            let mut table = only(next, &[kind, &["auth-exempt"]].concat()).clone();
            match exemption {
                Some(&(key, value)) if winner.has(&[key]) => table.put(key, value),
                _ => narrow(&mut table),
            }
            added.push(&*Box::leak(Box::new(table)));
        }
        let denying = others.iter().filter(|_| !lifts_addresses);
        added.extend(denying.map(|route| only(route, &["deny", "deny-file"])));
        added
    }

    /// Whether a route has a restriction of one of the [`KINDS`] that the site does not have.
    fn has_own(&self, route: &Table, kind: &[&str]) -> bool {
        match kind[0] {
            "plain" => route.get("plain") == Some("redirect"),
            "rate-limits" => route.has(kind) && self.is_on(route, "rate-limits"),
            "allow" => route.has(kind) && self.addresses(route) != self.addresses(&SITE),
            key => self.is_on(route, key) && self.setting(route, key) != self.setting(&SITE, key),
        }
    }

    fn sends_files(&self, route: &Table) -> bool {
        route.get("to").is_some_and(|to| to.starts_with("files:"))
    }
}

/// Returns the settings of `layers`, the later over the earlier, with the path and the rewriting of
/// `base` and the restrictions of `winner`.
fn merged(layers: &[&Table], base: Option<&Table>, winner: &Table) -> Table {
    let mut keys = Table::default();
    for layer in layers {
        if layer.has(&["to"]) {
            keys.0.retain(|(key, _)| !["fallback", "try-files", "body"].contains(key));
        }
        for &(key, value) in &layer.0 {
            let is_elsewhere = [SELECTORS, CONDITIONS, RESTRICTIONS, REWRITING].concat();
            // Headers merge by name, and no route removes this one.
            let is_kept =
                key == "add-headers" && keys.get(key).is_some_and(|it| it.contains("X-S"));
            if !is_elsewhere.contains(&key) && !is_kept {
                keys.put(key, value);
            }
        }
    }
    let of_base = base.into_iter().flat_map(|it| &it.0);
    let of_base = of_base.filter(|it| SELECTORS.contains(&it.0) || REWRITING.contains(&it.0));
    let capturing = layers.iter().filter(|it| it.has(&["try-files"])).flat_map(|it| &it.0);
    let patterns = capturing.filter(|it| it.0 == "pattern" && it.1.contains("v1"));
    let restrictions = winner.0.iter().filter(|it| RESTRICTIONS.contains(&it.0));
    for &(key, value) in of_base.chain(patterns).chain(restrictions) {
        keys.put(key, value);
    }
    keys
}

/// Returns a table that has only these restrictions of a route.
fn only(route: &Table, keys: &[&str]) -> &'static Table {
    let mut table = Table::default();
    table.set(UNRESTRICTED);
    for &(key, value) in route.0.iter().filter(|it| keys.contains(&it.0)) {
        if ADDRESSES.contains(&key) && key.starts_with("deny") && value != "[]" {
            table.put("allow", "['0.0.0.0/0']");
        }
        table.put(key, value);
    }
    Box::leak(Box::new(table))
}

fn position(routes: &[&Table], route: &Table) -> usize {
    routes.iter().position(|it| ptr::eq(*it, route)).unwrap()
}

fn is_pattern(route: &Table) -> bool {
    route.has(&["suffix", "pattern"])
}

fn has_destination(route: &Table) -> bool {
    route.has(&["to", "reroute"])
}

fn adjusts(route: &Table) -> bool {
    !has_destination(route) && !route.has(RESTRICTIONS) && !route.has(&["skip-patterns"])
}
