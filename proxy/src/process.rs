//! The process of the proxy: its start, its rights, its signals, its reloads, and the handover to
//! another process.

pub(crate) mod certificate_watch;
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

/// Why the process can't go on as another user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BecomeError {
    #[error("there is no user {0}")]
    Unknown(String),
    #[error("can't run id(1) to look up the user: {0}")]
    Id(io::Error),
    #[error("can't switch to user {0}, which requires root: {1}")]
    Denied(String, io::Error),
}

/// Makes the process go on as another user for good, with all groups of that user, and with the
/// right to listen on low ports, which the service has, too. To be called before there are other
/// threads: on Linux each thread has its own rights, and passes them on to threads that it starts.
pub(crate) fn become_user(name: &str) -> Result<(), BecomeError> {
    let numbers = |what: &str| -> Result<Vec<u32>, BecomeError> {
        // id(1) also asks a directory service, if the system is configured so.
        let told = Command::new("id").args([what, "--", name]).output().map_err(BecomeError::Id)?;
        let told = String::from_utf8_lossy(&told.stdout);
        Ok(told.split_whitespace().filter_map(|number| number.parse().ok()).collect())
    };
    let (user, group, groups) = (numbers("-u")?, numbers("-g")?, numbers("-G")?);
    let ([user], [group]) = (&user[..], &group[..]) else {
        return Err(BecomeError::Unknown(name.to_owned()));
    };
    let groups: Vec<Gid> = groups.into_iter().map(Gid::from_raw).collect();
    set_thread_groups(&groups)
        .and_then(|()| set_thread_gid(Gid::from_raw(*group)))
        .and_then(|()| set_keep_capabilities(true))
        .and_then(|()| set_thread_uid(Uid::from_raw(*user)))
        .map_err(|error| BecomeError::Denied(name.to_owned(), error.into()))?;
    let [effective, permitted] = [CapabilitySet::NET_BIND_SERVICE; 2];
    let low_ports = CapabilitySets { effective, permitted, inheritable: CapabilitySet::empty() };
    let none = CapabilitySet::empty();
    set_capabilities(None, low_ports)
        // In a container, root may lack that right.
        .or_else(|_| {
            set_capabilities(
                None,
                CapabilitySets { effective: none, permitted: none, inheritable: none },
            )
        })
        .map_err(|error| BecomeError::Denied(name.to_owned(), error.into()))
}

/// Keeps other processes of the same user, and core dumps, away from the crypto user's password and
/// the secrets of sessions (`PR_SET_DUMPABLE` 0, `RLIMIT_CORE` 0). To be called before there are
/// such secrets.
pub(crate) fn lock_down() {
    if let Err(error) = keycore_service::lockdown::protect_memory() {
        tracing::warn!(
            %error,
            "can't disable core dumps and debugger access to protect this process's secrets"
        );
    }
}

/// Lets the process open as many files as its hard limit allows. The usual soft limit of 1,024 is
/// meant for programs that call `select(2)`. Logs a warning if that is little for this many client
/// connections, each of which may need a connection to an upstream.
pub(crate) fn raise_file_limit(connections: usize) {
    const OTHERS: u64 = 256;
    let wanted =
        u64::try_from(connections).unwrap_or(u64::MAX).saturating_mul(2).saturating_add(OTHERS);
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
    fn rights_are_those_of_the_user_afterwards() {
        // This runs on a thread of its own, since the other threads keep their rights.
        let outcome = std::thread::spawn(|| {
            become_user("nobody").map(|()| rustix::process::geteuid().is_root())
        });
        match outcome.join().unwrap() {
            Ok(is_root) => assert!(!is_root),
            Err(error) => assert!(matches!(error, BecomeError::Denied(..)), "{error}"),
        }
    }

    #[test]
    fn nobody_may_look_inside() {
        lock_down();
        assert_eq!(dumpable_behavior().unwrap(), DumpableBehavior::NotDumpable);
        assert_eq!(getrlimit(Resource::Core).maximum, Some(0));
    }

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_one() {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        let few = Some(maximum.unwrap_or(4096).min(4096) - 1);
        setrlimit(Resource::Nofile, Rlimit { current: few, maximum }).unwrap();
        raise_file_limit(20_000);
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    }
}
