//! The system users that the services run as.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_uid};

use super::files;
use super::program::{command, query, run};
use super::report::Report;
use super::trust::{Kind, Owners};
use crate::error::CliError;

const MANUAL_ADVICE: &str = "create the user as in section 1 of docs/operations.md";

/// A system user, with a group of the same name.
pub(super) struct Account {
    pub(super) name: &'static str,
    pub(super) uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl Account {
    /// Finds or creates the user, and adds it to the group of `member_of`.
    pub(super) fn ensure(
        name: &'static str,
        member_of: Option<&Self>,
        report: &Report,
    ) -> Result<Self, CliError> {
        if Self::find(name).is_some() {
            report.kept(format_args!("system user {name}"));
        } else {
            let has_group = query("getent", &["group", name]).is_some();
            let group: &[&str] = if has_group { &["--gid", name] } else { &["--user-group"] };
            let mut add = command("useradd");
            add.args(["--system", "--shell", "/usr/sbin/nologin"]).args(group).arg(name);
            run(&mut add, MANUAL_ADVICE)?;
            report.created(format_args!("system user {name}"));
        }
        let mut account = Self::find(name).ok_or_else(|| {
            CliError::setup(
                CliError::REFUSED,
                format!("id(1) can't find the user {name}"),
                MANUAL_ADVICE,
            )
        })?;
        if let Some(other) = member_of.filter(|other| !account.groups.contains(&other.gid)) {
            account.join_group(other.gid, report)?;
            account.groups.push(other.gid);
        }
        Ok(account)
    }

    /// Adds the user to a group, unless it is a member. Only new processes are affected.
    pub(super) fn join_group(&self, gid: u32, report: &Report) -> Result<(), CliError> {
        if self.groups.contains(&gid) {
            return Ok(());
        }
        let number = gid.to_string();
        run(command("usermod").args(["--append", "--groups", &number, self.name]), MANUAL_ADVICE)?;
        let entry = query("getent", &["group", &number]).unwrap_or(number);
        let group = entry.split(':').next().unwrap_or_default();
        report.created(format_args!("membership of {} in group {group}", self.name));
        Ok(())
    }

    /// Returns the start of a command line that runs a program as this user.
    pub(super) fn setpriv_arguments(&self) -> [&'static str; 7] {
        let name = self.name;
        ["setpriv", "--reuid", name, "--regid", name, "--init-groups", "--no-new-privs"]
    }

    /// Looks the user up with id(1), which also covers directory services.
    pub(super) fn find(name: &'static str) -> Option<Self> {
        let id = |option| query("id", &[option, name]);
        Some(Self {
            name,
            uid: id("-u")?.parse().ok()?,
            gid: id("-g")?.parse().ok()?,
            groups: id("-G")?.split(' ').filter_map(|number| number.parse().ok()).collect(),
        })
    }

    /// Returns the users who may own the state of this user's service.
    pub(super) fn owners(&self) -> Owners {
        Owners::operators().with_service(self.uid)
    }

    /// Creates a directory that belongs to this user. A non-empty one is only checked.
    pub(super) fn ensure_directory(&self, path: &Path, mode: u32) -> Result<(), CliError> {
        if self.owners().check(path, Kind::Directory)?.is_none() && !files::exists(path) {
            fs::create_dir_all(path.parent().unwrap_or(path))
                .and_then(|()| DirBuilder::new().mode(mode).create(path))
                .map_err(files::unwritable(path))?;
        }
        let is_empty = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
        if is_empty {
            self.chown_from_root(path, Kind::Directory)
        } else {
            self.owners().check(path, Kind::Directory).map(drop)
        }
    }

    /// Transfers a file to this user if it belongs to root.
    pub(super) fn chown_from_root(&self, path: &Path, kind: Kind) -> Result<(), CliError> {
        self.owners().chown_from_root(path, kind, (self.uid, self.gid))
    }

    /// Runs `work` on a thread with this user's uid, so that the engines see it as the peer.
    ///
    /// On Linux each thread has its own credentials. Only the effective uid changes, so that
    /// processes of this user can neither signal nor trace `hsm`.
    pub(super) fn impersonate<T: Send>(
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
