//! Attaches routes to the listeners of a Gateway.

use std::collections::{BTreeMap, HashMap};

use super::condition::Problem;
use super::host::{Host, HostSet};
use super::keys::Keys;
use super::listeners::{CheckedGateway, CheckedListener};
use super::quota::fair_share;
use super::routes::{Route, Table};
use super::{Kind, Objects};
use crate::api::ParentRef;

/// The size limit of the routes of one Gateway: about 35,000 simple ones, well below the proxy's
/// limit on a configuration.
const MAX_GATEWAY_BYTES: usize = 16 * 1024 * 1024;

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
    if routes.windows(2).any(|pair| pair[0].kind != pair[1].kind) {
        separate_kinds(&mut attachments);
    }
    limit(&mut attachments, Attachment::regexes, MAX_GATEWAY_REGEXES, "regular expressions");
    limit(&mut attachments, Attachment::size, MAX_GATEWAY_BYTES, "bytes of configuration");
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
}

impl<'a> Placement<'a> {
    /// Returns `None` if the listener has none of the hosts. A route without any has all of them.
    fn new(hosts: &[Host<'a>], listener: &CheckedListener<'a>) -> Option<Self> {
        let site = listener.host?;
        let mut hosts: Vec<_> = match hosts {
            [] => vec![site],
            _ => hosts.iter().filter_map(|host| host.intersection(site)).collect(),
        };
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

/// Returns the address on which the proxies listen for a port.
pub(super) fn address(port: u16) -> String {
    format!("0.0.0.0:{port}")
}

/// Removes routes from the listeners where an older route of the other kind has one of their hosts,
/// as the specification of GRPCRoute requires.
fn separate_kinds(attachments: &mut [Attachment<'_>]) {
    let mut taken = HashMap::<(usize, Kind), HostSet<'_>>::new();
    for attachment in attachments.iter_mut().filter(|it| !it.route.tables.is_empty()) {
        let kind = attachment.route.kind;
        let other = if kind == Kind::HttpRoute { Kind::GrpcRoute } else { Kind::HttpRoute };
        attachment.listeners.retain(|&index, placement| {
            let hosts = &placement.hosts;
            let of_other = taken.get(&(index, other));
            if of_other.is_some_and(|set| hosts.iter().any(|&host| set.intersects(host))) {
                let message =
                    format!("an older {} on the listener has one of its hostnames", other.name());
                attachment.removed = Some(Problem::new("NotAllowedByListeners", message));
                return false;
            }
            let own = taken.entry((index, kind)).or_default();
            for &host in hosts {
                own.insert(host);
            }
            true
        });
    }
}

/// Removes the newest routes of the namespaces that use the most, until the rest fit.
fn limit<'a>(
    attachments: &mut [Attachment<'a>],
    usage: fn(&Attachment<'a>) -> usize,
    total: usize,
    unit: &str,
) {
    let mut usages = HashMap::<&str, usize>::new();
    for attachment in attachments.iter() {
        *usages.entry(&attachment.route.name.namespace).or_default() += usage(attachment);
    }
    let share = fair_share(usages.drain().map(|(_, used)| used), total);
    for attachment in attachments {
        let needed = usage(attachment);
        let used = usages.entry(&attachment.route.name.namespace).or_default();
        if *used + needed <= share {
            *used += needed;
            continue;
        }
        attachment.listeners.clear();
        attachment.removed = Some(Problem::unsupported(format!(
            "the Gateway's routes exceed {total} {unit}, and this namespace has used its share; \
             remove routes or use another Gateway"
        )));
    }
}
