//! Turns the routes of a server into its `[[site]]` and `[[route]]` tables.

use std::collections::{BTreeSet, HashSet};

use toml::Value;

use super::action::{Action, Case, Keys};
use super::document::Table;
use super::notes::{Note, Notes};
use super::route_table::{Entry, Matcher};
use super::syntax::Directive;
use crate::config::Config;

/// Groups of keys that move to the site if all routes agree, and whether they matter for fixed
/// responses.
const SHARED_KEYS: &[(&[&str], bool)] = &[
    (&["allow", "deny"], true),
    (&["basic-auth", "basic-auth-realm"], true),
    (&["forward-auth", "forward-auth-headers", "forward-auth-redirect"], true),
    (&["max-requests"], true),
    (&["body-bytes"], true),
    (&["add-headers", "remove-headers"], true),
    (&["compress", "compress-min-size"], false),
    (&["add-request-headers", "remove-request-headers"], false),
    (&["stall", "upstream-response", "tunnel-idle"], false),
    (&["buffer-requests"], false),
    (&["buffer-responses"], false),
    (&["rewrite-location"], false),
];

/// The parts of a site that don't depend on its routes.
pub(super) struct Site<'a, 'b> {
    pub(super) server: &'a Directive,
    /// The first host is the one by which routes refer to the site.
    pub(super) hosts: &'b [String],
    /// `cert` and the TLS settings.
    pub(super) keys: Keys,
    /// The `[proxy]` table, whose ports matter for detecting redirect loops.
    pub(super) proxy: &'b Table,
    pub(super) notes: &'b Notes,
}

struct Route<'a> {
    /// The keys that select requests.
    selector: Keys,
    action: Action<'a>,
}

impl<'a> Site<'a, '_> {
    pub(super) fn tables(&self, entries: Vec<Entry<'a>>) -> Vec<Table> {
        let mut routes = Vec::new();
        let hosts: HashSet<_> = self.hosts.iter().map(String::as_str).collect();
        for mut entry in entries {
            for case in separate_head(std::mem::take(&mut entry.cases)) {
                if self.notes.budget.check().is_err() {
                    return Vec::new();
                }
                routes.push(self.route(&entry, case, &hosts));
            }
        }
        let shared = take_shared_keys(&mut routes);
        let site = |action: &Action<'_>| {
            let mut table = self.site_table(self.hosts.to_vec(), action);
            table.keys.extend(shared.clone());
            table
        };
        // Routes inherit the site's keys, so the route for `/` may not bring any of its own.
        let root = routes.iter().position(|Route { selector, action }| {
            let mut conditions = selector.clone();
            conditions.remove(&["site", "path"]);
            selector.get("path").is_some_and(|path| path.as_str() == Some("/"))
                && conditions
                    .iter()
                    .all(|(key, value)| (*key, value.as_bool()) == ("skip-patterns", Some(false)))
                && action.rewrite.is_none()
                && (routes.len() == 1 || action.keys.iter().count() == 1)
                && self.validate(&site(action), None, action).is_ok()
        });
        let site = match root {
            Some(index) => site(&routes.remove(index).action),
            None => site(&Action::new(self.server, "respond:404")),
        };
        std::iter::once(site).chain(routes.iter().map(route_table)).collect()
    }

    fn site_table(&self, hosts: Vec<String>, action: &Action<'_>) -> Table {
        let mut table = Table::new("[[site]]", self.server, Keys::default());
        table.keys.set("host", one_or_more(hosts));
        table.keys.extend(self.keys.clone());
        table.comments.extend(action.refusal.as_ref().map(ToString::to_string));
        table.keys.extend(action.keys.clone());
        table
    }

    /// Creates the route for a case. It refuses its requests if the proxy rejects its settings.
    fn route(&self, entry: &Entry<'a>, case: Case<'a>, hosts: &HashSet<&str>) -> Route<'a> {
        let Case { methods, headers, mut action } = case;
        let mut selector = Keys::default();
        selector.set("site", self.hosts[0].as_str());
        if entry.path != "/" || !entry.is_pattern() {
            selector.set("path", &*entry.path);
        }
        if !entry.path.ends_with('/') {
            selector.set("match", "prefix");
        }
        match &entry.matcher {
            Matcher::Exact => selector.set("match", "exact"),
            Matcher::Prefix { skips_patterns: Some(skips) } => {
                selector.set("skip-patterns", *skips);
            }
            Matcher::Prefix { skips_patterns: None } => {}
            Matcher::Pattern(regex) => selector.set("pattern", regex.as_str()),
        }
        selector.set_list("methods", methods);
        selector.set_list("match-headers", headers);
        let mut result = Ok(());
        if let Some(rewrite) = &action.rewrite {
            if selector.get("match").is_none() {
                selector.set("match", "prefix");
            }
            match rewrite.apply(&entry.path) {
                Some(path) if path == "/" => action.keys.set("strip-prefix", true),
                Some(path) => action.keys.set("rewrite", path),
                None => result = Err(Note::refused(action.source, "this path can't be rewritten")),
            }
        }
        self.notes.budget.hold(2 * selector.size());
        // The site's other hosts matter only if the route redirects to them.
        let to = action.to().to_ascii_lowercase();
        let words = to.split(|c: char| !c.is_ascii_alphanumeric() && !"*-._".contains(c));
        let named = words.filter(|word| hosts.contains(*word)).chain([self.hosts[0].as_str()]);
        let named: BTreeSet<_> = named.map(str::to_owned).collect();
        let site =
            self.site_table(named.into_iter().collect(), &Action::new(self.server, "respond:404"));
        let mut route = Route { selector, action };
        let result =
            result.and_then(|()| self.validate(&site, Some(&route_table(&route)), &route.action));
        if let Err(reason) = result {
            route.action = Action::refusal(route.action.source, reason, self.notes);
        }
        route
    }

    /// Checks that the proxy accepts `site` and `route`. `action` is the source of their keys: it
    /// names the upstreams that they need, and the directive to report.
    fn validate(
        &self,
        site: &Table,
        route: Option<&Table>,
        action: &Action<'_>,
    ) -> Result<(), Note> {
        let size = self.proxy.size() + site.size() + route.map_or(0, Table::size);
        let budget = &self.notes.budget;
        if !budget.scoped(|| budget.hold(size)) || !budget.step(size / 16) {
            return Ok(());
        }
        let mut text = format!("{}{site}", self.proxy);
        text.extend(route.map(ToString::to_string));
        for name in action.keys.upstream_names().collect::<BTreeSet<_>>() {
            text += &format!("[[upstream]]\nname = '{name}'\nservers = ['http://localhost']\n");
        }
        Config::parse(&text)
            .map(drop)
            .map_err(|error| Note::refused(action.source, error.message()))
    }
}

pub(super) fn one_or_more(mut values: Vec<String>) -> Value {
    if values.len() == 1 { values.remove(0).into() } else { values.into() }
}

fn route_table(Route { selector, action }: &Route<'_>) -> Table {
    let mut table = Table::new("[[route]]", action.source, selector.clone());
    table.comments.extend(action.refusal.as_ref().map(ToString::to_string));
    table.keys.extend(action.keys.clone());
    table
}

/// Puts separate cases for HEAD first if a case is only for GET, which includes HEAD in a route.
fn separate_head(cases: Vec<Case<'_>>) -> Vec<Case<'_>> {
    let has = |case: &Case<'_>, name: &str| case.methods.iter().any(|method| method == name);
    if !cases.iter().any(|case| has(case, "GET") && !has(case, "HEAD")) {
        return cases;
    }
    let head = ["HEAD".to_owned()];
    let mut separated: Vec<_> =
        cases.iter().filter_map(|case| case.clone().with_methods(&head)).collect();
    separated.extend(cases);
    separated
}

/// Removes the keys that all routes agree on, and returns them.
fn take_shared_keys(routes: &mut [Route<'_>]) -> Keys {
    let mut shared = Keys::default();
    for &(group, applies_to_fixed) in SHARED_KEYS {
        let actions = routes.iter().map(|route| &route.action);
        let mut values = actions
            .filter(|action| action.refusal.is_none() && (applies_to_fixed || !action.is_fixed()))
            .map(|action| action.keys.select(group));
        let Some(first) = values.next() else { continue };
        if values.all(|other| other == first) {
            shared.extend(first);
            for route in &mut *routes {
                route.action.keys.remove(group);
            }
        }
    }
    shared
}
