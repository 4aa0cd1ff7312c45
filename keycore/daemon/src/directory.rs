//! The directories and small files of a running engine: permissions, pid files, locks.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;

use crate::config::{Config, SocketAccess};
use crate::exit::StartError;

/// A directory named in the configuration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Directory<'a> {
    path: &'a Path,
    /// The mode that it is created with.
    mode: u32,
    /// The most permissive mode that is accepted.
    max_mode: u32,
}

/// Returns the directories without which an engine can't start.
pub(crate) fn all(config: &Config) -> impl Iterator<Item = Directory<'_>> {
    // systemd creates this directory with a fixed mode (`RuntimeDirectoryMode=`) regardless of
    // `socket-access`, so group access is always accepted. The group can only list names, because
    // each socket has its own permissions.
    let access = if config.has_link_user() { SocketAccess::Group } else { config.socket_access };
    let mode = access.directory_mode();
    let sockets = Directory {
        path: &config.socket_dir,
        mode,
        max_mode: SocketAccess::Group.directory_mode(),
    };
    [Directory::private(&config.state_dir), sockets].into_iter()
}

impl<'a> Directory<'a> {
    /// Describes a directory that only its owner may access.
    pub(crate) fn private(path: &'a Path) -> Self {
        Self { path, mode: 0o700, max_mode: 0o700 }
    }

    /// Creates the directory and its parents if they are missing, and validates it with
    /// [`Directory::check`].
    pub(crate) fn prepare(&self) -> Result<(), StartError> {
        if !self.check()? {
            self.create()?;
            self.check()?;
        }
        Ok(())
    }

    /// Returns whether the directory exists. Fails if its mode is too permissive, or if it belongs
    /// to neither this user nor root. Changes nothing.
    pub(crate) fn check(&self) -> Result<bool, StartError> {
        let path = self.path;
        match fs::symlink_metadata(path) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(StartError::io("inspect", path)(error)),
        }
        let metadata = fs::metadata(path).map_err(StartError::io("inspect", path))?;
        if !metadata.is_dir() {
            return Err(StartError::NotADirectory { path: path.to_owned() });
        }
        let engine = rustix::process::geteuid().as_raw();
        if metadata.uid() != engine && metadata.uid() != 0 {
            return Err(StartError::ForeignOwner {
                path: path.to_owned(),
                owner: metadata.uid(),
                engine,
            });
        }
        let mode = metadata.mode() & 0o7777;
        if mode & 0o077 & !self.max_mode != 0 {
            return Err(StartError::TooOpen {
                path: path.to_owned(),
                mode,
                expected_mode: self.mode,
            });
        }
        Ok(true)
    }

    /// The path of the directory.
    pub(crate) fn path(&self) -> &Path {
        self.path
    }

    /// Returns a note if the permissions exclude users whom the configuration allows.
    pub(crate) fn restrictive_mode_note(&self) -> Option<String> {
        let actual = fs::metadata(self.path).ok()?.mode() & 0o777;
        let path = self.path.display();
        (self.mode & !actual != 0).then(|| {
            format!(
                "{path} has mode {actual:04o}, which denies access to users that the \
                 configuration allows; run: chmod {:04o} {}",
                self.mode,
                keycore_files::shell_path(self.path)
            )
        })
    }

    fn create(&self) -> Result<(), StartError> {
        let path = self.path;
        match DirBuilder::new().recursive(true).mode(0o700).create(path) {
            // Another replica may have created it meanwhile: `prepare` checks it like any other.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(StartError::io("create the directory", path)(error)),
            // The umask has removed the group's permissions: set those that the configuration asks
            // for.
            Ok(()) => fs::set_permissions(path, Permissions::from_mode(self.mode))
                .map_err(StartError::io("set the permissions of", path)),
        }
    }
}

/// A file that holds this process's id while it serves; removed when dropped.
#[derive(Debug)]
pub(crate) struct PidFile {
    path: PathBuf,
}

impl PidFile {
    /// Writes the file atomically: a reader sees the whole process id or no file.
    pub(crate) fn write(path: PathBuf) -> Result<Self, StartError> {
        let temp_path = path.with_extension("pid.new");
        let written = (|| {
            let mut file = keycore_files::open_regular(
                &temp_path,
                OpenOptions::new().write(true).create(true).truncate(true).mode(0o644),
            )?;
            writeln!(file, "{}", std::process::id())?;
            fs::rename(&temp_path, &path)
        })();
        written.map_err(StartError::io("write", &path))?;
        Ok(Self { path })
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        remove_pid_file(&self.path, std::process::id());
    }
}

/// Returns the process id in a pid file.
pub(crate) fn read_pid(path: &Path) -> Option<u32> {
    keycore_files::read_to_string(path, keycore_files::MAX_STATE_FILE).ok()?.trim().parse().ok()
}

/// Removes the pid file at `path` if it still contains `pid`. A stale file could make an operator
/// kill an unrelated process that has reused the id.
pub(crate) fn remove_pid_file(path: &Path, pid: u32) {
    if read_pid(path) == Some(pid) {
        let _already_gone = fs::remove_file(path);
    }
}

/// A file lock that keeps a second process of the same kind out of a directory. The kernel releases
/// it when this process exits, even after a crash.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

impl Lock {
    /// How long to wait for a previous process that is shutting down and still holds the lock.
    /// Longer than a drain takes.
    const TIMEOUT: Duration = Duration::from_secs(8);
    const RETRY_INTERVAL: Duration = Duration::from_millis(50);

    /// Acquires the lock at `path`, or returns `None` if another process holds it.
    pub(crate) fn try_acquire(path: &Path) -> Result<Option<Self>, StartError> {
        let file = Self::open(path)?;
        loop {
            match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(Some(Self { _file: file })),
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
                Err(error) => return Err(StartError::io("lock", path)(error.into())),
            }
        }
    }

    /// Acquires the lock at `path`, waiting up to [`Self::TIMEOUT`] for a previous holder. `role`
    /// names the kind of process in messages.
    pub(crate) fn acquire(path: &Path, role: &str) -> Result<Self, StartError> {
        let file = Self::open(path)?;
        let deadline = Instant::now() + Self::TIMEOUT;
        let mut has_logged = false;
        loop {
            match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(Self { _file: file }),
                Err(rustix::io::Errno::INTR) => {}
                // flock(2) has no timeout, so this polls.
                Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < deadline => {
                    if !has_logged {
                        tracing::info!(
                            "waiting for the previous {role}{} to exit",
                            describe_holder(path)
                        );
                        has_logged = true;
                    }
                    std::thread::sleep(Self::RETRY_INTERVAL);
                }
                Err(rustix::io::Errno::WOULDBLOCK) => {
                    let role = role.to_owned();
                    let holder = describe_holder(path);
                    return Err(StartError::Running { role, holder, path: path.to_owned() });
                }
                Err(error) => return Err(StartError::io("lock", path)(error.into())),
            }
        }
    }

    /// Whether a process holds the lock at `path`. Does not create the file.
    pub(crate) fn is_held(path: &Path) -> bool {
        keycore_files::open_regular(path, OpenOptions::new().read(true)).is_ok_and(|file| {
            rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared)
                == Err(rustix::io::Errno::WOULDBLOCK)
        })
    }

    /// Opens or creates the lock's file, without locking it.
    pub(crate) fn open(path: &Path) -> Result<File, StartError> {
        keycore_files::open_regular(
            path,
            OpenOptions::new().write(true).create(true).truncate(false).mode(0o600),
        )
        .map_err(StartError::io("open", path))
    }
}

/// Describes the lock's holder for a message: " (process N)" from the pid file next to the lock, or
/// an empty string if there is no such file.
fn describe_holder(lock: &Path) -> String {
    let pid = read_pid(&lock.with_extension("pid"));
    pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(path: &Path, mode: u32) -> Directory<'_> {
        Directory { path, mode, max_mode: mode }
    }

    #[test]
    fn advice_quotes_the_path() {
        let root = tempfile::Builder::new().prefix("d $(id)").tempdir().unwrap();
        let quoted = format!(" '{}'", root.path().display());
        chmod(root.path(), 0o700);
        assert!(directory(root.path(), 0o750).restrictive_mode_note().unwrap().ends_with(&quoted));
        let error =
            StartError::TooOpen { path: root.path().to_owned(), mode: 0o755, expected_mode: 0o700 };
        assert!(error.to_string().ends_with(&quoted), "{error}");
    }

    fn chmod(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn creates_a_missing_directory_with_the_requested_mode() {
        let root = tempfile::tempdir().unwrap();
        for (name, mode) in [("owner", 0o700), ("group", 0o750)] {
            let path = root.path().join("parent").join(name);
            assert!(!directory(&path, mode).check().unwrap() && !path.exists());
            directory(&path, mode).prepare().unwrap();
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, mode);
            directory(&path, mode).prepare().unwrap();
        }
    }

    #[test]
    fn refuses_a_permissive_directory_and_suggests_chmod() {
        let root = tempfile::tempdir().unwrap();
        chmod(root.path(), 0o755);
        let error = directory(root.path(), 0o700).prepare().unwrap_err().to_string();
        assert!(error.contains("mode 0755") && error.contains("chmod 0700"), "{error}");
        chmod(root.path(), 0o750);
        assert!(directory(root.path(), 0o700).prepare().is_err());
        directory(root.path(), 0o750).prepare().unwrap();
    }

    #[test]
    fn the_socket_directory_may_have_the_mode_that_systemd_gives_it() {
        let root = tempfile::tempdir().unwrap();
        let socket_dir = root.path().to_owned();
        let mut config =
            Config { socket_dir, state_dir: root.path().join("state"), ..Config::default() };
        let check =
            |config: &Config| all(config).map(|directory| directory.check()).collect::<Vec<_>>();
        chmod(root.path(), 0o750);
        assert!(matches!(&check(&config)[..], [Ok(false), Ok(true)]));
        chmod(root.path(), 0o751);
        assert!(matches!(&check(&config)[..], [Ok(false), Err(StartError::TooOpen { .. })]));
        // A directory that keeps out users whom the configuration allows is reported as well.
        config.socket_access = SocketAccess::Group;
        chmod(root.path(), 0o700);
        let private: Vec<_> =
            all(&config).filter_map(|directory| directory.restrictive_mode_note()).collect();
        assert!(private.len() == 1 && private[0].contains("chmod 0750"), "{private:?}");
        chmod(root.path(), 0o750);
        assert_eq!(all(&config).find_map(|directory| directory.restrictive_mode_note()), None);
    }

    #[test]
    fn refuses_a_file_in_the_place_of_a_directory() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("file");
        fs::write(&path, "").unwrap();
        assert!(matches!(directory(&path, 0o700).prepare(), Err(StartError::NotADirectory { .. })));
    }

    #[test]
    fn the_error_names_the_lock_holder() {
        let root = tempfile::tempdir().unwrap();
        let lock = root.path().join("supervisor.lock");
        assert_eq!(describe_holder(&lock), "");
        let _pid_file = PidFile::write(root.path().join("supervisor.pid")).unwrap();
        assert_eq!(describe_holder(&lock), format!(" (process {})", std::process::id()));
    }

    #[test]
    fn a_pid_file_is_removed_on_drop_only_if_it_has_our_pid() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("engine-0.pid");
        let file = PidFile::write(path.clone()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("{}\n", std::process::id()));
        drop(file);
        assert!(!path.exists());

        let file = PidFile::write(path.clone()).unwrap();
        fs::write(&path, "1\n").unwrap();
        drop(file);
        assert!(path.exists());
    }
}
