//! Creates the services' system users, and gives them their files.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::files;
use super::program::{command, query, run};
use super::trust::{Kind, Owners};
use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;

const MANUAL_ADVICE: &str = "create the user as in section 1 of docs/operations.md";

impl Account {
    /// Finds or creates the user, and adds it to the group of `member_of`.
    pub(crate) fn ensure(
        name: &'static str,
        member_of: Option<&Self>,
        context: &Context,
    ) -> Result<Self, CliError> {
        if Self::find(name).is_some() {
            context.kept(format_args!("system user {name}"));
        } else {
            let has_group = query("getent", &["group", name]).is_some();
            let group: &[&str] = if has_group { &["--gid", name] } else { &["--user-group"] };
            let mut add = command("useradd");
            add.args(["--system", "--shell", "/usr/sbin/nologin"]).args(group).arg(name);
            run(&mut add, MANUAL_ADVICE)?;
            context.created(format_args!("system user {name}"));
        }
        let mut account = Self::find(name).ok_or_else(|| {
            CliError::setup(
                CliError::REFUSED,
                format!("id(1) can't find the user {name}"),
                MANUAL_ADVICE,
            )
        })?;
        if let Some(other) = member_of.filter(|other| !account.groups.contains(&other.gid)) {
            account.join_group(other.gid, context)?;
            account.groups.push(other.gid);
        }
        Ok(account)
    }

    /// Adds the user to a group, unless it is a member. Only new processes are affected.
    pub(crate) fn join_group(&self, gid: u32, context: &Context) -> Result<(), CliError> {
        if self.groups.contains(&gid) {
            return Ok(());
        }
        let number = gid.to_string();
        run(command("usermod").args(["--append", "--groups", &number, self.name]), MANUAL_ADVICE)?;
        let entry = query("getent", &["group", &number]).unwrap_or(number);
        let group = entry.split(':').next().unwrap_or_default();
        context.created(format_args!("membership of {} in group {group}", self.name));
        Ok(())
    }

    /// Returns the start of a command line that runs a program as this user.
    pub(crate) fn setpriv_arguments(&self) -> [&'static str; 7] {
        let name = self.name;
        ["setpriv", "--reuid", name, "--regid", name, "--init-groups", "--no-new-privs"]
    }

    /// Returns the users who may own the state of this user's service.
    pub(crate) fn owners(&self) -> Owners {
        Owners::operators().with_service(self.uid)
    }

    /// Creates a directory that belongs to this user. A non-empty one is only checked.
    pub(crate) fn ensure_directory(&self, path: &Path, mode: u32) -> Result<(), CliError> {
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
    pub(crate) fn chown_from_root(&self, path: &Path, kind: Kind) -> Result<(), CliError> {
        self.owners().chown_from_root(path, kind, (self.uid, self.gid))
    }
}
