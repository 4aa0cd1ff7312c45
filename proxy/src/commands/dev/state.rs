//! Layout and locking of the state directory.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_files::MAX_STATE_FILE;
use rustix::fs::{FlockOperation, OFlags, flock};
use zeroize::Zeroizing;

use super::DEFAULT_STATE_DIR;
use super::error::DevError;

/// Longest path of a Unix socket, in bytes (`unix(7)`).
const MAX_SOCKET_PATH: usize = 107;

/// Locked while `dev` runs. Other commands test it instead of `dev.lock`, where they would make a
/// starting `dev` fail.
const RUNNING_LOCK: &str = "run/running.lock";

/// The entries of a state directory, without their extensions. `cargo xtask dev` adds `kms`.
const OWN_NAMES: [&str; 8] =
    ["ca", "certificates", "engine", "kms", "localhost", "logs", "run", "secrets"];

/// The state directory of `dev`, accessible only to its owner.
#[derive(Clone)]
pub(super) struct StateDir {
    root: PathBuf,
    locks: Vec<Arc<File>>,
}

impl StateDir {
    /// Creates or opens the directory and locks it exclusively.
    pub(super) fn open(path: &Path) -> Result<Self, DevError> {
        create_private_dir(path)?;
        let root = path
            .canonicalize()
            .map_err(|source| DevError::StateDir { path: path.to_owned(), source })?;
        let run_dir = root.join("run");
        for directory in [&run_dir, &root.join("secrets"), &root.join("engine")] {
            create_private_dir(directory)?;
        }
        let socket = run_dir.join("engine-10.sock");
        if socket.as_os_str().as_bytes().len() > MAX_SOCKET_PATH {
            return Err(DevError::PathTooLong { path: socket, limit: MAX_SOCKET_PATH });
        }
        let lock = lock(&run_dir.join("dev.lock"))?;
        let state = Self { root, locks: vec![Arc::new(lock)] };
        state.hide_from_git()?;
        Ok(state)
    }

    /// Opens the directory of a `dev` that another process of this user runs.
    pub(super) fn of_running(path: &Path) -> Result<Self, DevError> {
        let is_own = |root: &PathBuf| root.metadata().is_ok_and(|it| is_private(&it));
        let root = path.canonicalize().ok().filter(|root| is_own(root) && is_running(root));
        let root = root.ok_or_else(|| DevError::NotRunning(path.to_owned()))?;
        Ok(Self { root, locks: Vec::new() })
    }

    /// Makes [`is_running`] true until this value is dropped.
    pub(super) fn mark_running(&mut self) -> Result<(), DevError> {
        let path = self.root.join(RUNNING_LOCK);
        let file = File::create(&path).and_then(|file| file.lock().map(|()| file));
        self.locks.push(Arc::new(file.map_err(|source| DevError::io(&path, source))?));
        Ok(())
    }

    /// Keeps `git add` from staging the CA's key and the secrets. If the directory also has the
    /// user's own files or `.gitignore`, only the subdirectories are hidden.
    fn hide_from_git(&self) -> Result<(), DevError> {
        const EVERYTHING: &str = "*\n";
        let file = self.root.join(".gitignore");
        let entries = fs::read_dir(&self.root).map_err(|it| DevError::io(&self.root, it))?;
        let has_only_state = entries.flatten().all(|entry| {
            entry.path().file_stem().is_some_and(|stem| OWN_NAMES.iter().any(|&it| stem == it))
        });
        if !file.exists() && (has_only_state || self.root.ends_with(DEFAULT_STATE_DIR)) {
            return self.write(&file, EVERYTHING.as_bytes(), 0o644);
        }
        if keycore_files::read_to_string(&file, MAX_STATE_FILE).is_ok_and(|it| it == EVERYTHING) {
            return Ok(());
        }
        let files = ["engine", "run", "secrets"].map(|it| self.root.join(it).join(".gitignore"));
        let mut missing = files.iter().filter(|file| !file.exists());
        missing.try_for_each(|file| self.write(file, EVERYTHING.as_bytes(), 0o644))
    }

    /// The file that describes the running `dev` to other commands.
    pub(super) fn record(&self) -> PathBuf {
        self.run_dir().join("dev.json")
    }

    /// The engines' sockets, by number.
    pub(super) fn sockets(&self, replicas: u16) -> Vec<PathBuf> {
        (0..replicas).map(|n| self.run_dir().join(format!("engine-{n}.sock"))).collect()
    }

    /// Creates the directories that only `--config` needs.
    pub(super) fn create_site_dirs(&self) -> Result<(), DevError> {
        create_private_dir(&self.log_dir())?;
        create_private_dir(&self.certificate_dir())
    }

    /// The directory of the access logs.
    pub(super) fn log_dir(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// The directory of the certificates for the user's sites.
    pub(super) fn certificate_dir(&self) -> PathBuf {
        self.root.join("certificates")
    }

    /// The directory of sockets and PID files.
    pub(super) fn run_dir(&self) -> PathBuf {
        self.root.join("run")
    }

    /// The directory of the engines' store and audit logs.
    pub(super) fn engine_dir(&self) -> PathBuf {
        self.root.join("engine")
    }

    /// The directory itself.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// The CA's certificate.
    pub(super) fn ca(&self) -> PathBuf {
        self.root.join("ca.pem")
    }

    /// The certificate chain for `localhost`.
    pub(super) fn certificate(&self) -> PathBuf {
        self.root.join("localhost.pem")
    }

    /// The file with a user's password.
    pub(super) fn password_file(&self, user: &str) -> PathBuf {
        self.root.join("secrets").join(format!("{user}-password"))
    }

    /// The file with the secret that unseals the engines.
    pub(super) fn unseal_file(&self) -> PathBuf {
        self.root.join("secrets/unseal")
    }

    /// Reads a secret, creating it if missing: 256 random bits in hex, in a file with mode 0600.
    pub(super) fn secret(&self, path: &Path) -> Result<Zeroizing<String>, DevError> {
        let mut text = Zeroizing::new(String::new());
        match keycore_files::read_to_string(path, MAX_STATE_FILE) {
            Ok(stored) => *text = stored,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut random = Zeroizing::new([0; 32]);
                rustls::crypto::aws_lc_rs::default_provider()
                    .secure_random
                    .fill(&mut *random)
                    .map_err(|_| DevError::NoRandomness)?;
                data_encoding::HEXLOWER.encode_append(&*random, &mut text);
                text.push('\n');
                self.write(path, text.as_bytes(), 0o600)?;
            }
            Err(source) => return Err(DevError::io(path, source)),
        }
        let length = text.trim_end().len();
        text.truncate(length);
        Ok(text)
    }

    /// Writes a file atomically.
    pub(super) fn write(&self, path: &Path, content: &[u8], mode: u32) -> Result<(), DevError> {
        // `check` may issue a certificate at the same time as `dev`.
        let partial = path.with_extension(format!("{}.partial", std::process::id()));
        let write = || {
            let mut file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(mode)
                .open(&partial)?;
            file.write_all(content)?;
            file.sync_all()?;
            fs::rename(&partial, path)
        };
        write().map_err(|source| DevError::io(path, source))
    }
}

/// Whether a `dev` runs with this state directory.
pub(crate) fn is_running(state_dir: &Path) -> bool {
    // Non-blocking, so that a FIFO of this name can't stop the command.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().read(true).custom_flags(flags).open(state_dir.join(RUNNING_LOCK));
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock)))
}

fn is_private(directory: &fs::Metadata) -> bool {
    directory.uid() == rustix::process::geteuid().as_raw() && directory.mode() & 0o022 == 0
}

/// Creates a private directory. An existing one must not be writable by other users, who could
/// plant their own secrets in it.
fn create_private_dir(path: &Path) -> Result<(), DevError> {
    let failed = |source| DevError::StateDir { path: path.to_owned(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed)?;
    let metadata = fs::metadata(path).map_err(failed)?;
    if !is_private(&metadata) {
        return Err(failed(io::Error::other(
            "it belongs to another user, or others may write to it",
        )));
    }
    Ok(())
}

/// Takes an exclusive lock, held until the file is closed, and writes this process's PID to it.
fn lock(path: &Path) -> Result<File, DevError> {
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(|source| DevError::io(path, source))?;
    if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        let holder = keycore_files::read_to_string(path, MAX_STATE_FILE)
            .map_err(|source| DevError::io(path, source))?;
        return Err(DevError::InUse { lock: path.to_owned(), pid: holder.trim().to_owned() });
    }
    file.set_len(0)
        .and_then(|()| writeln!(file, "{}", std::process::id()))
        .map_err(|source| DevError::io(path, source))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn secrets_are_generated_once_and_private() {
        let directory = tempfile::tempdir().unwrap();
        let state = StateDir::open(&directory.path().join("state")).unwrap();
        let path = state.password_file("web");
        let first = state.secret(&path).unwrap();
        assert_eq!(first.len(), 64);
        assert_eq!(*state.secret(&path).unwrap(), *first);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::metadata(state.root()).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn the_users_own_files_are_not_hidden_from_git() {
        for (name, is_state) in [("engine.log", true), ("main.py", false), (".git", false)] {
            let directory = tempfile::tempdir().unwrap();
            fs::write(directory.path().join(name), "").unwrap();
            let state = StateDir::open(directory.path()).unwrap();
            assert_eq!(state.root().join(".gitignore").exists(), is_state, "{name}");
            assert_ne!(state.root().join("secrets/.gitignore").exists(), is_state, "{name}");
        }
    }

    #[test]
    fn a_locked_directory_reports_the_holders_pid() {
        let directory = tempfile::tempdir().unwrap();
        let _held = StateDir::open(directory.path()).unwrap();
        let Err(DevError::InUse { pid, .. }) = StateDir::open(directory.path()) else {
            panic!("opened twice")
        };
        assert_eq!(pid, std::process::id().to_string());
    }

    #[test]
    fn a_directory_that_others_may_write_to_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();
        assert!(matches!(StateDir::open(directory.path()), Err(DevError::StateDir { .. })));
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
        StateDir::open(directory.path()).unwrap();
    }

    #[test]
    fn a_path_too_long_for_a_socket_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let deep = directory.path().join("d".repeat(120));
        assert!(matches!(StateDir::open(&deep), Err(DevError::PathTooLong { .. })));
    }
}
