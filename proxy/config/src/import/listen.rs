//! `listen` directives.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::scope::Scope;
use super::syntax::Directive;

pub(super) const HTTP_PORT: u16 = 80;
pub(super) const HTTPS_PORT: u16 = 443;

/// One address of a server.
#[derive(Clone, Copy)]
pub(super) struct Listen<'a> {
    pub(super) directive: &'a Directive,
    /// `None` for a Unix socket or a host name.
    pub(super) address: Option<SocketAddr>,
}

impl<'a> Listen<'a> {
    /// Returns the addresses of a server. Without `listen`, that is port 80.
    pub(super) fn all(server: &'a Directive, scope: &Scope<'a>) -> Vec<Self> {
        let mut all = Vec::new();
        for &directive in scope.own("listen") {
            let listen = Self { directive, address: address(directive.value()) };
            all.push(listen);
            let wildcard = listen.address.filter(|address| address.ip().is_unspecified());
            if let Some(address) = wildcard.filter(|_| listen.has("ipv6only=off")) {
                let address = Some((Ipv4Addr::UNSPECIFIED, address.port()).into());
                all.push(Self { directive, address });
            }
        }
        if all.is_empty() {
            let address = Some((Ipv4Addr::UNSPECIFIED, HTTP_PORT).into());
            all.push(Self { directive: server, address });
        }
        all
    }

    pub(super) fn has(&self, parameter: &str) -> bool {
        self.directive.arguments().iter().skip(1).any(|own| *own == parameter)
    }

    /// Returns the address unless it is one for QUIC.
    pub(super) fn tcp_address(&self) -> Option<SocketAddr> {
        self.address.filter(|_| !self.has("quic"))
    }
}

/// Returns the other address that accepts connections to `address`, unless it is a wildcard itself.
pub(super) fn wildcard(address: SocketAddr) -> Option<SocketAddr> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    (address.ip() != any).then(|| SocketAddr::new(any, address.port()))
}

/// Whether the proxy can't bind both addresses.
pub(super) fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    a == b || wildcard(a) == Some(b) || wildcard(b) == Some(a)
}

/// Whether connections to `target`, a host with an optional port, arrive at the address `bound`.
pub(super) fn reaches(target: &str, bound: SocketAddr) -> bool {
    address(target)
        .is_some_and(|it| it == bound || (it.ip().is_loopback() && wildcard(it) == Some(bound)))
}

pub(super) fn address(text: &str) -> Option<SocketAddr> {
    if let Ok(port) = text.parse::<u16>() {
        return Some((Ipv4Addr::UNSPECIFIED, port).into());
    }
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, HTTP_PORT),
    };
    let ip: IpAddr = match host {
        "*" => Ipv4Addr::UNSPECIFIED.into(),
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => host.trim_matches(['[', ']']).parse().ok()?,
    };
    Some((ip, port).into())
}
