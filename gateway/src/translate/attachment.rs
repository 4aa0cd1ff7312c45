//! Attaches routes to the listeners of a Gateway.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::Objects;
use super::condition::Problem;
use super::host::Host;
use super::keys::Keys;
use super::listeners::{CheckedGateway, CheckedListener};
use super::quota::fair_share;
use super::routes::{Route, Table};
use crate::api::ParentRef;

/// The size limit of the routes of one Gateway: about 35,000 simple ones, well below the proxy's
/// limit on a configuration.
const MAX_GATEWAY_BYTES: usize = 16 * 1024 * 1024;

/// The size limit of the TLS upstreams and CA bundles of one Gateway. It is separate, so that they
/// displace no route without TLS.
const MAX_GATEWAY_TLS_BYTES: usize = 16 * 1024 * 1024;

/// The most regular expressions in the routes of one Gateway, counted for each listener and
/// backend. Each can fill a cache of its own in every worker of the proxy.
const MAX_GATEWAY_REGEXES: usize = 500;

/// A route that refers to a Gateway.
pub(super) struct Attachment<'a> {
    pub(super) route: &'a Route<'a>,
    /// By the index of the listener.
    pub(super) listeners: BTreeMap<usize, Placement<'a>>,
    /// For each reference, the indexes of the listeners that it selects.
    references: Vec<(&'a ParentRef, Result<Vec<usize>, Problem>)>,
    /// Why the route was removed from listeners that it selects.
    removed: Option<Problem>,
}

/// A route on one listener.
pub(super) struct Placement<'a> {
    /// The route's own names, not their intersections with the listener's: they set its precedence.
    hosts: Vec<Host<'a>>,
    /// The keys that name the site and the hosts.
    pub(super) keys: Keys,
}

/// Attaches `routes`, which are sorted oldest first.
pub(super) fn attach<'a>(
    gateway: &CheckedGateway<'a>,
    routes: &[&'a Route<'a>],
    objects: &Objects,
) -> Vec<Attachment<'a>> {
    let mut attachments: Vec<_> =
        routes.iter().map(|route| Attachment::new(route, gateway, objects)).collect();
    if routes.iter().any(|route| route.is_invalid()) {
        withdraw_invalid(&mut attachments, gateway);
    }
    limit(&mut attachments, |it, _| it.regexes(), MAX_GATEWAY_REGEXES, "regular expressions");
    limit(&mut attachments, Attachment::tls_size, MAX_GATEWAY_TLS_BYTES, "bytes of CA bundles");
    limit(&mut attachments, |it, _| it.size(), MAX_GATEWAY_BYTES, "bytes of configuration");
    attachments
}

impl<'a> Attachment<'a> {
    fn new(route: &'a Route<'a>, gateway: &CheckedGateway<'a>, objects: &Objects) -> Self {
        let mut attachment =
            Self { route, listeners: BTreeMap::new(), references: Vec::new(), removed: None };
        for &reference in route.parents.get(gateway.name).into_iter().flatten() {
            let selected = attachment.select(reference, gateway, objects);
            attachment.references.push((reference, selected));
        }
        attachment
    }

    /// Returns each reference to the Gateway, with the reason why it attaches to no listener.
    pub(super) fn outcomes(&self) -> impl Iterator<Item = (&'a ParentRef, Option<&Problem>)> {
        self.references.iter().map(|(reference, selected)| {
            let problem = match selected {
                Ok(indexes) if indexes.iter().any(|it| self.listeners.contains_key(it)) => None,
                Ok(_) => self.removed.as_ref(),
                Err(problem) => Some(problem),
            };
            (*reference, problem)
        })
    }

    fn select(
        &mut self,
        reference: &ParentRef,
        gateway: &CheckedGateway<'a>,
        objects: &Objects,
    ) -> Result<Vec<usize>, Problem> {
        let route = self.route;
        let mut listeners: Vec<_> = gateway.listeners.iter().enumerate().collect();
        listeners.retain(|(_, listener)| {
            reference.section_name.as_ref().is_none_or(|name| *name == listener.source.name)
                && reference.port.is_none_or(|port| port == listener.source.port)
        });
        if listeners.is_empty() {
            let message = "no listener has this sectionName and port";
            return Err(Problem::new("NoMatchingParent", message));
        }
        let namespace = &route.name.namespace;
        listeners.retain(|(_, it)| it.allows(route.kind, namespace, gateway.name, objects));
        if listeners.is_empty() {
            let message = "no listener allows routes of this kind from this namespace";
            return Err(Problem::new("NotAllowedByListeners", message));
        }
        let hosts = route.hosts.as_ref().map_err(Problem::clone)?;
        let hosts = if hosts.is_empty() { &[Host::ANY] } else { hosts.as_slice() };
        let mut indexes = Vec::new();
        for (index, listener) in listeners {
            if let Some(placement) = Placement::new(hosts, listener) {
                self.listeners.insert(index, placement);
                indexes.push(index);
            }
        }
        if indexes.is_empty() {
            let message = "no listener's hostname intersects with the route's";
            return Err(Problem::new("NoMatchingListenerHostname", message));
        }
        Ok(indexes)
    }

    fn regexes(&self) -> usize {
        self.listeners.len() * self.route.tables.iter().map(Table::regexes).sum::<usize>()
    }

    fn size(&self) -> usize {
        let tables = self.route.tables.len();
        self.listeners.values().map(|it| self.route.size + tables * it.keys.size()).sum()
    }

    /// Returns the size of its TLS upstreams and their files, without those in `counted`.
    fn tls_size(&self, counted: &HashSet<&str>) -> usize {
        self.shared().filter(|(name, _)| !counted.contains(name)).map(|(_, size)| size).sum()
    }

    fn shared(&self) -> impl Iterator<Item = (&'a str, usize)> {
        let sizes = self.route.shared_sizes.iter().filter(|_| !self.listeners.is_empty());
        sizes.map(|(name, &size)| (name.as_str(), size))
    }
}

impl<'a> Placement<'a> {
    /// Returns `None` if the listener has none of the hosts.
    fn new(hosts: &[Host<'a>], listener: &CheckedListener<'a>) -> Option<Self> {
        let site = listener.host?;
        let mut hosts = hosts.to_vec();
        hosts.retain(|host| host.intersection(site).is_some());
        hosts.sort_unstable();
        hosts.dedup();
        let mut keys = Keys::default();
        keys.string("site", &site.to_string());
        keys.string("listen", &address(listener.source.port));
        if *hosts.first()? != Host::ANY {
            keys.list("hosts", &hosts.iter().map(Host::to_string).collect::<Vec<_>>());
        }
        Some(Self { hosts, keys })
    }
}

/// Returns the address by which routes select the sites of a port.
pub(super) fn address(port: u16) -> String {
    format!("0.0.0.0:{port}")
}

/// Withdraws the routes that have no valid rule from the hosts that other namespaces would serve.
/// Elsewhere their error responses remain, so that requests don't reach a less specific route of
/// the same namespace without a filter that should protect them.
fn withdraw_invalid<'a>(attachments: &mut [Attachment<'a>], gateway: &CheckedGateway<'a>) {
    let mut owners = HashMap::<(usize, Host<'a>), HashSet<&'a str>>::new();
    for attachment in attachments.iter().filter(|it| it.route.has_valid_rule) {
        for (&index, placement) in &attachment.listeners {
            for &host in &placement.hosts {
                owners.entry((index, host)).or_default().insert(&attachment.route.name.namespace);
            }
        }
    }
    for attachment in attachments.iter_mut().filter(|it| it.route.is_invalid()) {
        let namespace = attachment.route.name.namespace.as_str();
        for (index, Placement { mut hosts, .. }) in std::mem::take(&mut attachment.listeners) {
            hosts.retain(|host| {
                let owners = host.with_wildcards().find_map(|it| owners.get(&(index, it)));
                owners.is_none_or(|owners| owners.contains(namespace))
            });
            if let Some(placement) = Placement::new(&hosts, &gateway.listeners[index]) {
                attachment.listeners.insert(index, placement);
            }
        }
    }
}

/// Removes the newest routes of the namespaces that use the most, until the rest fit.
fn limit<'a>(
    attachments: &mut [Attachment<'a>],
    usage: fn(&Attachment<'a>, &HashSet<&str>) -> usize,
    total: usize,
    unit: &str,
) {
    // A tally is a sum, and the shared parts that it includes.
    let add = |(used, counted): &mut (usize, HashSet<&'a str>), it: &Attachment<'a>, max| {
        let sum = *used + usage(it, counted);
        if sum <= max {
            *used = sum;
            counted.extend(it.shared().map(|(name, _)| name));
        }
        sum <= max
    };
    let mut demands = HashMap::new();
    for attachment in attachments.iter() {
        add(demands.entry(&attachment.route.name.namespace).or_default(), attachment, usize::MAX);
    }
    let share = fair_share(demands.values().map(|(used, _)| *used), total);
    let mut namespaces = HashMap::new();
    let mut gateway = (0, HashSet::new());
    let mut excess = Vec::new();
    for attachment in attachments {
        if add(namespaces.entry(&attachment.route.name.namespace).or_default(), attachment, share) {
            add(&mut gateway, attachment, total);
        } else {
            excess.push(attachment);
        }
    }
    // Space remains if namespaces use the same bundle, or if a route is larger than a share.
    excess.sort_by_key(|attachment| demands[&attachment.route.name.namespace].0);
    for attachment in excess {
        if add(&mut gateway, attachment, total) {
            continue;
        }
        attachment.listeners.clear();
        attachment.removed = Some(Problem::unsupported(format!(
            "the Gateway's routes exceed {total} {unit}, and this namespace has used its share; \
             remove routes or use another Gateway"
        )));
    }
}
