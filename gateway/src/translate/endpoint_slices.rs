//! Finds the addresses of backends in EndpointSlices.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use super::Backend;
use super::quota::fair_share;

/// The most addresses for all backends of one Gateway. Beyond it, the largest backends of the
/// largest namespaces use only some of theirs.
const MAX_ADDRESSES: usize = 100_000;

/// AWS's instance metadata service, which is not link-local over IPv6.
const INSTANCE_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Returns the sorted addresses of every backend, by the host name that routes use for it.
///
/// If no endpoint is ready, those that still serve while they terminate are used.
pub(crate) fn endpoints<'a>(
    backends: &BTreeSet<Backend>,
    slices: impl Iterator<Item = &'a EndpointSlice>,
) -> BTreeMap<String, Vec<SocketAddr>> {
    let mut by_service = HashMap::<_, Vec<_>>::new();
    for slice in slices.filter(|slice| slice.address_type != "FQDN") {
        let labels = slice.metadata.labels.as_ref();
        let service = labels.and_then(|labels| labels.get("kubernetes.io/service-name"));
        if let (Some(namespace), Some(service)) = (&slice.metadata.namespace, service) {
            by_service.entry((namespace.as_str(), service.as_str())).or_default().push(slice);
        }
    }

    let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
    for backend in backends {
        let service = (backend.service.namespace.as_str(), backend.service.name.as_str());
        let slices = by_service.get(&service).map(Vec::as_slice).unwrap_or_default();
        let mut found = addresses(backend, slices, is_ready);
        if found.is_empty() {
            found = addresses(backend, slices, is_draining);
        }
        by_namespace.entry(service.0).or_default().push((backend.host(), found));
    }

    let totals = by_namespace.values().map(|all| all.iter().map(|(_, found)| found.len()).sum());
    let namespace_share = fair_share(totals, MAX_ADDRESSES);
    let mut hosts = BTreeMap::new();
    for backends in by_namespace.into_values() {
        let share = fair_share(backends.iter().map(|(_, found)| found.len()), namespace_share);
        for (host, mut found) in backends {
            found.truncate(share.max(1));
            hosts.insert(host, found);
        }
    }
    hosts
}

fn addresses(
    backend: &Backend,
    slices: &[&EndpointSlice],
    is_usable: fn(&Endpoint) -> bool,
) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for slice in slices {
        let port = slice.ports.iter().flatten().find(|port| {
            port.name.as_deref().unwrap_or_default() == backend.port_name
                && port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
        });
        let port = port.and_then(|port| u16::try_from(port.port?).ok());
        let Some(port) = port.filter(|&port| port != 0) else { continue };
        let endpoints = slice.endpoints.iter().filter(|endpoint| is_usable(endpoint));
        // Kubernetes defines no meaning for an endpoint's further addresses.
        let ips = endpoints.filter_map(|it| it.addresses.first()?.parse::<IpAddr>().ok());
        let ips = ips.map(|ip| ip.to_canonical()).filter(|&ip| is_remote(ip));
        found.extend(ips.map(|ip| SocketAddr::new(ip, port)));
    }
    found.sort_unstable();
    found.dedup();
    found
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false))
}

fn is_draining(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.is_some_and(|it| it.terminating == Some(true) && it.serving != Some(false))
}

/// Whether a tenant may send requests to this address. Tenants can write EndpointSlices, and must
/// not reach the proxy's loopback interface or the node's metadata service through them. The proxy
/// itself refuses the addresses of its listeners.
fn is_remote(ip: IpAddr) -> bool {
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip == INSTANCE_METADATA,
    };
    !(is_special || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}
