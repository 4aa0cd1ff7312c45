//! The TCP ports of this machine.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

pub(super) const HTTPS: u16 = 443;

/// A port at all addresses of IPv4, and of IPv6 if the kernel has it.
pub(super) fn everywhere(port: u16) -> Vec<SocketAddr> {
    let mut addresses = vec![(Ipv4Addr::UNSPECIFIED, port).into()];
    if TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() {
        addresses.push((Ipv6Addr::UNSPECIFIED, port).into());
    }
    addresses
}

pub(super) fn is_taken(address: &SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Whether a process of this user listens at a port. Unlike a file with a process id, this is also
/// right after a reboot, and for a process that the operator has started.
pub(super) fn is_held_by(uid: u32, port: u16) -> bool {
    /// `TCP_LISTEN`, in the tables of `proc_net(5)`.
    const LISTENS: &str = "0A";
    let (uid, port) = (uid.to_string(), format!(":{port:04X}"));
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(std::fs::read_to_string);
    tables.iter().flatten().flat_map(|table| table.lines()).any(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, local, _, LISTENS, _, _, _, owner, ..] = fields[..] else { return false };
        local.ends_with(&port) && owner == uid
    })
}

pub(super) fn to_toml(addresses: &[SocketAddr]) -> toml::Value {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().into()
}
