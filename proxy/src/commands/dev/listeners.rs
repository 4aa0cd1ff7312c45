//! The local addresses that replace those of a configuration.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use super::error::DevError;
use crate::config::{Config, ListenerKind};

/// The distance from the first listener's port to those of the others. The configured ports may
/// belong to a production proxy, and ports like 8080 to the user's application.
const PORT_OFFSET: u16 = 10_000;

/// The addresses of one run. A listener keeps its address across reloads.
#[derive(Serialize, Deserialize)]
pub(super) struct Listeners {
    pub(super) first: SocketAddr,
    pub(super) admin: SocketAddr,
    /// The other listeners, by their configured key and address.
    others: BTreeMap<String, SocketAddr>,
    /// The preferred port of the next listener, or `None` for any.
    next_port: Option<u16>,
    /// Bound sockets that don't listen. They keep the kernel from assigning the ports to others.
    #[serde(skip)]
    reserved: Vec<Socket>,
}

impl Listeners {
    /// Reserves the address of `--listen`, and one for the status page.
    pub(super) fn new(listen: SocketAddr) -> Result<Self, DevError> {
        let (socket, first) = reserve(listen)?;
        let mut listeners = Self {
            first,
            admin: first,
            others: BTreeMap::new(),
            next_port: listen.port().checked_add(PORT_OFFSET).filter(|_| listen.port() != 0),
            reserved: vec![socket],
        };
        listeners.admin = listeners.reserve_next()?;
        Ok(listeners)
    }

    /// Replaces the addresses for clients, and describes each replacement.
    pub(super) fn replace(&mut self, config: &mut Config) -> Result<Vec<String>, DevError> {
        let mut replaced = Vec::new();
        let mut moved = Vec::new();
        // Addresses like 0.0.0.0:443 and [::]:443 become one, unless their sites differ.
        let mut merged = HashMap::new();
        for (address, kind) in config.listeners() {
            let key = match kind {
                ListenerKind::Redirect => "plain-listen",
                ListenerKind::Tls if config.proxy.listen.contains(&address) => "listen",
                ListenerKind::Tls => "stream",
            };
            let sites: Vec<_> = config.sites.iter().map(|site| site.listens_on(address)).collect();
            let group = (key, address.port(), sites);
            let name = format!("{key} {address}");
            let local = match merged.get(&group) {
                Some(&local) => local,
                None if merged.is_empty() => self.first,
                None => self.other(&name)?,
            };
            merged.insert(group, local);
            moved.push((address, kind, local));
            replaced.extend((address != local).then(|| format!("{name} → {local}")));
        }
        let translate = |addresses: &[SocketAddr], only: Option<ListenerKind>| -> Vec<_> {
            let mut seen = HashSet::new();
            let matching = moved.iter().filter(|(address, kind, local)| {
                addresses.contains(address)
                    && only.is_none_or(|it| it == *kind)
                    && seen.insert(*local)
            });
            matching.map(|&(_, _, local)| local).collect()
        };
        let proxy = &mut config.proxy;
        let mut with_tls = moved.iter().filter(|(_, kind, _)| *kind == ListenerKind::Tls);
        let target = with_tls.find(|(address, ..)| address.port() == proxy.redirect_port);
        proxy.redirect_port = target.map_or(self.first, |&(_, _, local)| local).port();
        proxy.http3_port = None;
        proxy.listen = translate(&proxy.listen, Some(ListenerKind::Tls));
        proxy.redirect_listen = translate(&proxy.redirect_listen, Some(ListenerKind::Redirect));
        for site in &mut config.sites {
            site.listen = translate(&site.listen, site.stream.as_ref().map(|_| ListenerKind::Tls));
        }
        for route in &mut config.route_rules {
            route.listen = translate(route.listen.as_slice(), None).first().copied();
        }
        Ok(replaced)
    }

    fn other(&mut self, name: &str) -> Result<SocketAddr, DevError> {
        let known = self.others.get(name).copied();
        let local = known.map_or_else(|| self.reserve_next(), Ok)?;
        self.others.insert(name.to_owned(), local);
        Ok(local)
    }

    fn reserve_next(&mut self) -> Result<SocketAddr, DevError> {
        let on_loopback = |port| reserve((Ipv4Addr::LOCALHOST, port).into());
        let (socket, address) =
            on_loopback(self.next_port.unwrap_or(0)).or_else(|_| on_loopback(0))?;
        self.next_port = self.next_port.and_then(|port| port.checked_add(1));
        self.reserved.push(socket);
        Ok(address)
    }
}

/// Binds an address so that the proxy can still listen on it. The socket doesn't set
/// `SO_REUSEPORT`, so it also detects another proxy on the port.
fn reserve(address: SocketAddr) -> Result<(Socket, SocketAddr), DevError> {
    let bind = || -> io::Result<_> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        let bound = socket.local_addr()?.as_socket().unwrap_or(address);
        Ok((socket, bound))
    };
    bind().map_err(|source| DevError::Listen { address, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_proxys_port_is_not_shared() {
        let (_reserved, bound) = reserve(([127, 0, 0, 1], 0).into()).unwrap();
        let _other = crate::worker::listener::bind(bound, 1).unwrap();
        assert!(matches!(
            Listeners::new(bound),
            Err(DevError::Listen { address, .. }) if address == bound
        ));
    }

    #[test]
    fn addresses_are_merged_unless_their_sites_differ() {
        let original = Config::parse(
            "[proxy]\nlisten = ['192.0.2.1:443', '[::]:443', '192.0.2.2:443']\n\
             plain-listen = ['0.0.0.0:80', '[::]:80']\n\
             [[site]]\nhost = 'a'\nlisten = ['192.0.2.1:443', '[::]:443']\ncert = '/c'\n\
             to = 'respond:200'\n\
             [[site]]\nhost = 'a'\nlisten = ['192.0.2.2:443']\ncert = '/c'\nto = 'respond:201'\n\
             [[route]]\nsite = 'a'\nlisten = '192.0.2.2:443'\npath = '/admin'\nallow = []",
        )
        .unwrap();
        let mut listeners = Listeners::new(([127, 0, 0, 1], 0).into()).unwrap();
        let [mut config, mut reloaded] = [original.clone(), original];
        assert_eq!(
            listeners.replace(&mut config).unwrap(),
            listeners.replace(&mut reloaded).unwrap()
        );
        let all: Vec<_> = config.listeners().map(|(address, _)| address).collect();
        assert!(all.len() == 3 && all.iter().all(|it| it.ip().is_loopback()), "{all:?}");
        assert_eq!(config.proxy.redirect_port, listeners.first.port());
        let sites =
            config.sites_with_routes().map(|(site, rules)| (site.listen.clone(), rules.len()));
        assert_eq!(Vec::from_iter(sites), [(vec![listeners.first], 0), (vec![all[1]], 1)]);
    }
}
