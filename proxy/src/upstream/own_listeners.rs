//! Recognizes the addresses that lead back to this proxy.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use crate::config::Config;

/// The configured addresses of all listeners, including the admin listener.
#[derive(Default)]
pub(super) struct OwnListeners(Vec<SocketAddr>);

impl OwnListeners {
    pub(super) fn new(config: &Config) -> Self {
        let public = config.listeners().map(|(address, _)| address);
        Self(public.chain(config.proxy.admin_listen).collect())
    }

    /// Whether a connection to `address` may arrive at one of them.
    pub(super) fn contains(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let mut bound = self.0.iter().filter(|it| it.port() == address.port()).map(SocketAddr::ip);
        // Linux connects the unspecified address to loopback.
        bound.clone().any(|own| own == ip || ip.is_unspecified())
            || (bound.any(|own| own.is_unspecified()) && is_local(ip, address.port()))
    }
}

/// Whether this host has the address. Connecting a UDP socket only selects a route, whose source is
/// the destination if that is local. A test with `bind` would be fooled by `ip_nonlocal_bind`.
fn is_local(ip: IpAddr, port: u16) -> bool {
    let any: IpAddr =
        if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = || {
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((ip, port))?;
        socket.local_addr()
    };
    ip.is_loopback() || source().is_ok_and(|source| source.ip() == ip)
}
