//! Process management: start-up, privileges, signals, reloads and binary upgrades.

pub(crate) mod certificate_watch;
pub(crate) mod control;
pub(crate) mod notify;
pub(crate) mod proxy;
pub(crate) mod reload;
mod shared_limits;
pub(crate) mod upgrade;

use std::io;
use std::process::Command;

use rustix::process::{Gid, Uid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, set_capabilities, set_keep_capabilities, set_thread_gid,
    set_thread_groups, set_thread_uid,
};

/// The open files that the proxy needs besides its connections.
pub(crate) const RESERVED_FILES: u16 = 256;

/// An error switching to another user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SwitchUserError {
    #[error("there is no user {0}")]
    Unknown(String),
    #[error("can't run id(1) to look up the user: {0}")]
    Id(io::Error),
    #[error("can't switch to user {0}, which requires root: {1}")]
    Denied(String, io::Error),
}

/// Permanently switches to another user and its groups, keeping only `CAP_NET_BIND_SERVICE`, which
/// the service also has.
///
/// Must be called before other threads are started: on Linux, credentials are per thread and are
/// inherited by new threads.
pub(crate) fn become_user(name: &str) -> Result<(), SwitchUserError> {
    let user = query_ids(name, "-u")?;
    let group = query_ids(name, "-g")?;
    let groups = query_ids(name, "-G")?;
    let ([user], [group]) = (&user[..], &group[..]) else {
        return Err(SwitchUserError::Unknown(name.to_owned()));
    };
    let groups: Vec<Gid> = groups.into_iter().map(Gid::from_raw).collect();
    set_thread_groups(&groups)
        .and_then(|()| set_thread_gid(Gid::from_raw(*group)))
        .and_then(|()| set_keep_capabilities(true))
        .and_then(|()| set_thread_uid(Uid::from_raw(*user)))
        .map_err(|error| SwitchUserError::Denied(name.to_owned(), error.into()))?;
    let [effective, permitted] = [CapabilitySet::NET_BIND_SERVICE; 2];
    let low_ports = CapabilitySets { effective, permitted, inheritable: CapabilitySet::empty() };
    let none = CapabilitySet::empty();
    set_capabilities(None, low_ports)
        // In a container, root may lack this capability.
        .or_else(|_| {
            set_capabilities(
                None,
                CapabilitySets { effective: none, permitted: none, inheritable: none },
            )
        })
        .map_err(|error| SwitchUserError::Denied(name.to_owned(), error.into()))
}

/// Whether the user `name` exists, and this process runs as somebody else.
pub(crate) fn is_other_user(name: &str) -> bool {
    let own = rustix::process::geteuid().as_raw();
    query_ids(name, "-u").is_ok_and(|ids| ids.iter().any(|&uid| uid != own))
}

/// Returns the ids that id(1) prints for a user with `flag`; none if there is no such user.
fn query_ids(name: &str, flag: &str) -> Result<Vec<u32>, SwitchUserError> {
    // id(1) also consults directory services, if the system is configured to use them.
    let output =
        Command::new("id").args([flag, "--", name]).output().map_err(SwitchUserError::Id)?;
    let output = String::from_utf8_lossy(&output.stdout);
    Ok(output.split_whitespace().filter_map(|number| number.parse().ok()).collect())
}

/// Disables core dumps and debugger access (`RLIMIT_CORE` 0, `PR_SET_DUMPABLE` 0) to protect the
/// crypto user's password and session secrets. Must be called before any secret is loaded.
pub(crate) fn lock_down() {
    if let Err(error) = keycore_service::lockdown::protect_memory() {
        tracing::warn!(
            %error,
            "can't disable core dumps and debugger access to protect this process's secrets"
        );
    }
}

/// Raises the open file limit to the hard limit. The usual soft limit of 1,024 exists only for
/// `select(2)`. Warns if the result is too low for `connections` clients, each of which may need an
/// upstream connection.
pub(crate) fn raise_file_limit(connections: usize) {
    let wanted = u64::try_from(connections)
        .unwrap_or(u64::MAX)
        .saturating_mul(2)
        .saturating_add(RESERVED_FILES.into());
    let limit = keycore_files::raise_open_files(u64::MAX);
    if limit < wanted {
        tracing::warn!(
            limit,
            "limits.connections = {connections} may need {wanted} open files; raise RLIMIT_NOFILE \
             (systemd: LimitNOFILE)"
        );
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{
        DumpableBehavior, Resource, Rlimit, dumpable_behavior, getrlimit, setrlimit,
    };

    use super::*;

    #[test]
    fn an_unknown_user_is_named() {
        let error = become_user("nobody-of-this-name").unwrap_err();
        assert_eq!(error.to_string(), "there is no user nobody-of-this-name");
    }

    #[test]
    fn switching_user_drops_root() {
        // Use a separate thread, so that the other tests keep their credentials.
        let outcome = std::thread::spawn(|| {
            become_user("nobody").map(|()| rustix::process::geteuid().is_root())
        });
        match outcome.join().unwrap() {
            Ok(is_root) => assert!(!is_root),
            Err(error) => assert!(matches!(error, SwitchUserError::Denied(..)), "{error}"),
        }
    }

    #[test]
    fn lock_down_disables_dumps() {
        lock_down();
        assert_eq!(dumpable_behavior().unwrap(), DumpableBehavior::NotDumpable);
        assert_eq!(getrlimit(Resource::Core).maximum, Some(0));
    }

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_one() {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        let lowered = Some(maximum.unwrap_or(4096).min(4096) - 1);
        setrlimit(Resource::Nofile, Rlimit { current: lowered, maximum }).unwrap();
        raise_file_limit(20_000);
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    }
}
