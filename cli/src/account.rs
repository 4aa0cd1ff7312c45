//! The system users that the services run as.

use std::process::Command;

use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_uid};

use crate::error::CliError;

/// A fixed `$PATH`, because after `su` without a dash, root's lacks the directory of `useradd`.
pub(crate) const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A system user, with a group of the same name.
pub(crate) struct Account {
    pub(crate) name: &'static str,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
}

impl Account {
    /// Looks the user up with id(1), which also covers directory services.
    pub(crate) fn find(name: &'static str) -> Option<Self> {
        let id = |option| -> Option<Vec<u32>> {
            let mut id = Command::new("id");
            let output = id.env_clear().env("PATH", SYSTEM_PATH).args([option, name]).output();
            let text = String::from_utf8(output.ok()?.stdout).ok()?;
            text.split_whitespace().map(|number| number.parse().ok()).collect()
        };
        Some(Self { name, uid: *id("-u")?.first()?, gid: *id("-g")?.first()?, groups: id("-G")? })
    }

    /// Runs `work` on a thread with this user's uid, so that the engines see it as the peer.
    ///
    /// On Linux each thread has its own credentials. Only the effective uid changes, so that
    /// processes of this user can neither signal nor trace `hsm`.
    pub(crate) fn impersonate<T: Send>(
        &self,
        work: impl FnOnce() -> Result<T, CliError> + Send,
    ) -> Result<T, CliError> {
        let groups: Vec<_> = self.groups.iter().copied().map(Gid::from_raw).collect();
        let as_user = || {
            set_thread_groups(&groups)
                .and_then(|()| set_thread_res_uid(None, Uid::from_raw(self.uid), None))
                .map_err(|error| {
                    CliError::setup(
                        CliError::PERMISSION,
                        format!("can't switch to user {}: {error}", self.name),
                        "in a container, root needs CAP_SETUID and CAP_SETGID",
                    )
                })?;
            // Changing the uid has reset the dumpable flag.
            let _ = keycore_service::lockdown::protect_memory();
            work()
        };
        std::thread::scope(|scope| scope.spawn(as_user).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
