//! Checks that no other user controls a path that `hsm setup` uses as root.
//!
//! A path is resolved one component at a time, and every directory and symbolic link on the way
//! must belong to a trusted user. No other user can then replace the file after the check.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use crate::error::CliError;

/// The kernel's limit on symbolic links in one path.
const MAX_LINKS: usize = 40;

const STICKY: u32 = 0o1000;

/// The expected type of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A regular file that only its owner can change.
    File,
    /// A regular file that only its owner can read or change.
    Secret,
    /// A directory that only its owner can change.
    Directory,
}

/// The users who may own a path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owners {
    /// The user who ran `sudo`, or else the user of this process.
    operator: u32,
    /// The operator's private group. Many distributions make new files writable by it.
    operator_group: Option<u32>,
    /// A service's user, who may own files and directories but no symbolic links.
    service: Option<u32>,
}

impl Owners {
    /// Root, and the user who ran `sudo`.
    pub(crate) fn operators() -> Self {
        let id = |name| std::env::var(name).ok()?.parse::<u32>().ok();
        let operator = id("SUDO_UID").unwrap_or_else(|| rustix::process::geteuid().as_raw());
        let operator_group = id("SUDO_GID").filter(|&gid| gid == operator && gid != 0);
        Self { operator, operator_group, service: None }
    }

    /// Also accepts the user of a service.
    pub(crate) fn with_service(self, uid: u32) -> Self {
        Self { service: Some(uid), ..self }
    }

    /// Checks `path` and all directories and links that lead to it. Returns the path without
    /// symbolic links, or `None` if it does not exist.
    pub(crate) fn check(self, path: &Path, kind: Kind) -> Result<Option<PathBuf>, CliError> {
        let unreadable = |source| CliError::Read { path: path.to_owned(), source };
        let mut rest = std::path::absolute(path).map_err(unreadable)?;
        let mut resolved = PathBuf::new();
        let mut links = 0;
        loop {
            let mut components = rest.components();
            let Some(component) = components.next() else { break };
            match component {
                Component::ParentDir => drop(resolved.pop()),
                Component::CurDir => {}
                other => resolved.push(other),
            }
            rest = components.as_path().to_owned();
            let metadata = match resolved.symlink_metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                metadata => metadata.map_err(unreadable)?,
            };
            self.check_owner(&metadata).map_err(|error| error.for_path(&resolved, path))?;
            if metadata.is_symlink() {
                links += 1;
                if links > MAX_LINKS {
                    return Err(unreadable(rustix::io::Errno::LOOP.into()));
                }
                rest = fs::read_link(&resolved).map_err(unreadable)?.join(rest);
                resolved.pop();
            } else if metadata.is_dir() && metadata.mode() & STICKY == 0 {
                // In a sticky directory, users can't replace the entries of others.
                self.check_writers(&metadata).map_err(|error| error.for_path(&resolved, path))?;
            }
        }
        let metadata = resolved.symlink_metadata().map_err(unreadable)?;
        let parent = resolved.parent().unwrap_or(&resolved).metadata().map_err(unreadable)?;
        self.check_entry(&metadata, kind, parent.mode() & 0o022 != 0)
            .map_err(|error| error.for_path(&resolved, path))?;
        Ok(Some(resolved))
    }

    /// Opens a log or lock file for reading and appending, and creates it if it is missing.
    ///
    /// Its directory may be writable by a group, as `/var/log` often is. So no link is followed,
    /// and the opened file is checked instead of the path.
    pub(crate) fn open_append(self, path: &Path, mode: u32) -> Result<File, CliError> {
        let unwritable = |source| CliError::Write { path: path.to_owned(), source };
        let flags = OFlags::RDWR | OFlags::APPEND | OFlags::CREATE;
        let file = match open_no_follow(path, flags, mode) {
            Err(_) if path.is_symlink() => return Err(TrustError::Link.for_path(path, path)),
            opened => opened.map_err(unwritable)?,
        };
        let metadata = file.metadata().map_err(unwritable)?;
        self.check_entry(&metadata, Kind::File, true)
            .map_err(|error| error.for_path(path, path))?;
        Ok(file)
    }

    /// Gives a file or directory to a service's user, if it belongs to root.
    pub(crate) fn chown_from_root(
        self,
        path: &Path,
        kind: Kind,
        (uid, gid): (u32, u32),
    ) -> Result<(), CliError> {
        let unwritable = |source| CliError::Write { path: path.to_owned(), source };
        let Some(resolved) = self.check(path, kind)? else { return Ok(()) };
        let file = open_no_follow(&resolved, OFlags::RDONLY, 0).map_err(unwritable)?;
        let metadata = file.metadata().map_err(unwritable)?;
        if metadata.uid() != 0 {
            return Ok(());
        }
        // The service may own a parent directory, and could have replaced it since the check.
        let opened = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
        if opened.map_err(unwritable)? != resolved {
            return Err(TrustError::Link.for_path(&resolved, path));
        }
        self.check_entry(&metadata, kind, true).map_err(|error| error.for_path(&resolved, path))?;
        fchown(&file, Some(uid), Some(gid)).map_err(unwritable)
    }

    /// Checks the last component. `is_shared` is true if others can add entries to its directory.
    fn check_entry(
        self,
        metadata: &Metadata,
        kind: Kind,
        is_shared: bool,
    ) -> Result<(), TrustError> {
        match kind {
            Kind::Directory if !metadata.is_dir() => return Err(TrustError::Type("a directory")),
            Kind::File | Kind::Secret if !metadata.is_file() => {
                return Err(TrustError::Type("a regular file"));
            }
            _ => {}
        }
        self.check_owner(metadata)?;
        if is_shared && metadata.is_file() && metadata.nlink() > 1 {
            return Err(TrustError::Link);
        }
        if kind == Kind::Secret && metadata.mode() & 0o077 != 0 {
            return Err(TrustError::Readable(metadata.mode() & 0o7777));
        }
        self.check_writers(metadata)
    }

    fn check_owner(self, metadata: &Metadata) -> Result<(), TrustError> {
        let uid = metadata.uid();
        let is_service = self.service == Some(uid) && !metadata.is_symlink();
        if uid == 0 || uid == self.operator || is_service {
            Ok(())
        } else {
            Err(TrustError::Owner(uid))
        }
    }

    fn check_writers(self, metadata: &Metadata) -> Result<(), TrustError> {
        let others = if self.operator_group == Some(metadata.gid()) { 0o002 } else { 0o022 };
        match metadata.mode() & others {
            0 => Ok(()),
            _ => Err(TrustError::Writable(metadata.mode() & 0o7777)),
        }
    }
}

/// The reason why a path is not trusted.
#[derive(Debug, Clone, Copy)]
enum TrustError {
    Owner(u32),
    Writable(u32),
    Readable(u32),
    Type(&'static str),
    Link,
}

impl TrustError {
    /// Returns the error for `path`, which leads through `component`.
    fn for_path(self, component: &Path, path: &Path) -> CliError {
        let (problem, advice) = match self {
            Self::Owner(uid) => (
                format!("belongs to uid {uid}"),
                "that user controls the content: use a file of your own in a directory that \
                 belongs to root, and replace any password or secret that was stored here",
            ),
            Self::Writable(mode) => (
                format!("is writable by other users (mode {mode:04o})"),
                "use another path, or check the content and remove that permission (chmod go-w)",
            ),
            Self::Readable(mode) => (
                format!("contains a secret and is open to other users (mode {mode:04o})"),
                "restrict it to its owner (chmod 600), and change it if others have read it",
            ),
            Self::Type(expected) => (format!("is not {expected}"), "move it, or use another path"),
            Self::Link => (
                "is a symbolic or hard link".to_owned(),
                "find out who created the link, then remove it",
            ),
        };
        let subject =
            if component == path { "it".to_owned() } else { component.display().to_string() };
        let problem = format!("refusing to use {}: {subject} {problem}", path.display());
        CliError::setup(CliError::PERMISSION, problem, advice)
    }
}

/// Opens a file without following a link in its last component or blocking on a FIFO.
fn open_no_follow(path: &Path, flags: OFlags, mode: u32) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::from_raw_mode(mode))?.into())
}

#[cfg(test)]
mod tests;
