//! Turns the routes of a site into its `[[site]]` and `[[route]]` tables.

use std::collections::{BTreeSet, HashSet};

use toml::Value;

use super::action::{Action, Keys};
use super::document::Table;
use super::notes::{Note, Notes};
use super::route_table::Route;
use super::sharing::{self, Member, Parent, Uses};
use super::syntax::Directive;
use super::{isolation, plain, settings, units};
use crate::config::Config;

/// The keys that a route with its own `to` does not inherit.
const DESTINATION: [&str; 4] = ["to", "body", "try-files", "fallback"];

/// The parts of a site that don't depend on its routes.
pub(super) struct Site<'a, 'b> {
    pub(super) server: &'a Directive,
    /// The first host is the one by which routes refer to the site.
    pub(super) hosts: &'b [String],
    /// `cert` and the TLS settings.
    pub(super) keys: Keys,
    /// The `[proxy]` table, whose ports matter for detecting redirect loops.
    pub(super) proxy: &'b Table,
    /// The keys of `[timeouts]`.
    pub(super) timeouts: &'b Keys,
    pub(super) notes: &'b Notes,
}

/// A translated site.
pub(super) struct SiteTables {
    pub(super) site: Table,
    pub(super) routes: Vec<Table>,
    /// The kinds of requests that the site and its routes have.
    pub(super) uses: Uses,
}

impl<'a> Site<'a, '_> {
    pub(super) fn tables(&self, mut routes: Vec<Route<'a>>) -> SiteTables {
        let budget = &self.notes.budget;
        let hosts: HashSet<_> = self.hosts.iter().map(String::as_str).collect();
        routes.retain_mut(|route| {
            self.refuse_if_invalid(route, &hosts);
            budget.hold(3 * (route.selector.size() + route.action.keys.size()))
        });
        let mut members: Vec<_> = routes.iter().map(|route| Member::new(&route.action)).collect();
        for member in members.iter_mut().filter(|member| member.uses & sharing::UPSTREAM != 0) {
            settings::keep_tunnels(&mut member.keys, self.timeouts);
        }
        let root = routes.iter().position(|route| self.can_be_site(route));
        let access = sharing::share_access(&mut members, root, budget);
        isolation::isolate(&mut routes, &mut members, &access, root, self.notes);
        let [by_root, by_majority] = [root, None].map(|leader| {
            let mut members = members.clone();
            let mut shared = access.clone();
            shared.extend(sharing::share(&mut members, Parent::Site { leader }, budget));
            self.assemble(&routes, members, root, shared)
        });
        // Settings beside their destination are easier to read, and worth a few lines.
        if by_majority.lines() + 4 < by_root.lines() { by_majority } else { by_root }
    }

    /// Creates the tables from the routes, the keys that remain for each, and the shared ones.
    fn assemble(
        &self,
        routes: &[Route<'a>],
        members: Vec<Member>,
        root: Option<usize>,
        shared: Keys,
    ) -> SiteTables {
        let mut site = self.table(self.hosts.to_vec());
        if let Some(Route { action, .. }) = root.map(|root| &routes[root]) {
            site.keys.extend(action.keys.select(&DESTINATION));
            site.comments.extend(action.refusal.as_ref().map(ToString::to_string));
        } else {
            site.keys.set("to", "respond:404");
        }
        site.keys.extend(shared);
        if self.keys.get("cert").is_none() {
            site.keys.set("plain", "serve");
        }
        let uses = members.iter().fold(0, |all, member| all | member.uses);
        let mut tables = Vec::new();
        for (index, (route, Member { mut keys, .. })) in routes.iter().zip(members).enumerate() {
            // Every route keeps its `to`. Without it, its settings would apply to other routes.
            let has_settings = keys.iter().any(|(key, _)| !DESTINATION.contains(key));
            if root == Some(index) && !has_settings && !route.skips_patterns() {
                continue;
            }
            // `stall` is the default of `tunnel-idle`.
            let time = |key| units::time(keys.get(key)?.as_str()?);
            let is_implied = time("stall").is_some() && time("stall") == time("tunnel-idle");
            if is_implied && site.keys.get("tunnel-idle").is_none() {
                keys.remove(&["tunnel-idle"]);
            }
            tables.push(self.route_table(route, keys));
        }
        SiteTables { site, routes: tables, uses }
    }

    fn table(&self, hosts: Vec<String>) -> Table {
        let mut table = Table::new("[[site]]", self.server, Keys::default());
        table.keys.set("host", one_or_more(hosts));
        table.keys.extend(self.keys.clone());
        table
    }

    fn route_table(&self, Route { selector, action, .. }: &Route<'_>, keys: Keys) -> Table {
        let mut table = Table::new("[[route]]", action.source, Keys::default());
        table.comments.extend(action.refusal.as_ref().map(ToString::to_string));
        table.keys.set("site", self.hosts[0].as_str());
        table.keys.extend(selector.clone());
        table.keys.extend(keys);
        table
    }

    /// Whether the site itself can have the destination of this route.
    fn can_be_site(&self, route: &Route<'a>) -> bool {
        let action = &route.action;
        let is_valid = || {
            let mut site = self.table(self.hosts.to_vec());
            site.keys.extend(action.keys.select(&DESTINATION));
            self.validate(site, None, action).is_ok()
        };
        plain::is_root(route)
            && route.selector.get("scheme") != Some(&"http".into())
            && action.keys.select(&["reroute", "rewrite", "rewrite-uri"]).is_empty()
            && (!action.to().starts_with("redirect") || is_valid())
    }

    /// Makes a route refuse its requests if the proxy rejects its settings.
    fn refuse_if_invalid(&self, route: &mut Route<'a>, hosts: &HashSet<&str>) {
        // The site's other hosts matter only if the route redirects to them.
        let to = route.action.to().to_ascii_lowercase();
        let words = to.split(|c: char| !c.is_ascii_alphanumeric() && !"*-._".contains(c));
        let named = words.filter(|word| hosts.contains(*word)).chain([self.hosts[0].as_str()]);
        let named: BTreeSet<_> = named.map(str::to_owned).collect();
        let mut site = self.table(named.into_iter().collect());
        site.keys.set("to", "respond:404");
        let table = self.route_table(route, route.action.keys.clone());
        if let Err(reason) = self.validate(site, Some(&table), &route.action) {
            let plain = route.action.keys.select(&["plain"]);
            route.action = Action::refusal(route.action.source, reason, self.notes);
            route.action.keys.extend(plain);
        }
    }

    /// Checks that the proxy accepts `site` and `route`. `action` is the source of their keys: it
    /// names the upstreams that they need, and the directive to report.
    fn validate(
        &self,
        mut site: Table,
        route: Option<&Table>,
        action: &Action<'_>,
    ) -> Result<(), Note> {
        let size = self.proxy.size() + site.size() + route.map_or(0, Table::size);
        let budget = &self.notes.budget;
        if !budget.scoped(|| budget.hold(size)) || !budget.step(size / 16) {
            return Ok(());
        }
        if self.keys.get("cert").is_none() {
            site.keys.set("plain", "serve");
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

impl SiteTables {
    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        std::iter::once(&self.site).chain(&self.routes)
    }

    /// Estimates the lines of the tables.
    fn lines(&self) -> usize {
        let lines = |(key, value): &(&str, Value)| match value.as_array() {
            Some(entries) if key.ends_with("-headers") => entries.len(),
            _ => 1,
        };
        self.tables().map(|table| 1 + table.keys.iter().map(lines).sum::<usize>()).sum()
    }
}

pub(super) fn one_or_more(mut values: Vec<String>) -> Value {
    if values.len() == 1 { values.remove(0).into() } else { values.into() }
}
