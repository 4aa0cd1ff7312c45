//! Layout and locking of the state directory.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use keycore_files::MAX_STATE_FILE;
use rustix::fs::{FlockOperation, flock};
use zeroize::Zeroizing;

use super::error::DevError;

/// Longest path of a Unix socket, in bytes (`unix(7)`).
const MAX_SOCKET_PATH: usize = 107;

/// The state directory of `dev`, accessible only to its owner.
pub(super) struct StateDir {
    root: PathBuf,
    _lock: File,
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
        Ok(Self { root, _lock: lock })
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
        let partial = path.with_extension("partial");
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

/// Creates a private directory. An existing one must not be writable by other users, who could
/// plant their own secrets in it.
fn create_private_dir(path: &Path) -> Result<(), DevError> {
    let failed = |source| DevError::StateDir { path: path.to_owned(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed)?;
    let metadata = fs::metadata(path).map_err(failed)?;
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o022 != 0 {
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
