//! Inspects the TCP ports of this machine.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

pub(crate) const HTTP: u16 = 80;
pub(crate) const HTTPS: u16 = 443;

/// The kernel's tables of sockets, and two of their states: see `proc_net(5)`.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
const TCP_ESTABLISHED: &str = "01";
const TCP_LISTEN: &str = "0A";

/// Returns the wildcard addresses for a port: IPv4, and IPv6 if the kernel supports it.
pub(crate) fn wildcard_addresses(port: u16) -> Vec<SocketAddr> {
    let mut addresses = vec![(Ipv4Addr::UNSPECIFIED, port).into()];
    if TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() {
        addresses.push((Ipv6Addr::UNSPECIFIED, port).into());
    }
    addresses
}

pub(crate) fn is_in_use(address: &SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Returns whether a process of this user listens on a port. Unlike a pid file, this is also
/// correct after a reboot and for a manually started process.
pub(crate) fn has_listener(uid: u32, port: u16) -> bool {
    let uid = uid.to_string();
    let port = format!(":{port:04X}");
    let tables = TABLES.map(std::fs::read_to_string);
    tables.iter().flatten().flat_map(|table| table.lines()).any(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, local, _, TCP_LISTEN, _, _, _, owner, ..] = fields[..] else { return false };
        local.ends_with(&port) && owner == uid
    })
}

/// Returns the number of other hosts that have a connection to a port of this machine.
pub(crate) fn connected_hosts(port: u16) -> usize {
    let port = format!(":{port:04X}");
    let tables = TABLES.map(std::fs::read_to_string);
    let mut hosts = BTreeSet::new();
    for line in tables.iter().flatten().flat_map(|table| table.lines()) {
        let fields: Vec<_> = line.split_whitespace().collect();
        if let [_, local, remote, TCP_ESTABLISHED, ..] = fields[..]
            && let Some(own) = local.strip_suffix(&port)
            && let Some((host, _)) = remote.split_once(':')
            && host != own
        {
            hosts.insert(host);
        }
    }
    hosts.len()
}

pub(crate) fn to_toml(addresses: &[SocketAddr]) -> toml::Value {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().into()
}
