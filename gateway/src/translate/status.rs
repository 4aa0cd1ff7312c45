//! Computes the statuses of objects, and compares them with the stored ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};

use super::attachment::Attachment;
use super::certificate::Certificate;
use super::condition::{Condition, Problem, items, merge};
use super::filters::Scheme;
use super::listeners::{CheckedGateway, CheckedListener, class_problem};
use super::policies::{Policies, Policy};
use super::routes::Route;
use super::{Kind, Objects, Proxies, StatusUpdate};
use crate::api::{GROUP, Gateway, Name, Object, ParentRef};

/// The features of the conformance suite that work, sorted as the CRD requires.
const FEATURES: [&str; 33] = [
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
];

/// The CRDs' limits on lists in a status.
const MAX_ADDRESSES: usize = 16;
const PARENTS: ParentList = ParentList { field: "parents", key: "parentRef", max_len: 32 };
const ANCESTORS: ParentList = ParentList { field: "ancestors", key: "ancestorRef", max_len: 16 };

/// A list in a status with an entry for each Gateway, which several controllers share.
struct ParentList {
    field: &'static str,
    key: &'static str,
    max_len: usize,
}

/// The parts of the statuses that depend neither on the proxies nor on the stored statuses.
pub(super) struct Report {
    controller_name: String,
    classes: BTreeMap<Name, Observed<Condition>>,
    gateways: BTreeMap<Name, Observed<GatewayReport>>,
    http_routes: BTreeMap<Name, Observed<Vec<ParentReport>>>,
    grpc_routes: BTreeMap<Name, Observed<Vec<ParentReport>>>,
    policies: BTreeMap<Name, Observed<Vec<ParentReport>>>,
    /// The Gateways whose proxies, and whose entries in other statuses, stay as they are.
    unreadable: BTreeSet<Name>,
}

impl Report {
    pub(super) fn new(
        objects: &Objects,
        controller_name: &str,
        unreadable: BTreeSet<Name>,
    ) -> Self {
        let classes = objects.classes.iter();
        let classes = classes.filter(|(_, class)| class.spec.controller_name == controller_name);
        let classes = classes.map(|(name, class)| {
            let report = Condition::new("Accepted", class_problem(class).as_ref());
            (name.clone(), Observed { generation: class.metadata.generation, report })
        });
        Self {
            controller_name: controller_name.to_owned(),
            classes: classes.collect(),
            gateways: BTreeMap::new(),
            http_routes: BTreeMap::new(),
            grpc_routes: BTreeMap::new(),
            policies: BTreeMap::new(),
            unreadable,
        }
    }

    /// Adds a Gateway whose configuration has this version, its routes and their policies.
    pub(super) fn add(
        &mut self,
        gateway: &CheckedGateway<'_>,
        attachments: &[Attachment<'_>],
        policies: &Policies<'_>,
        version: &str,
    ) {
        let listeners = gateway.listeners.iter().enumerate().map(|(index, listener)| {
            let attached = attachments.iter().filter(|attachment| {
                attachment.listeners.contains_key(&index) && !attachment.route.is_invalid()
            });
            ListenerReport::new(listener, gateway, attached.count())
        });
        let report = GatewayReport::new(gateway, listeners.collect(), version);
        let generation = gateway.source.metadata.generation;
        self.gateways.insert(gateway.name.clone(), Observed { generation, report });

        for attachment in attachments {
            let route = attachment.route;
            let routes = match route.kind {
                Kind::GrpcRoute => &mut self.grpc_routes,
                _ => &mut self.http_routes,
            };
            let empty = Observed { generation: route.metadata.generation, report: Vec::new() };
            let parents = attachment.outcomes();
            let parents =
                parents.map(|(parent, problem)| ParentReport::new(route, parent, problem));
            routes.entry(route.name.clone()).or_insert(empty).report.extend(parents);
        }

        let attached = attachments.iter().filter(|it| !it.listeners.is_empty());
        let services: BTreeSet<_> = attached.flat_map(|it| &it.route.services).collect();
        let policies = services.into_iter().flat_map(|service| policies.of_service(service));
        for (name, policy) in policies.map(|it| (it.name, it)).collect::<BTreeMap<_, _>>() {
            let generation = policy.source.metadata.generation;
            let empty = Observed { generation, report: Vec::new() };
            let ancestor = ParentReport::from_policy(policy, gateway.name);
            self.policies.entry(name.clone()).or_insert(empty).report.push(ancestor);
        }
    }

    pub(super) fn updates(
        &self,
        objects: &Objects,
        proxies: &BTreeMap<Name, Proxies>,
        now: &str,
    ) -> Vec<StatusUpdate> {
        let mut updates = Updates(Vec::new());
        updates.add(Kind::GatewayClass, &objects.classes, &self.classes, |old| {
            let conditions = merge([old.report?], &old.status["conditions"], old.generation, now);
            let features = FEATURES.map(|name| json!({ "name": name }));
            Some(json!({ "conditions": conditions, "supportedFeatures": features.as_slice() }))
        });
        updates.add(Kind::Gateway, &objects.gateways, &self.gateways, |old| {
            if self.unreadable.contains(old.name) {
                return self.unreadable_status(objects.gateways.get(old.name)?, now);
            }
            let none = Proxies::default();
            let proxies = proxies.get(old.name).unwrap_or(&none);
            Some(old.report?.status(proxies, old.status, old.generation, now))
        });
        updates.add(Kind::HttpRoute, &objects.http_routes, &self.http_routes, |old| {
            self.parent_status(&PARENTS, old, now)
        });
        updates.add(Kind::GrpcRoute, &objects.grpc_routes, &self.grpc_routes, |old| {
            self.parent_status(&PARENTS, old, now)
        });
        updates.add(Kind::BackendTlsPolicy, &objects.policies, &self.policies, |old| {
            self.parent_status(&ANCESTORS, old, now)
        });
        updates.0
    }

    /// Keeps the addresses and listeners. Returns `None` unless the class is this controller's.
    fn unreadable_status(&self, gateway: &Gateway, now: &str) -> Option<Value> {
        self.classes.get(&Name::new("", &gateway.spec.gateway_class_name))?;
        let message = format!("the proxies keep their configuration: {}", gateway.error.as_ref()?);
        let problem = Problem::new("Invalid", message);
        let conditions = ["Accepted", "Programmed"].map(|it| Condition::new(it, Some(&problem)));
        let generation = gateway.metadata.generation.unwrap_or_default();
        let conditions = merge(&conditions, &gateway.status["conditions"], generation, now);
        let mut status = gateway.status.as_object().cloned().unwrap_or_default();
        status.insert("conditions".to_owned(), conditions);
        Some(status.into())
    }

    /// Replaces this controller's entries. They keep their places, or two controllers could keep
    /// reordering the list.
    fn parent_status(
        &self,
        list: &ParentList,
        old: &Stored<'_, Vec<ParentReport>>,
        now: &str,
    ) -> Option<Value> {
        let stored = items(&old.status[list.field]);
        let is_ours = |entry: &Value| {
            let namespace = entry[list.key]["namespace"].as_str().unwrap_or(&old.name.namespace);
            let name = entry[list.key]["name"].as_str().unwrap_or_default();
            entry["controllerName"] == self.controller_name
                && !self.unreadable.contains(&Name::new(namespace, name))
        };
        let mut missing: Vec<_> = old.report.into_iter().flatten().collect();
        if missing.is_empty() && !stored.iter().any(is_ours) {
            return None;
        }
        let entry = |parent: &ParentReport, stored: &Value| {
            let mut entry = json!({
                list.key: parent.reference,
                "controllerName": self.controller_name,
            });
            entry["conditions"] = merge(&parent.conditions, stored, old.generation, now);
            entry
        };
        let mut parents = Vec::new();
        for stored in stored {
            if !is_ours(stored) {
                parents.push(stored.clone());
            } else if let Some(index) = missing.iter().position(|it| it.is_for(&stored[list.key])) {
                parents.push(entry(missing.remove(index), &stored["conditions"]));
            }
        }
        parents.extend(missing.into_iter().map(|parent| entry(parent, &Value::Null)));
        parents.truncate(list.max_len);
        Some(Value::from_iter([(list.field, parents)]))
    }
}

/// A report on one generation of an object.
struct Observed<R> {
    generation: Option<i64>,
    report: R,
}

/// An object with its stored status, and its report if it belongs to this controller.
struct Stored<'a, R> {
    name: &'a Name,
    generation: i64,
    status: &'a Value,
    report: Option<&'a R>,
}

struct Updates(Vec<StatusUpdate>);

impl Updates {
    /// Adds the objects for which `status` returns another status than the stored one.
    fn add<S, R>(
        &mut self,
        kind: Kind,
        objects: &BTreeMap<Name, Arc<Object<S>>>,
        reports: &BTreeMap<Name, Observed<R>>,
        status: impl Fn(&Stored<'_, R>) -> Option<Value>,
    ) {
        for (name, object) in objects {
            let observed = reports.get(name);
            if observed.is_some_and(|it| it.generation != object.metadata.generation) {
                continue;
            }
            let stored = Stored {
                name,
                generation: object.metadata.generation.unwrap_or_default(),
                status: &object.status,
                report: observed.map(|observed| &observed.report),
            };
            if let Some(status) = status(&stored).filter(|status| *status != object.status) {
                let resource_version = object.metadata.resource_version.clone().unwrap_or_default();
                self.0.push(StatusUpdate { kind, name: name.clone(), resource_version, status });
            }
        }
    }
}

struct GatewayReport {
    version: String,
    accepted: Condition,
    resolved: Condition,
    /// The addresses that the Gateway requests.
    addresses: Vec<IpAddr>,
    /// Why the Gateway serves nothing, whatever its proxies do.
    not_ready: Option<Problem>,
    listeners: Vec<ListenerReport>,
}

impl GatewayReport {
    fn new(gateway: &CheckedGateway<'_>, listeners: Vec<ListenerReport>, version: &str) -> Self {
        let invalid = gateway.listeners.iter().filter(|listener| listener.rejected().is_some());
        let invalid: Vec<_> = invalid.map(|listener| listener.source.name.as_str()).collect();
        let message = format!("these listeners are not accepted: {}", invalid.join(", "));
        let not_valid = Problem::new("ListenersNotValid", message);
        let accepted = match &gateway.problem {
            Some(problem) => Condition::new("Accepted", Some(problem)),
            None if invalid.len() == listeners.len() => {
                Condition::new("Accepted", Some(&not_valid))
            }
            None if invalid.is_empty() => Condition::new("Accepted", None),
            None => Condition::with_status("Accepted", "True", &not_valid),
        };
        let problems: Option<Vec<_>> = listeners.iter().map(|it| it.not_ready.as_ref()).collect();
        let not_ready = problems.map(|problems| {
            let is_pending = problems.iter().any(|problem| problem.reason == "Pending");
            let reason = if is_pending { "Pending" } else { "Invalid" };
            Problem::new(reason, "no listener can serve; see their conditions")
        });
        let unresolved = listeners.iter().find(|listener| listener.is_unresolved).map(|listener| {
            Problem::new("ListenersNotResolved", format!("see the listener {}", listener.name))
        });
        let resolved = resolved_refs(&gateway.client_certificate, unresolved.as_ref());
        let addresses = gateway.addresses.clone();
        Self { version: version.to_owned(), accepted, resolved, addresses, not_ready, listeners }
    }

    fn address_problem(&self, assigned: &[String]) -> Option<Problem> {
        if assigned.is_empty() && self.addresses.len() <= 1 {
            let message = "the proxies' Service has no address yet";
            return Some(Problem::new("AddressNotAssigned", message));
        }
        let assigned: Vec<IpAddr> = assigned.iter().filter_map(|it| it.parse().ok()).collect();
        let missing = self.addresses.iter().find(|address| !assigned.contains(address))?;
        let message = format!(
            "no load balancer has assigned {missing}; only the first address is requested, as \
             loadBalancerIP, so see the events of the proxies' Service"
        );
        Some(Problem::new("AddressNotUsable", message))
    }

    fn status(&self, proxies: &Proxies, stored: &Value, generation: i64, now: &str) -> Value {
        let unapplied = match &proxies.error {
            Some(error) => Some(Problem::new("Invalid", error.as_str())),
            None if proxies.serving.iter().eq([&self.version]) => None,
            None => Some(Problem::new("Pending", "waiting for the proxies")),
        };
        let no_address = self.address_problem(&proxies.addresses);
        let problem = self.not_ready.as_ref().or(unapplied.as_ref()).or(no_address.as_ref());
        let conditions = [&self.accepted, &Condition::new("Programmed", problem), &self.resolved];

        let addresses = proxies.addresses.iter().take(MAX_ADDRESSES).map(|address| {
            let kind = if address.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" };
            json!({ "type": kind, "value": address })
        });
        let listeners = self.listeners.iter().map(|listener| {
            let problem = listener.not_ready.as_ref().or(unapplied.as_ref());
            let programmed = Condition::new("Programmed", problem);
            let conditions = listener.conditions.iter().chain([&programmed]);
            let old = items(&stored["listeners"]).iter().find(|old| old["name"] == listener.name);
            let old = &old.unwrap_or(&Value::Null)["conditions"];
            let kinds =
                listener.kinds.iter().map(|it| json!({ "group": GROUP, "kind": it.name() }));
            json!({
                "name": listener.name,
                "supportedKinds": kinds.collect::<Value>(),
                "attachedRoutes": listener.attached_routes,
                "conditions": merge(conditions, old, generation, now),
            })
        });
        json!({
            "addresses": addresses.collect::<Value>(),
            "conditions": merge(conditions, &stored["conditions"], generation, now),
            "listeners": listeners.collect::<Value>(),
        })
    }
}

struct ListenerReport {
    name: String,
    kinds: Vec<Kind>,
    attached_routes: usize,
    is_unresolved: bool,
    /// All but `Programmed`.
    conditions: Vec<Condition>,
    /// Why the listener serves nothing, whatever the proxies do.
    not_ready: Option<Problem>,
}

impl ListenerReport {
    fn new(
        listener: &CheckedListener<'_>,
        gateway: &CheckedGateway<'_>,
        attached_routes: usize,
    ) -> Self {
        let certificate = &listener.certificate;
        let rejected = listener.rejected();
        let invalid = rejected.as_ref().or(certificate.unresolved.as_ref());
        let invalid = invalid.map(|problem| Problem::new("Invalid", problem.message.as_str()));
        let mut unresolved = listener.client_cas.as_ref().and_then(|it| it.unresolved.clone());
        if listener.has_unknown_kind {
            let message = "only HTTPRoute and GRPCRoute are supported, with HTTP or HTTPS";
            unresolved.get_or_insert(Problem::new("InvalidRouteKinds", message));
        }

        let mut conditions = vec![
            Condition::new("Accepted", rejected.as_ref()),
            match &listener.conflict {
                Some(conflict) => Condition::with_status("Conflicted", "True", conflict),
                None => Condition::new("Conflicted", Some(&Problem::new("NoConflicts", ""))),
            },
            resolved_refs(certificate, unresolved.as_ref()),
        ];
        if let Some(other) = gateway.listeners.iter().find(|other| overlap(listener, other)) {
            let message = format!("the hostname overlaps that of {}", other.source.name);
            let cause = Problem::new("OverlappingHostnames", message);
            conditions.push(Condition::with_status("OverlappingTLSConfig", "True", &cause));
        }
        Self {
            name: listener.source.name.clone(),
            kinds: listener.kinds.clone(),
            attached_routes,
            conditions,
            is_unresolved: unresolved.is_some() || certificate.unresolved.is_some(),
            not_ready: invalid.or_else(|| certificate.pending.clone()),
        }
    }
}

/// The status of a route or a policy for one Gateway.
struct ParentReport {
    /// With the defaults that the API server would add.
    reference: ParentRef,
    conditions: Vec<Condition>,
}

impl ParentReport {
    fn new(route: &Route<'_>, reference: &ParentRef, unattached: Option<&Problem>) -> Self {
        let dropped = route.dropped.first().map(|(_, first)| {
            let rules = route.dropped.iter();
            let rules = rules.map(|(index, it)| format!("spec.rules[{index}]: {}", it.message));
            let rules = rules.collect::<Vec<_>>().join("; ");
            Problem::new(first.reason, format!("Dropped Rule {rules}"))
        });
        let rejected = unattached.or(dropped.as_ref().filter(|_| route.is_invalid()));
        let mut conditions = vec![
            Condition::new("Accepted", rejected),
            Condition::new("ResolvedRefs", route.unresolved.as_ref()),
        ];
        if let (Some(dropped), None) = (&dropped, rejected) {
            conditions.push(Condition::with_status("PartiallyInvalid", "True", dropped));
        }
        Self::with_defaults(reference.clone(), conditions)
    }

    fn from_policy(policy: &Policy<'_>, gateway: &Name) -> Self {
        let conditions = vec![
            Condition::new("Accepted", policy.rejected()),
            Condition::new("ResolvedRefs", policy.unresolved()),
        ];
        let Name { namespace, name } = gateway.clone();
        let reference = ParentRef { namespace: Some(namespace), name, ..ParentRef::default() };
        Self::with_defaults(reference, conditions)
    }

    fn with_defaults(reference: ParentRef, conditions: Vec<Condition>) -> Self {
        let group = Some(GROUP.to_owned());
        let kind = Some(Kind::Gateway.name().to_owned());
        Self { reference: ParentRef { group, kind, ..reference }, conditions }
    }

    fn is_for(&self, reference: &Value) -> bool {
        ParentRef::deserialize(reference).is_ok_and(|reference| reference == self.reference)
    }
}

/// Returns the `ResolvedRefs` condition of a listener or Gateway, which may have another problem.
fn resolved_refs(certificate: &Certificate<'_>, other: Option<&Problem>) -> Condition {
    let resolved = Problem::new("ResolvedRefs", certificate.note.as_deref().unwrap_or_default());
    match (certificate.unresolved.as_ref().or(other), &certificate.pending) {
        (Some(problem), _) => Condition::new("ResolvedRefs", Some(problem)),
        (None, Some(pending)) => Condition::with_status("ResolvedRefs", "Unknown", pending),
        (None, None) => Condition::with_status("ResolvedRefs", "True", &resolved),
    }
}

/// Whether a client might reuse a TLS connection to one listener for a host of the other.
fn overlap(one: &CheckedListener<'_>, other: &CheckedListener<'_>) -> bool {
    [one.scheme, other.scheme] == [Some(Scheme::Https); 2]
        && one.source.port == other.source.port
        && one.host.zip(other.host).is_some_and(|(a, b)| a != b && a.intersection(b).is_some())
}
