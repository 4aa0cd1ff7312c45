//! Decides which local processes may connect, based on credentials from the kernel.

use std::io;
use std::os::fd::AsFd;

use keycore_audit::Peer;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;

/// A process of this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// 0 if the process is not visible in this one's pid namespace: a client in another container.
    pub(crate) pid: u32,
}

impl From<Process> for Peer {
    fn from(Process { uid, gid, pid }: Process) -> Self {
        Self::Local { uid, gid, pid }
    }
}

/// The users whose processes may connect to the engine: root, the engine's own user, and those of
/// `allow-uids`.
#[derive(Debug, Clone)]
pub(crate) struct PeerFilter {
    engine_uid: u32,
    allowed: Vec<u32>,
    /// The uid that the kernel reports for all users who are not mapped in this container.
    overflow_uid: Option<u32>,
}

impl PeerFilter {
    /// Creates a filter for an engine that runs as user `engine_uid`. `overflow_uid` is the result
    /// of [`overflow_uid`].
    pub(crate) fn new(engine_uid: u32, allow_uids: &[u32], overflow_uid: Option<u32>) -> Self {
        let mut allowed = vec![0, engine_uid];
        allowed.extend_from_slice(allow_uids);
        allowed.sort_unstable();
        allowed.dedup();
        Self { engine_uid, allowed, overflow_uid }
    }

    /// Whether `uid` is root or the engine's own user, who could also stop the engine.
    pub(crate) fn is_operator(&self, uid: u32) -> bool {
        uid == 0 || uid == self.engine_uid
    }

    /// Whether a process of user `uid` may connect.
    pub(crate) fn allows(&self, uid: u32) -> bool {
        self.allowed.binary_search(&uid).is_ok() && !self.is_ambiguous(uid)
    }

    /// Whether `uid` may stand for any user who is not mapped in this container. The engine's own
    /// uid is still accepted, because the socket's permissions exclude the others.
    pub(crate) fn is_ambiguous(&self, uid: u32) -> bool {
        self.overflow_uid == Some(uid) && uid != self.engine_uid
    }
}

/// Returns the uid that the kernel reports for users who are not mapped in this process's user
/// namespace (`overflowuid`, proc(5)), or `None` if all users are mapped. Must be called before the
/// sandbox restricts file access.
pub(crate) fn overflow_uid() -> Option<u32> {
    const OVERFLOW_UID: u32 = 65_534;
    let map = std::fs::read_to_string("/proc/self/uid_map").ok()?;
    if maps_all_users(&map) {
        return None;
    }
    let configured = std::fs::read_to_string("/proc/sys/kernel/overflowuid").ok();
    Some(configured.and_then(|text| text.trim().parse().ok()).unwrap_or(OVERFLOW_UID))
}

/// Whether a uid_map covers all users. The third field of each line is a count
/// (user_namespaces(7)).
fn maps_all_users(uid_map: &str) -> bool {
    let counts =
        uid_map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
    counts.sum::<u64>() >= u64::from(u32::MAX)
}

/// Returns the credentials that the peer had when it called `connect` (SO_PEERCRED, unix(7)).
/// Nothing else about the process is available, because the sandbox blocks /proc.
pub(crate) fn credentials(socket: &impl AsFd) -> io::Result<Process> {
    let credentials = getsockopt(socket, PeerCredentials)?;
    Ok(Process {
        uid: credentials.uid(),
        gid: credentials.gid(),
        pid: credentials.pid().unsigned_abs(),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn only_root_the_engines_user_and_listed_users_may_connect() {
        let filter = PeerFilter::new(990, &[1000, 33], None);
        for uid in [0, 990, 1000, 33] {
            assert!(filter.allows(uid), "{uid}");
        }
        for uid in [1, 32, 34, 989, 999, u32::MAX] {
            assert!(!filter.allows(uid), "{uid}");
        }
    }

    #[test]
    fn the_overflow_uid_is_refused_in_a_container() {
        let filter = PeerFilter::new(990, &[65_534, 1000], Some(65_534));
        assert!(!filter.allows(65_534));
        assert!(filter.allows(1000) && filter.allows(0) && filter.allows(990));
        assert!(PeerFilter::new(65_534, &[], Some(65_534)).allows(65_534));
        // Outside of containers it is an ordinary user.
        assert!(PeerFilter::new(990, &[65_534], None).allows(65_534));
    }

    #[test]
    fn a_partial_uid_map_is_detected() {
        assert!(maps_all_users("         0          0 4294967295\n"));
        assert!(maps_all_users("0 0 1000\n1000 1000 4294966295\n"));
        assert!(!maps_all_users("0 1000 1\n1 100000 65536\n"));
        assert!(!maps_all_users("0 0 1\n"));
    }

    #[test]
    fn credentials_are_those_of_the_other_end() {
        let (one, _other) = UnixStream::pair().unwrap();
        let peer = credentials(&one).unwrap();
        assert_eq!(peer.pid, std::process::id());
        assert_eq!(peer.uid, rustix::process::getuid().as_raw());
    }
}
