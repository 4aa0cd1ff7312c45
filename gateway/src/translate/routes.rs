//! Translates a route's rules into `[[route]]` tables that fit any listener.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::condition::Problem;
use super::duration::milliseconds;
use super::filters::{Filters, Location, Scheme};
use super::host::Host;
use super::keys::Keys;
use super::matches::{Match, Precedence, Selector};
use super::policies::Policies;
use super::upstreams::Upstream;
use super::validation::Cache;
use super::{Kind, Objects};
use crate::api::{BackendRef, GROUP, Name, Object, ParentRef, RouteSpec, Rule};

/// The size limit of one route's tables. Matches, backends and filters multiply, so a route within
/// the CRD's limits could take a gigabyte.
const MAX_ROUTE_BYTES: usize = 1024 * 1024;

/// The size of a table beyond its keys: its heading, and the proxy's memory for it.
const TABLE_BYTES: usize = 256;

/// The longest timeout that the proxy accepts, in milliseconds.
const MAX_TIMEOUT: u64 = 365 * 24 * 3600 * 1000;

/// An HTTPRoute or GRPCRoute with a parent of this controller.
pub(super) struct Route<'a> {
    pub(super) kind: Kind,
    pub(super) name: &'a Name,
    pub(super) metadata: &'a ObjectMeta,
    /// The references to each of this controller's Gateways, without duplicates.
    pub(super) parents: BTreeMap<Name, Vec<&'a ParentRef>>,
    pub(super) hosts: Result<Vec<Host<'a>>, Problem>,
    /// In the order of the rules.
    pub(super) tables: Vec<Table>,
    /// The sum of the sizes of `tables`.
    pub(super) size: usize,
    /// By the `to` of the tables.
    pub(super) upstreams: BTreeMap<String, Upstream<'a>>,
    /// See [`Upstream::sizes`].
    pub(super) shared_sizes: BTreeMap<String, usize>,
    /// The Services that it refers to and is permitted to use.
    pub(super) services: BTreeSet<Name>,
    /// The first backend that can't be resolved.
    pub(super) unresolved: Option<Problem>,
    pub(super) has_valid_rule: bool,
    /// The invalid rules with their indexes.
    pub(super) dropped: Vec<(usize, Problem)>,
}

impl<'a> Route<'a> {
    /// Translates the routes of the Gateways that `is_ours` selects, and sorts them oldest first.
    pub(super) fn all(
        objects: &'a Objects,
        policies: &'a Policies<'a>,
        is_ours: impl Fn(&Name) -> bool,
        cache: &mut Cache,
    ) -> Vec<Self> {
        let mut routes = Self::from_kind(&objects.http_routes, objects, policies, &is_ours, cache);
        routes.extend(Self::from_kind(&objects.grpc_routes, objects, policies, &is_ours, cache));
        routes.sort_by_cached_key(|route| {
            (route.metadata.creation_timestamp.clone(), route.name.to_string())
        });
        routes
    }

    /// Whether the route has rules, and all of them are invalid.
    pub(super) fn is_invalid(&self) -> bool {
        !self.has_valid_rule && !self.dropped.is_empty()
    }

    fn from_kind<M: Match>(
        sources: &'a BTreeMap<Name, Arc<Object<RouteSpec<M>>>>,
        objects: &Objects,
        policies: &'a Policies<'a>,
        is_ours: &impl Fn(&Name) -> bool,
        cache: &mut Cache,
    ) -> Vec<Self> {
        let mut routes = Vec::new();
        for (name, source) in sources {
            let parents = parents(name, &source.spec.parent_refs, is_ours);
            if parents.is_empty() {
                continue;
            }
            let mut route = Self {
                kind: M::KIND,
                name,
                metadata: &source.metadata,
                parents,
                hosts: match &source.error {
                    Some(error) => Err(Problem::unsupported(error)),
                    None => source.spec.hostnames.iter().map(|text| Host::parse(text)).collect(),
                },
                tables: Vec::new(),
                size: 0,
                upstreams: BTreeMap::new(),
                shared_sizes: BTreeMap::new(),
                services: BTreeSet::new(),
                unresolved: None,
                has_valid_rule: false,
                dropped: Vec::new(),
            };
            let default = [Rule::default()];
            let rules = source.spec.rules.as_deref().unwrap_or(&default);
            for (index, rule) in rules.iter().enumerate() {
                match route.add_rule(rule, objects, policies, cache) {
                    Ok(()) => route.has_valid_rule = true,
                    Err(problem) => route.dropped.push((index, problem)),
                }
            }
            routes.push(route);
        }
        routes
    }

    /// Adds the tables of a rule. If it is invalid, its valid matches get an error response: a less
    /// specific rule might serve their requests without a filter that should protect them.
    fn add_rule<M: Match>(
        &mut self,
        rule: &Rule<M>,
        objects: &Objects,
        policies: &'a Policies<'a>,
        cache: &mut Cache,
    ) -> Result<(), Problem> {
        let mut targets = Vec::new();
        let mut upstreams = BTreeMap::new();
        for reference in &rule.backend_refs {
            let upstream = self.resolve(reference, objects, policies);
            if let Err(problem) = &upstream {
                self.unresolved.get_or_insert_with(|| problem.clone());
            }
            let weight = reference.weight.unwrap_or(1);
            if weight > 0 {
                let to = upstream.as_ref().ok().map(Upstream::destination);
                upstreams.extend(to.clone().zip(upstream.ok()));
                targets.push(Target { reference, weight, to });
            }
        }

        let default = [M::default()];
        let matches = if rule.matches.is_empty() { &default[..] } else { &rule.matches[..] };
        let mut selectors: Vec<_> = matches.iter().map(Match::selector).collect();
        selectors.extend(matches.iter().filter_map(Match::preferred).map(Ok));
        let tables = self.tables_of(rule, &selectors, &targets);
        let definitions = upstreams.values().filter_map(Upstream::table).collect();
        let result = tables.and_then(|tables| self.add_tables(tables, definitions, cache));
        if result.is_ok() {
            self.shared_sizes.extend(upstreams.values().flat_map(Upstream::sizes));
            self.upstreams.extend(upstreams);
            return Ok(());
        }
        for selector in selectors.iter().flatten() {
            // The rule's first problem is the one to report.
            let _ = self.add_tables(vec![self.error_table(selector)], String::new(), cache);
        }
        result
    }

    fn tables_of<M: Match>(
        &self,
        rule: &Rule<M>,
        selectors: &[Result<Selector, Problem>],
        targets: &[Target<'_>],
    ) -> Result<Vec<Table>, Problem> {
        let timeouts = timeouts(self.kind, &rule.other)?;
        let filters = Filters::default().then(&rule.filters)?;
        let mut tables = Vec::new();
        let mut size = self.size;
        for selector in selectors {
            let selector = selector.as_ref().map_err(Problem::clone)?;
            let mut add = |filters: &Filters<'_>, to: Option<&str>, share: f64| {
                let mut keys = selector.keys.clone();
                if share < 1.0 {
                    keys.float("share", share);
                }
                let location = filters.write(selector, &mut keys)?;
                match to {
                    _ if location.is_some() => {}
                    Some(to) => {
                        keys.string("to", to);
                        keys.append(&timeouts);
                    }
                    None => keys.string("to", self.error_response()),
                }
                let table = Table { precedence: selector.precedence, keys, location };
                size = within_limit(size + table.size())?;
                tables.push(table);
                Ok::<_, Problem>(())
            };
            if targets.is_empty() || filters.redirects() {
                add(&filters, None, 1.0)?;
                continue;
            }
            // Each table takes its share of the requests that the earlier ones left.
            let mut remaining: f64 = targets.iter().map(|target| f64::from(target.weight)).sum();
            for target in targets {
                let weight = f64::from(target.weight);
                let filters = filters.then(&target.reference.filters)?;
                add(&filters, target.to.as_deref(), weight / remaining)?;
                remaining -= weight;
            }
        }
        Ok(tables)
    }

    /// Adds all of `tables`, or none. `text` defines the upstreams that they name.
    fn add_tables(
        &mut self,
        tables: Vec<Table>,
        mut text: String,
        cache: &mut Cache,
    ) -> Result<(), Problem> {
        let size = within_limit(self.size + tables.iter().map(Table::size).sum::<usize>())?;
        let mut site = Keys::default();
        site.string("site", "*");
        for table in &tables {
            table.write(&site, Scheme::Http, 80, &mut text);
        }
        cache.check(&text)?;
        self.size = size;
        self.tables.extend(tables);
        Ok(())
    }

    fn error_table(&self, selector: &Selector) -> Table {
        let mut keys = selector.keys.clone();
        keys.string("to", self.error_response());
        Table { precedence: selector.precedence, keys, location: None }
    }

    fn error_response(&self) -> &'static str {
        // gRPC clients report 503 as UNAVAILABLE.
        if self.kind == Kind::GrpcRoute { "respond:503" } else { "respond:500" }
    }

    fn resolve(
        &mut self,
        reference: &BackendRef,
        objects: &Objects,
        policies: &'a Policies<'a>,
    ) -> Result<Upstream<'a>, Problem> {
        let namespace = &self.name.namespace;
        let Some(name) = reference.target.in_core_group("Service", namespace) else {
            return Err(Problem::new("InvalidKind", "a backend must be a Service"));
        };
        // First, so that the status reveals nothing about other namespaces.
        objects.require_grant(self.kind, namespace, "Service", &name)?;
        if objects.fqdn_services.contains(&name) {
            // Its other slices still get requests.
            let message = format!("Service {name} has FQDN endpoints, which are not supported");
            self.unresolved.get_or_insert(Problem::new("InvalidKind", message));
        }
        self.services.insert(name.clone());
        Upstream::new(&name, reference.port.unwrap_or_default(), self.kind, objects, policies)
    }
}

/// A `[[route]]` table for one match and one backend, without its site and hosts.
pub(super) struct Table {
    pub(super) precedence: Precedence,
    keys: Keys,
    location: Option<Location>,
}

impl Table {
    /// Appends the table for the listener that has this scheme and port, and that `site` names.
    pub(super) fn write(&self, site: &Keys, scheme: Scheme, port: u16, text: &mut String) {
        text.extend(["[[route]]\n", site.as_str(), self.keys.as_str()]);
        if let Some(location) = &self.location {
            let mut keys = Keys::default();
            keys.string("to", &location.destination(scheme, port));
            text.push_str(keys.as_str());
        }
    }

    pub(super) fn regexes(&self) -> usize {
        self.keys.regexes
    }

    fn size(&self) -> usize {
        TABLE_BYTES + self.keys.size() + self.location.as_ref().map_or(0, Location::size)
    }
}

/// A backend that gets requests.
struct Target<'a> {
    reference: &'a BackendRef,
    weight: u32,
    /// `None` if the reference is invalid.
    to: Option<String>,
}

fn parents<'a>(
    route: &Name,
    references: &'a [ParentRef],
    is_ours: &impl Fn(&Name) -> bool,
) -> BTreeMap<Name, Vec<&'a ParentRef>> {
    let mut parents = BTreeMap::<_, Vec<_>>::new();
    for reference in references {
        let namespace = reference.namespace.as_deref().unwrap_or(&route.namespace);
        let name = Name::new(namespace, reference.name.as_str());
        if reference.group.as_deref().is_none_or(|group| group == GROUP)
            && reference.kind.as_deref().is_none_or(|kind| kind == Kind::Gateway.name())
            && is_ours(&name)
        {
            let references = parents.entry(name).or_default();
            if !references.contains(&reference) {
                references.push(reference);
            }
        }
    }
    parents
}

fn within_limit(size: usize) -> Result<usize, Problem> {
    if size > MAX_ROUTE_BYTES {
        return Err(Problem::unsupported(format!(
            "the route's configuration would exceed {} KiB; use fewer matches, backends or filters",
            MAX_ROUTE_BYTES / 1024
        )));
    }
    Ok(size)
}

/// Returns the keys for a rule's timeouts, and refuses its unknown fields.
fn timeouts(kind: Kind, fields: &BTreeMap<String, Value>) -> Result<Keys, Problem> {
    let unsupported = |field: &str| Problem::unsupported(format!("{field} is not supported"));
    if let Some(field) = fields.keys().find(|key| !matches!(key.as_str(), "name" | "timeouts")) {
        return Err(unsupported(field));
    }
    let mut timeouts = Vec::new();
    for (field, value) in fields.get("timeouts").and_then(Value::as_object).into_iter().flatten() {
        if !matches!(field.as_str(), "request" | "backendRequest") {
            return Err(unsupported(&format!("timeouts.{field}")));
        }
        timeouts.push(match value.as_str().and_then(milliseconds) {
            Some(0) => MAX_TIMEOUT,
            Some(timeout) => timeout.min(MAX_TIMEOUT),
            None => return Err(unsupported(&format!("the duration {value}"))),
        });
    }
    let mut keys = Keys::default();
    // Without retries, both timeouts cover the same exchange.
    if let Some(timeout) = timeouts.into_iter().min() {
        if timeout < MAX_TIMEOUT {
            keys.string("exchange-timeout", &format!("{timeout}ms"));
        }
        keys.string("upstream-response", &format!("{timeout}ms"));
        keys.string("stall", &format!("{timeout}ms"));
    }
    // Streams may be quiet for long, and clients set their own deadlines.
    if kind == Kind::GrpcRoute && keys.size() == 0 {
        keys.string("stall", "1h");
    }
    Ok(keys)
}
