//! Translates a route's rules into `[[route]]` tables that fit any listener.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::condition::Problem;
use super::filters::{Filters, Location, Scheme};
use super::host::Host;
use super::keys::Keys;
use super::matches::{Match, Precedence, Selector};
use super::validation::Cache;
use super::{Backend, Kind, Objects};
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
    pub(super) backends: BTreeSet<Backend>,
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
        is_ours: impl Fn(&Name) -> bool,
        cache: &mut Cache,
    ) -> Vec<Self> {
        let mut routes = Self::from_kind(&objects.http_routes, objects, &is_ours, cache);
        routes.extend(Self::from_kind(&objects.grpc_routes, objects, &is_ours, cache));
        routes.sort_by_cached_key(|route| {
            (route.metadata.creation_timestamp.clone(), route.name.to_string())
        });
        routes
    }

    fn from_kind<M: Match>(
        sources: &'a BTreeMap<Name, Arc<Object<RouteSpec<M>>>>,
        objects: &Objects,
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
                hosts: source.spec.hostnames.iter().map(|text| Host::parse(text)).collect(),
                tables: Vec::new(),
                size: 0,
                backends: BTreeSet::new(),
                unresolved: None,
                has_valid_rule: false,
                dropped: Vec::new(),
            };
            let default = [Rule::default()];
            let rules = source.spec.rules.as_deref().unwrap_or(&default);
            for (index, rule) in rules.iter().enumerate() {
                match route.add_rule(rule, objects, cache) {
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
        cache: &mut Cache,
    ) -> Result<(), Problem> {
        let mut targets = Vec::new();
        for reference in &rule.backend_refs {
            let upstream = self.resolve(reference, objects);
            if let Err(problem) = &upstream {
                self.unresolved.get_or_insert_with(|| problem.clone());
            }
            match reference.weight.unwrap_or(1) {
                0 => {}
                weight => targets.push(Target { reference, weight, upstream: upstream.ok() }),
            }
        }

        let default = [M::default()];
        let matches = if rule.matches.is_empty() { &default[..] } else { &rule.matches[..] };
        let selectors: Vec<_> = matches.iter().map(Match::selector).collect();
        let tables = self.tables_of(rule, &selectors, &targets);
        let result = tables.and_then(|tables| self.add_tables(tables, cache));
        if result.is_ok() {
            let upstreams = targets.into_iter().filter_map(|target| target.upstream);
            self.backends.extend(upstreams.map(|upstream| upstream.backend));
            return Ok(());
        }
        for selector in selectors.iter().flatten() {
            // The rule's first problem is the one to report.
            let _ = self.add_tables(vec![self.error_table(selector)], cache);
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
            let mut add = |filters: &Filters<'_>, upstream: Option<&Upstream>, share: f64| {
                let mut keys = selector.keys.clone();
                if share < 1.0 {
                    keys.float("share", share);
                }
                let location = filters.write(selector, &mut keys)?;
                match upstream {
                    _ if location.is_some() => {}
                    Some(Upstream { scheme, backend }) => {
                        keys.string("to", &format!("{scheme}://{}", backend.host()));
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
                add(&filters, target.upstream.as_ref(), weight / remaining)?;
                remaining -= weight;
            }
        }
        Ok(tables)
    }

    /// Adds all of `tables`, or none.
    fn add_tables(&mut self, tables: Vec<Table>, cache: &mut Cache) -> Result<(), Problem> {
        let size = within_limit(self.size + tables.iter().map(Table::size).sum::<usize>())?;
        let mut site = Keys::default();
        site.string("site", "*");
        let mut text = String::new();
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

    fn resolve(&self, reference: &BackendRef, objects: &Objects) -> Result<Upstream, Problem> {
        let namespace = &self.name.namespace;
        let Some(name) = reference.target.in_core_group("Service", namespace) else {
            return Err(Problem::new("InvalidKind", "a backend must be a Service"));
        };
        // First, so that the status reveals nothing about other namespaces.
        if !objects.permits(self.kind, namespace, "Service", &name) {
            let message = format!("no ReferenceGrant permits the use of the Service {name}");
            return Err(Problem::new("RefNotPermitted", message));
        }
        let problem = |reason, what: &str| Problem::new(reason, format!("Service {name} {what}"));
        let service = objects.services.get(&name).and_then(|service| service.spec.as_ref());
        let service = service.ok_or_else(|| problem("BackendNotFound", "does not exist"))?;
        // It could name any host that the proxy can reach, without a ReferenceGrant.
        if service.type_.as_deref() == Some("ExternalName") {
            return Err(problem("InvalidKind", "is an ExternalName, which is not supported"));
        }
        let number = reference.port.unwrap_or_default();
        let port = service.ports.iter().flatten().find(|port| {
            port.port == i32::from(number) && port.protocol.as_deref().is_none_or(|it| it == "TCP")
        });
        let port =
            port.ok_or_else(|| problem("BackendNotFound", &format!("has no TCP port {number}")))?;
        let protocol = port.app_protocol.as_deref().unwrap_or("http").to_ascii_lowercase();
        let scheme = match (protocol.as_str(), self.kind) {
            ("kubernetes.io/h2c" | "grpc", _) | ("http", Kind::GrpcRoute) => "h2c",
            ("http" | "kubernetes.io/ws", Kind::HttpRoute) => "http",
            _ => {
                let what = format!("has the appProtocol {protocol:?}, which is not supported");
                return Err(problem("UnsupportedProtocol", &what));
            }
        };
        let port_name = port.name.clone().unwrap_or_default();
        Ok(Upstream { scheme, backend: Backend { service: name, port: number, port_name } })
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
    upstream: Option<Upstream>,
}

struct Upstream {
    scheme: &'static str,
    backend: Backend,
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
    let mut keys = Keys::default();
    for (field, value) in fields.get("timeouts").and_then(Value::as_object).into_iter().flatten() {
        if field != "request" {
            return Err(unsupported(&format!("timeouts.{field}, unlike timeouts.request,")));
        }
        let timeout = match value.as_str().and_then(milliseconds) {
            Some(0) => MAX_TIMEOUT,
            Some(timeout) => timeout.min(MAX_TIMEOUT),
            None => return Err(unsupported(&format!("the duration {value}"))),
        };
        keys.string("upstream-response", &format!("{timeout}ms"));
        keys.string("stall", &format!("{timeout}ms"));
    }
    // Streams may be quiet for long, and clients set their own deadlines.
    if kind == Kind::GrpcRoute && keys.size() == 0 {
        keys.string("stall", "1h");
    }
    Ok(keys)
}

/// Parses a duration such as `1h30m` (GEP-2257).
fn milliseconds(mut text: &str) -> Option<u64> {
    let mut total = 0_u64;
    loop {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];
        let (unit, factor) = units.into_iter().find(|(unit, _)| rest.starts_with(unit))?;
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(factor)?)?;
        text = &rest[unit.len()..];
        if text.is_empty() {
            return Some(total);
        }
    }
}
