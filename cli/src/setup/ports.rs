//! Inspects the TCP ports of this machine.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

pub(super) const HTTP: u16 = 80;
pub(super) const HTTPS: u16 = 443;

/// Returns the wildcard addresses for a port: IPv4, and IPv6 if the kernel supports it.
pub(super) fn wildcard_addresses(port: u16) -> Vec<SocketAddr> {
    let mut addresses = vec![(Ipv4Addr::UNSPECIFIED, port).into()];
    if TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() {
        addresses.push((Ipv6Addr::UNSPECIFIED, port).into());
    }
    addresses
}

pub(super) fn is_in_use(address: &SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Returns whether a process of this user listens on a port. Unlike a pid file, this is also
/// correct after a reboot and for a manually started process.
pub(super) fn has_listener(uid: u32, port: u16) -> bool {
    /// `TCP_LISTEN`, in the tables of `proc_net(5)`.
    const TCP_LISTEN: &str = "0A";
    let uid = uid.to_string();
    let port = format!(":{port:04X}");
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(std::fs::read_to_string);
    tables.iter().flatten().flat_map(|table| table.lines()).any(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, local, _, TCP_LISTEN, _, _, _, owner, ..] = fields[..] else { return false };
        local.ends_with(&port) && owner == uid
    })
}

pub(super) fn to_toml(addresses: &[SocketAddr]) -> toml::Value {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().into()
}
