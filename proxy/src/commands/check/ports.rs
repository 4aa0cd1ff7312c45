//! Finds out whether a port that is in use belongs to a running proxy, from `proc(5)`.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::geteuid;

const SOCKET_UNIT: &str = "hsm-proxy.socket";
const ENABLED_SOCKETS: &str = "/etc/systemd/system/sockets.target.wants";

/// The program that has bound an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    /// A running proxy, or its socket unit.
    Proxy,
    /// It can't be seen from here, for example because it is in another container.
    Unknown,
    Other,
}

#[derive(Clone, Copy)]
pub(super) enum Transport {
    Tcp,
    Udp,
}

/// A bound socket.
struct Socket {
    address: SocketAddr,
    uid: u32,
    inode: u64,
}

/// Returns the holders of the bound addresses that `is_wanted` selects.
pub(super) fn holders(
    transport: Transport,
    is_wanted: impl Fn(SocketAddr) -> bool,
) -> Vec<(SocketAddr, Holder)> {
    // The states are `TCP_LISTEN`, and `TCP_CLOSE` for a UDP socket that is not connected.
    let (name, state) = match transport {
        Transport::Tcp => ("tcp", "0A"),
        Transport::Udp => ("udp", "07"),
    };
    // The unit's sandbox hides /proc/net.
    let tables =
        ["", "6"].map(|suffix| fs::read_to_string(format!("/proc/self/net/{name}{suffix}")));
    let lines = tables.iter().flatten().flat_map(|table| table.lines());
    let mut sockets: Vec<_> = lines.filter_map(|line| Socket::parse(line, state)).collect();
    sockets.retain(|socket| is_wanted(socket.address));
    // Each worker has a socket of its own.
    sockets.sort_by_key(|socket| socket.address);
    sockets.dedup_by_key(|socket| socket.address);
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes: Vec<_> = entries.map(|entry| entry.path()).collect();
    sockets.iter().map(|socket| (socket.address, socket.holder(&processes))).collect()
}

impl Socket {
    fn parse(line: &str, wanted_state: &str) -> Option<Self> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, local, _, state, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
        let (ip, port) = local.split_once(':').filter(|_| state == wanted_state)?;
        // The address is printed as 32-bit words in the machine's byte order.
        let mut bytes = Vec::new();
        for start in (0..ip.len()).step_by(8) {
            bytes.extend(u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
        }
        let ip: IpAddr = crate::certs::chain::ip_address(&bytes)?;
        let address = SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?);
        Some(Self { address, uid: uid.parse().ok()?, inode: inode.parse().ok()? })
    }

    /// `processes` are directories in `/proc`.
    fn holder(&self, processes: &[PathBuf]) -> Holder {
        let visible: Vec<_> =
            processes.iter().filter(|process| self.is_open_in(process) == Some(true)).collect();
        if visible.iter().any(|process| is_proxy(process)) {
            return Holder::Proxy;
        }
        // systemd keeps a copy of each socket that it passes to a proxy or stores for one.
        if visible.iter().any(|process| !is_systemd(process)) {
            return Holder::Other;
        }
        // Only root can list a proxy's descriptors, so other users compare the socket's owner.
        let may_hold = |process: &PathBuf| {
            is_proxy(process)
                && self.is_open_in(process).is_none()
                && uid_of(process) == Some(self.uid)
        };
        if processes.iter().any(may_hold) {
            Holder::Proxy
        } else if self.uid == 0 && has_socket_unit() {
            // Other users can't see whether another of root's servers holds the socket.
            let is_units = geteuid().is_root() || socket_unit_lists(self.address.port());
            if is_units { Holder::Proxy } else { Holder::Unknown }
        } else if visible.is_empty() && self.uid == geteuid().as_raw() {
            Holder::Unknown
        } else {
            Holder::Other
        }
    }

    /// Returns `None` if the descriptors of the process can't be read.
    fn is_open_in(&self, process: &Path) -> Option<bool> {
        let wanted = PathBuf::from(format!("socket:[{}]", self.inode));
        let descriptors = fs::read_dir(process.join("fd")).ok()?.flatten();
        let mut targets = descriptors.filter_map(|entry| entry.path().read_link().ok()).peekable();
        targets.peek()?;
        Some(targets.any(|target| target == wanted))
    }
}

fn is_proxy(process: &Path) -> bool {
    let line = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
    let mut arguments = line.split('\0');
    let program = arguments.next().and_then(|path| path.rsplit('/').next());
    program.is_some_and(|name| name.starts_with("hsm-proxy"))
        && matches!(arguments.next(), Some("run" | "dev"))
}

fn is_systemd(process: &Path) -> bool {
    fs::read_to_string(process.join("comm")).is_ok_and(|name| name == "systemd\n")
}

fn uid_of(process: &Path) -> Option<u32> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    ids.split_whitespace().next()?.parse().ok()
}

/// Whether the socket unit is enabled or active. Without D-Bus, only root can ask systemd.
fn has_socket_unit() -> bool {
    Path::new(ENABLED_SOCKETS).join(SOCKET_UNIT).is_symlink()
        || Command::new("systemctl")
            .args(["is-active", SOCKET_UNIT])
            .output()
            .is_ok_and(|output| output.status.success())
}

/// Whether the file of the enabled socket unit names this port.
fn socket_unit_lists(port: u16) -> bool {
    let unit = fs::read_to_string(Path::new(ENABLED_SOCKETS).join(SOCKET_UNIT)).unwrap_or_default();
    unit.lines()
        .filter_map(|line| line.strip_prefix("Listen")?.rsplit([':', '=']).next())
        .any(|listed| listed.trim().parse() == Ok(port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hidden_proxy_does_not_explain_the_port_of_another_program() {
        // Root sees the descriptors of a real proxy, so these imitate another user's view of /proc.
        let directory = tempfile::tempdir().unwrap();
        let [proxy, systemd, nginx] = ["hsm-proxy", "systemd", "nginx"].map(|name| {
            let process = directory.path().join(name);
            fs::create_dir(&process).unwrap();
            fs::write(process.join("cmdline"), format!("{name}\0run\0")).unwrap();
            fs::write(process.join("comm"), format!("{name}\n")).unwrap();
            fs::write(process.join("status"), "Uid:\t1000\n").unwrap();
            process
        });
        for process in [&systemd, &nginx] {
            fs::create_dir(process.join("fd")).unwrap();
            std::os::unix::fs::symlink("socket:[7]", process.join("fd/3")).unwrap();
        }
        let socket = Socket { address: ([127, 0, 0, 1], 443).into(), uid: 1000, inode: 7 };
        assert_eq!(socket.holder(&[proxy.clone(), nginx]), Holder::Other);
        assert_eq!(socket.holder(&[proxy.clone(), systemd.clone()]), Holder::Proxy);
        assert_eq!(socket.holder(&[proxy]), Holder::Proxy);
        assert_eq!(socket.holder(&[systemd]), Holder::Other);
    }
}
