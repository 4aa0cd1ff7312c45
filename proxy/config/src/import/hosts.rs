//! Assigns each host to the servers that nginx selects for it, with and without TLS.
//!
//! In the proxy, a host belongs to one site on all addresses. So it gets one server of each kind,
//! and only the addresses on which nginx selects that server.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use super::certificate::{Certificates, Source};
use super::listen::HTTP_PORT;
use super::listeners::Listener;
use super::names::{NameTable, Names};
use super::notes::{Note, Notes};
use super::server::Server;

/// The host of a default server for which the certificate has no name (RFC 2606).
pub(super) const UNNAMED_HOST: &str = "default.invalid";

/// The hosts that have the same servers and addresses.
pub(super) struct Group {
    pub(super) hosts: Vec<String>,
    pub(super) tls: Option<Choice>,
    pub(super) plain: Option<Choice>,
}

/// The index of a server, and the addresses on which it has some hosts.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Choice {
    pub(super) server: usize,
    pub(super) addresses: BTreeSet<SocketAddr>,
}

/// The servers of a configuration, as clients reach them.
pub(super) struct Hosts<'a, 'b> {
    servers: &'b [Server<'a>],
    names: &'b [Names<'a>],
    tls: Vec<(&'b Listener<'a>, NameTable<'a, 'b>)>,
    plain: Vec<(&'b Listener<'a>, NameTable<'a, 'b>)>,
    /// Whether the input has all servers, so that the first one is the default.
    is_complete: bool,
    certificates: &'b Certificates<'b>,
    notes: &'b Notes,
}

impl<'a, 'b> Hosts<'a, 'b> {
    pub(super) fn new(
        servers: &'b [Server<'a>],
        names: &'b [Names<'a>],
        listeners: &'b [Listener<'a>],
        is_complete: bool,
        certificates: &'b Certificates<'b>,
        notes: &'b Notes,
    ) -> Self {
        let tables =
            listeners.iter().map(|it| (it, NameTable::new(names, &it.servers, &notes.budget)));
        let (tls, plain) = tables.partition(|(listener, _)| listener.is_tls);
        Self { servers, names, tls, plain, is_complete, certificates, notes }
    }

    /// Returns the certificates of a TLS server. One without any has those of the default server.
    pub(super) fn sources(&self, index: usize) -> Result<Vec<Source<'a>>, Note> {
        let Server { directive, scope, .. } = &self.servers[index];
        if let Some(reject) = scope.with_value("ssl_reject_handshake", "on") {
            return Err(Note::refused(reject, "the server is left out, so its handshakes fail"));
        }
        let listener = self.tls.iter().find(|(listener, _)| listener.has(index));
        let default = listener.map(|(listener, _)| &self.servers[listener.default_server()].scope);
        let default = default.filter(|_| scope.get("ssl_certificate").is_none());
        self.certificates.sources(directive, default.unwrap_or(scope))
    }

    /// Returns the default server of the most important TLS address, if it is known.
    pub(super) fn tls_default(&self) -> Option<usize> {
        self.default_of(self.tls.first()?.0)
    }

    /// Whether the proxy has all names of the other servers beside the default one. Otherwise that
    /// would also get their requests.
    pub(super) fn has_all_names(&self, listener: &Listener<'_>) -> bool {
        let mut others = listener.servers.iter().filter(|&&it| it != listener.default_server());
        others.all(|&index| self.names[index].is_complete())
    }

    /// Returns the groups in the order of their servers. `with_plain_only` adds those without TLS.
    pub(super) fn groups(&self, with_plain_only: bool) -> Vec<Group> {
        let mut hosts = self.tls_hosts();
        let mut known: HashSet<_> = hosts.iter().map(|(host, _)| host.clone()).collect();
        let owners: HashMap<_, _> = hosts.iter().cloned().collect();
        for index in servers_of(&self.plain) {
            let is_plain_only = || self.tls.iter().all(|(listener, _)| !listener.has(index));
            for pattern in self.names[index].patterns.iter().take(1).filter(|_| is_plain_only()) {
                let reason = "its patterns match only the names that other servers list";
                match self.servers[index].https_redirect() {
                    // Another name has no certificate, so its redirect would lead nowhere.
                    Some((_, to)) if to.starts_with("$host") || to.starts_with("$http_host") => {}
                    _ => self.notes.needed(pattern.directive, reason),
                }
            }
            for (host, _) in self.names[index].hosts.iter().filter(|it| known.insert(it.0.clone()))
            {
                // A site without TLS would hide the wildcard from TLS clients.
                let parent = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
                let tls = parent.and_then(|wildcard| owners.get(&wildcard).cloned()).flatten();
                if tls.is_some() || with_plain_only {
                    hosts.push((host.clone(), tls));
                }
            }
        }
        let mut groups: Vec<Group> = Vec::new();
        let mut positions = HashMap::new();
        for (host, tls) in hosts.into_iter().take_while(|_| self.notes.budget.check().is_ok()) {
            let plain = self.plain_choice(&host, tls.as_ref().map(|tls| tls.server));
            let position = *positions.entry((tls.clone(), plain.clone())).or_insert(groups.len());
            match groups.get_mut(position) {
                Some(group) => group.hosts.push(host),
                None => groups.push(Group { hosts: vec![host], tls, plain }),
            }
        }
        groups.sort_by_key(|it| {
            (it.tls.is_none(), it.tls.as_ref().or(it.plain.as_ref()).map(|it| it.server))
        });
        groups
    }

    /// Returns the default servers of the plain addresses that may get a site for all other hosts,
    /// the most important first.
    pub(super) fn plain_defaults(&self) -> Vec<Choice> {
        let mut defaults: Vec<Choice> = Vec::new();
        for (listener, _) in &self.plain {
            let server = self.default_of(listener).filter(|_| self.has_all_names(listener));
            let Some(server) = server.filter(|_| self.notes.budget.step(defaults.len())) else {
                continue;
            };
            match defaults.iter_mut().find(|choice| choice.server == server) {
                Some(choice) => drop(choice.addresses.insert(listener.address)),
                None => defaults.push(Choice { server, addresses: [listener.address].into() }),
            }
        }
        defaults
    }

    /// Reports the default server of an address if it is meant for any name, but can't get them.
    pub(super) fn report_lost_default(&self, listener: &Listener<'_>) {
        let index = listener.default_server();
        let server = &self.servers[index];
        let is_lost = match listener.is_tls {
            true => self.tls_default() != Some(index),
            false => !self.has_all_names(listener) && server.https_redirect().is_none(),
        };
        let is_catch_all = listener.declared_default.is_some() || self.names[index].is_anonymous();
        if is_lost && is_catch_all && !server.refuses_all() {
            let reason = format!("it does not get the unknown names on {}", listener.address);
            self.notes.changed(server.directive, reason);
        }
    }

    /// Whether clients are meant to reach this server by names that it does not list.
    pub(super) fn is_catch_all(&self, index: usize) -> bool {
        let mut listeners = self.tls.iter().chain(&self.plain);
        self.names[index].is_anonymous() || listeners.any(|it| it.0.declared_default == Some(index))
    }

    /// Whether nginx may select this server for some request.
    pub(super) fn is_reachable(&self, index: usize) -> bool {
        let Names { hosts, patterns } = &self.names[index];
        let mut own = self.tls.iter().chain(&self.plain).filter(|it| it.0.has(index));
        own.any(|(listener, names)| {
            listener.default_server() == index
                || !patterns.is_empty()
                || hosts.iter().any(|(host, _)| names.find(host) == Some(index))
        })
    }

    /// In a site's file, the first server is probably not the first of the whole configuration.
    fn default_of(&self, listener: &Listener<'_>) -> Option<usize> {
        let index = listener.default_server();
        let is_known = self.is_complete || listener.declared_default.is_some();
        (is_known || self.names[index].is_anonymous()).then_some(index)
    }

    /// Returns the hosts with TLS. The choices are never `None`.
    fn tls_hosts(&self) -> Vec<(String, Option<Choice>)> {
        let mut hosts = Vec::new();
        let mut owners = HashMap::<String, usize>::new();
        let mut claim = |host: &str, server: usize, is_default: bool| {
            let addresses = self.tls.iter().filter(|(listener, names)| match names.find(host) {
                Some(named) => named == server,
                None => is_default && listener.default_server() == server,
            });
            let addresses: BTreeSet<_> = addresses.map(|(listener, _)| listener.address).collect();
            if addresses.is_empty() || !self.notes.budget.hold(512 + 64 * addresses.len()) {
                return Claim::Hidden;
            }
            match owners.get(host) {
                Some(&owner) if owner == server => return Claim::Granted,
                Some(_) => return Claim::Taken,
                None => owners.insert(host.to_owned(), server),
            };
            hosts.push((host.to_owned(), Some(Choice { server, addresses })));
            Claim::Granted
        };
        let servers = servers_of(&self.tls);
        let certified = |index| self.certificates.names(&self.sources(index).ok()?);
        let is_address = |host: &str| host.parse::<IpAddr>().is_ok();
        for &index in &servers {
            let own = &self.names[index].hosts;
            let has_name = own.iter().any(|(host, _)| !is_address(host));
            for (host, directive) in own {
                // `hsm-proxy check` rejects such a host, and a public CA would refuse its order.
                let is_uncertified =
                    is_address(host) && certified(index).is_some_and(|all| !all.contains(host));
                if is_uncertified && has_name {
                    let reason = format!("{host} is left out: the certificate does not have it");
                    self.notes.changed(directive, reason);
                    continue;
                } else if is_uncertified {
                    self.notes
                        .changed(directive, format!("{host} needs a certificate that has it"));
                }
                if claim(host, index, false) == Claim::Taken {
                    self.notes.add(Note::refused(directive, taken(host)));
                }
            }
        }
        for &index in servers.iter().filter(|&&index| !self.names[index].is_complete()) {
            let certified = certified(index);
            // In nginx, a wildcard also matches the names with several labels before its suffix.
            let own: HashSet<_> = self.names[index].hosts.iter().map(|it| it.0.as_str()).collect();
            for name in certified.iter().flatten() {
                let parent = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
                let is_deeper =
                    |host: &&str| host.strip_prefix('*').is_some_and(|it| name.ends_with(it));
                if self.notes.budget.step(own.len())
                    && parent.is_some_and(|wildcard| !own.contains(&*wildcard))
                    && own.iter().any(is_deeper)
                {
                    claim(name, index, false);
                }
            }
            for pattern in &self.names[index].patterns {
                let names = certified.iter().flatten().take_while(|_| self.notes.budget.step(100));
                let candidates = names.flat_map(|name| pattern.candidates(name));
                let matching = candidates.filter(|host| pattern.matches(host));
                let count = matching.filter(|it| claim(it, index, false) == Claim::Granted).count();
                let text = pattern.text;
                if certified.is_none() {
                    let reason = format!("{text} is not served: its certificate can't be read");
                    self.notes.add(Note::refused(pattern.directive, reason));
                } else if count == 0 {
                    let reason = format!("{text} is not served: the certificate has no such name");
                    self.notes.changed(pattern.directive, reason);
                } else if text.starts_with('~') {
                    let reason = "only the matching names of the certificate are served";
                    self.notes.changed(pattern.directive, reason);
                }
            }
        }
        let mut seen = HashSet::new();
        let defaults = self.tls.iter().filter_map(|(listener, _)| self.default_of(listener));
        for index in defaults.filter(|&it| self.names[it].hosts.is_empty() && seen.insert(it)) {
            // Without a site, the handshakes for its names fail.
            if self.servers[index].refuses_all() || self.sources(index).is_err() {
                continue;
            }
            // A wildcard would get names of other servers that the proxy does not know.
            let is_safe = self.tls.iter().all(|it| !it.0.has(index) || self.has_all_names(it.0));
            let names = certified(index).unwrap_or_default();
            let names = names.iter().filter(|name| is_safe || !name.contains('*'));
            let count = names.filter(|name| claim(name, index, true) == Claim::Granted).count();
            if count == 0
                && is_safe
                && self.tls_default() == Some(index)
                && claim(UNNAMED_HOST, index, true) == Claim::Granted
            {
                let reason = format!("it has no name of its own, and is called {UNNAMED_HOST}");
                self.notes.changed(self.servers[index].directive, reason);
            }
        }
        hosts
    }

    /// Returns the plain server for a host whose TLS server has the index `tls`.
    fn plain_choice(&self, host: &str, tls: Option<usize>) -> Option<Choice> {
        let found = self.plain.iter().map(|(listener, names)| {
            let named = names.find(host);
            (listener.address, named.unwrap_or_else(|| listener.default_server()), named.is_some())
        });
        let found: Vec<_> = found.collect();
        // The default server of another port is usually for another purpose.
        let is_related = |&&(address, server, is_named): &&(SocketAddr, usize, bool)| {
            let is_public =
                address.port() == HTTP_PORT || self.servers[server].https_redirect().is_some();
            is_named || tls == Some(server) || (tls.is_some() && is_public)
        };
        let &(_, server, _) = found.iter().find(is_related)?;
        for (_, other, _) in found.iter().filter(|&&(_, other, named)| named && other != server) {
            self.notes.add(Note::refused(self.servers[*other].directive, taken(host)));
        }
        let addresses = found.iter().filter(|it| it.1 == server).map(|it| it.0).collect();
        self.notes.budget.hold(512 + 64 * found.len()).then_some(Choice { server, addresses })
    }
}

/// The result of giving a host to a server.
#[derive(PartialEq)]
enum Claim {
    Granted,
    /// nginx selects another server on all of its addresses.
    Hidden,
    /// A server on another address has it.
    Taken,
}

/// Returns the indexes of the servers on these addresses, once each.
fn servers_of(listeners: &[(&Listener<'_>, NameTable<'_, '_>)]) -> Vec<usize> {
    let mut seen = HashSet::new();
    let all = listeners.iter().flat_map(|(listener, _)| &listener.servers);
    all.copied().filter(|index| seen.insert(*index)).collect()
}

fn taken(host: &str) -> String {
    format!(
        "{host} is not served here, because a server on another address has it: import this one \
         with --address, for another proxy"
    )
}
