//! The file operations in the backup directory, which replicas, machines and clusters may share.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use keycore_files::rename_to_new;
use rustix::fs::{Access, OFlags};
use rustix::io::Errno;

use crate::directory::Directory;

/// With less free space than this, in bytes, the file system counts as full.
const MIN_FREE_SPACE: u64 = 64 * 1024;

/// The start of the name of a backup that is being written.
const PARTIAL_PREFIX: &str = ".unfinished-";

/// One replica's access to the backup directory.
pub(super) struct BackupFiles {
    directory: PathBuf,
    /// The path of a backup that is being written. It is random, so that no replica can publish
    /// another's file.
    partial_path: PathBuf,
    partial: Option<File>,
}

impl BackupFiles {
    pub(super) fn new(directory: PathBuf) -> Self {
        let number = RandomState::new().hash_one(());
        let partial_path = directory.join(format!("{PARTIAL_PREFIX}{number}"));
        Self { directory, partial_path, partial: None }
    }

    /// Creates the directory if it is missing, and checks its owner and mode.
    pub(super) fn prepare(&self) -> io::Result<()> {
        Directory::private(&self.directory).prepare().map_err(io::Error::other)
    }

    /// Checks that a backup could be written.
    pub(super) fn check(&self) -> io::Result<()> {
        self.prepare()?;
        check_writable(&self.directory)
    }

    /// Begins a backup.
    pub(super) fn create(&mut self) -> io::Result<()> {
        self.prepare()?;
        match self.discard() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        self.remove_abandoned()?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let file = options.open(&self.partial_path)?;
        // Without the lock, a concurrent backup deletes the file, and this one reports a failure.
        let _best_effort = file.try_lock();
        self.partial = Some(file);
        Ok(())
    }

    /// Deletes the unfinished backups of killed processes, which are those without a lock.
    fn remove_abandoned(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            if entry.file_name().as_encoded_bytes().starts_with(PARTIAL_PREFIX.as_bytes())
                && let Ok(file) = open_without_links(&entry.path())
                && !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
            {
                // NFS only renames a file that is open.
                drop(file);
                let _best_effort = fs::remove_file(entry.path());
            }
        }
        Ok(())
    }

    /// Returns the backup that is being written.
    pub(super) fn partial(&self) -> io::Result<&File> {
        self.partial.as_ref().ok_or_else(|| io::Error::other("no backup is being written"))
    }

    /// Gives the backup its name.
    pub(super) fn publish(&mut self, name: &str) -> io::Result<()> {
        rename_to_new(&self.partial_path, &self.path_of(name)?)?;
        self.partial = None;
        self.sync_directory()
    }

    /// Deletes the backup that is being written.
    pub(super) fn discard(&mut self) -> io::Result<()> {
        self.partial = None;
        fs::remove_file(&self.partial_path)
    }

    /// Lists the backups.
    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        self.prepare()?;
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            names.extend(entry?.file_name().into_string().ok().filter(|name| is_backup(name)));
        }
        Ok(names)
    }

    /// Opens a backup.
    pub(super) fn open(&self, name: &str) -> io::Result<File> {
        open_without_links(&self.path_of(name)?)
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path_of(name)?)?;
        self.sync_directory()
    }

    fn path_of(&self, name: &str) -> io::Result<PathBuf> {
        let path = is_backup(name).then(|| self.directory.join(name));
        path.ok_or_else(|| io::ErrorKind::InvalidFilename.into())
    }

    /// Makes the directory's entries durable, if the file system supports that.
    fn sync_directory(&self) -> io::Result<()> {
        match File::open(&self.directory)?.sync_all() {
            // SMB file systems return `EINVAL` for directories. There is no workaround.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => Ok(()),
            synced => synced,
        }
    }
}

/// Checks that a directory is writable and has free space, without writing to it.
pub(super) fn check_writable(directory: &Path) -> io::Result<()> {
    rustix::fs::access(directory, Access::WRITE_OK | Access::EXEC_OK)?;
    let space = rustix::fs::statvfs(directory)?;
    // Some network file systems report no size.
    if space.f_blocks > 0 && space.f_bavail.saturating_mul(space.f_frsize) < MIN_FREE_SPACE {
        return Err(Errno::NOSPC.into());
    }
    Ok(())
}

/// Reads up to `length` bytes at `offset`.
pub(super) fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let count = file.read_at(&mut bytes, offset)?;
    bytes.truncate(count);
    Ok(bytes)
}

/// Opens a regular file. A symbolic link is refused, because it could lead out of the sandbox.
fn open_without_links(path: &Path) -> io::Result<File> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let file = OpenOptions::new().read(true).custom_flags(flags.bits().cast_signed()).open(path)?;
    if file.metadata()?.is_file() {
        return Ok(file);
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file"))
}

/// Whether `name` is the name of a backup. A replica gets access to no other file.
fn is_backup(name: &str) -> bool {
    name.starts_with("hsm-")
        && Path::new(name).extension().is_some_and(|extension| extension == "age")
        && !name.contains('/')
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn only_regular_files_with_the_name_of_a_backup_are_accessible() {
        let root = tempfile::tempdir().unwrap();
        let backups = BackupFiles::new(root.path().to_owned());
        rustix::fs::mkfifoat(rustix::fs::CWD, root.path().join("hsm-1.age"), 0o600.into()).unwrap();
        assert_eq!(backups.open("hsm-1.age").unwrap_err().to_string(), "it is not a regular file");
        fs::write(root.path().join("other"), "x").unwrap();
        symlink("other", root.path().join("hsm-2.age")).unwrap();
        for name in ["other", "hsm-2.age"] {
            backups.open(name).unwrap_err();
        }
        backups.remove("other").unwrap_err();
    }

    #[test]
    fn a_backup_gets_its_name_only_when_complete() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("backups");
        let mut backups = BackupFiles::new(directory.clone());
        backups.create().unwrap();
        backups.discard().unwrap();
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
        // A killed engine leaves such an incomplete file.
        fs::write(directory.join(".unfinished-3"), b"much longer than what comes").unwrap();
        backups.create().unwrap();
        backups.partial().unwrap().write_all_at(b"whole", 0).unwrap();
        backups.publish("hsm-1.age").unwrap();
        assert_eq!(backups.names().unwrap(), ["hsm-1.age"]);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        let path = directory.join("hsm-1.age");
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        backups.create().unwrap();
        assert_eq!(backups.publish("hsm-1.age").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        backups.publish("../hsm-2.age").unwrap_err();
        backups.remove("hsm-1.age").unwrap();
        assert_eq!(backups.names().unwrap(), [""; 0]);
    }

    #[test]
    fn machines_that_share_a_directory_publish_only_their_own_files() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("backups");
        let mut machines = ["hsm-1.age", "hsm-2.age", "hsm-failed.age"].map(|name| {
            let mut backups = BackupFiles::new(directory.clone());
            backups.create().unwrap();
            backups.partial().unwrap().write_all_at(name.as_bytes(), 0).unwrap();
            (name, backups)
        });
        machines[2].1.discard().unwrap();
        for (name, backups) in &mut machines[..2] {
            backups.publish(name).unwrap();
            assert_eq!(fs::read_to_string(directory.join(*name)).unwrap(), *name);
        }
    }
}
