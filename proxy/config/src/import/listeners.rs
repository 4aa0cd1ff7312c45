//! The addresses that the proxy serves, and nginx's servers on each.
//!
//! No server becomes reachable on an address where it was not.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::listen::{self, HTTP_PORT, HTTPS_PORT, Listen};
use super::notes::{Note, Notes};
use super::server::Server;

/// A TCP address of nginx.
pub(super) struct Listener<'a> {
    pub(super) address: SocketAddr,
    /// `ssl` on one `listen` applies to all servers of that address.
    pub(super) is_tls: bool,
    /// The indexes of its servers, in ascending order. Never empty.
    pub(super) servers: Vec<usize>,
    /// The index of the server with `default_server`.
    pub(super) declared_default: Option<usize>,
    /// The `listen` that has `proxy_protocol`.
    pub(super) proxy_protocol: Option<Listen<'a>>,
}

impl<'a> Listener<'a> {
    /// Returns the addresses to serve, the most important first, and reports the others. With
    /// `wanted`, these are the addresses that have all of its servers, and the plain ones.
    pub(super) fn all(
        servers: &[Server<'a>],
        wanted: Option<SocketAddr>,
        notes: &Notes,
    ) -> Vec<Self> {
        let mut all = BTreeMap::new();
        for (index, server) in servers.iter().enumerate() {
            for listen in &server.listens {
                let Some(address) = listen.tcp_address() else { continue };
                let listener = all.entry(address).or_insert_with(|| Self {
                    address,
                    is_tls: false,
                    servers: Vec::new(),
                    declared_default: None,
                    proxy_protocol: None,
                });
                listener.add(index, server, *listen);
            }
        }
        let mut omitted = overlapping(&all, notes);
        if let Some(wanted) = wanted {
            let Some(chosen) = all.get(&wanted) else { return Vec::new() };
            let is_kept = |other: &Self| match (chosen.is_tls, other.is_tls) {
                (true, true) => other.has_all(chosen, notes),
                (true, false) => true,
                (false, _) => other.address == wanted,
            };
            let others = all.values().filter(|other| !is_kept(other));
            let reason = "is not served, because of --address";
            omitted.extend(others.map(|other| (other.address, reason.to_owned())));
            if listen::wildcard(wanted).is_some_and(|wildcard| omitted.contains_key(&wildcard)) {
                omitted.remove(&wanted);
            }
        }
        for (index, server) in servers.iter().enumerate() {
            for listen in server.listens.iter().filter(|listen| !listen.has("quic")) {
                let refuse = |reason| notes.add(Note::refused(listen.directive, reason));
                let Some(address) = listen.address else {
                    refuse("only IP addresses and ports are supported".to_owned());
                    continue;
                };
                let wildcard = listen::wildcard(address).filter(|it| !omitted.contains_key(it));
                let wildcard = wildcard.and_then(|wildcard| all.get(&wildcard));
                let is_covered =
                    wildcard.is_some_and(|it| it.has(index) && it.is_tls == all[&address].is_tls);
                if let Some(reason) = omitted.get(&address).filter(|_| !is_covered) {
                    refuse(format!("{address} {reason}"));
                }
            }
        }
        let served = all.into_values().filter(|it| !omitted.contains_key(&it.address));
        let mut served: Vec<_> = served.collect();
        if let Some(chosen) = served.iter().find(|it| Some(it.address) == wanted && it.is_tls) {
            let chosen = chosen.servers.clone();
            for listener in served.iter_mut().filter(|listener| listener.is_tls) {
                listener.servers.clone_from(&chosen);
                listener.declared_default.take_if(|index| chosen.binary_search(index).is_err());
            }
        }
        served.sort_by_key(|listener| std::cmp::Reverse(listener.rank()));
        served
    }

    /// Returns the index of the server that gets unknown names.
    pub(super) fn default_server(&self) -> usize {
        self.declared_default.unwrap_or(self.servers[0])
    }

    pub(super) fn has(&self, server: usize) -> bool {
        self.servers.binary_search(&server).is_ok()
    }

    fn add(&mut self, index: usize, server: &Server<'a>, listen: Listen<'a>) {
        self.is_tls |= listen.has("ssl") || server.scope.is_on("ssl");
        if self.servers.last() != Some(&index) {
            self.servers.push(index);
        }
        if listen.has("default_server") || listen.has("default") {
            self.declared_default.get_or_insert(index);
        }
        if listen.has("proxy_protocol") {
            self.proxy_protocol.get_or_insert(listen);
        }
    }

    fn has_all(&self, other: &Self, notes: &Notes) -> bool {
        other.servers.iter().all(|&server| notes.budget.step(1) && self.has(server))
    }

    fn rank(&self) -> (bool, bool, usize, bool, bool) {
        let ip = self.address.ip();
        let is_standard = self.address.port() == if self.is_tls { HTTPS_PORT } else { HTTP_PORT };
        (!ip.is_loopback(), is_standard, self.servers.len(), ip.is_unspecified(), ip.is_ipv4())
    }
}

/// Returns the addresses to leave out, with the reason, because the proxy can't bind a wildcard
/// address and one within it. In nginx, the latter takes all of its connections, so the wildcard
/// stays only if that exposes none of its servers on another network.
fn overlapping(
    all: &BTreeMap<SocketAddr, Listener<'_>>,
    notes: &Notes,
) -> BTreeMap<SocketAddr, String> {
    let pairs =
        || all.values().filter_map(|own| Some((own, all.get(&listen::wildcard(own.address)?)?)));
    let reason = |other: &Listener<'_>| {
        format!(
            "is not served, because the proxy can't also bind {}: write the addresses that each \
             server should have",
            other.address
        )
    };
    let mut omitted = BTreeMap::new();
    for (own, wildcard) in pairs() {
        if !own.address.ip().is_loopback() && !own.has_all(wildcard, notes) {
            omitted.entry(wildcard.address).or_insert_with(|| reason(own));
        }
    }
    for (own, wildcard) in pairs() {
        if !omitted.contains_key(&wildcard.address) {
            omitted.insert(own.address, reason(wildcard));
        }
    }
    omitted
}
