//! Stores the engine's backups in a directory that all replicas share.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use keycore_engine::{BackupFile, BackupPlan, BackupStorage};
use keycore_files::{open_regular, rename_to_new};
use rustix::io::Errno;

use crate::config::Config;

/// Returns the backup plan of replica `index`, or `None` if no backup directory is configured.
pub(crate) fn plan(config: &Config, index: u16) -> Option<BackupPlan> {
    let backup = &config.backup;
    let directory = backup.directory.clone()?;
    Some(BackupPlan {
        place: Box::new(BackupDirectory { directory, replica: index }),
        recipients: backup.recipients.clone(),
        every: backup.every,
        keep: backup.keep.get(),
    })
}

/// A directory that the replicas share.
struct BackupDirectory {
    directory: PathBuf,
    replica: u16,
}

/// A backup that is still being written. Each replica uses one fixed temporary name, so a new
/// process removes the file that a killed process left behind.
struct PartialBackup {
    file: File,
    path: PathBuf,
    published: bool,
}

impl BackupStorage for BackupDirectory {
    fn create(&self) -> io::Result<Box<dyn BackupFile>> {
        let path = self.directory.join(format!(".unfinished-{}", self.replica));
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(Box::new(PartialBackup { file, path, published: false }))
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(&self.directory)?;
        entries
            .filter_map(|entry| entry.map(|entry| entry.file_name().into_string().ok()).transpose())
            .collect()
    }

    fn open(&self, name: &str) -> io::Result<(Box<dyn Read>, u64)> {
        let file =
            open_regular(self.directory.join(checked_name(name)?), File::options().read(true))?;
        let size = file.metadata()?.len();
        Ok((Box::new(file), size))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.directory.join(checked_name(name)?))?;
        sync_directory(&self.directory)
    }
}

impl BackupFile for PartialBackup {
    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn publish(mut self: Box<Self>, name: &str) -> io::Result<()> {
        let target = self.path.with_file_name(checked_name(name)?);
        rename_to_new(&self.path, &target)?;
        self.published = true;
        target.parent().map_or(Ok(()), sync_directory)
    }
}

impl Drop for PartialBackup {
    fn drop(&mut self) {
        if !self.published {
            // If this fails, the next backup removes the file.
            let _best_effort = fs::remove_file(&self.path);
        }
    }
}

impl Read for PartialBackup {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.file.read(bytes)
    }
}

impl Write for PartialBackup {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Seek for PartialBackup {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

/// Rejects a name that would escape the directory.
fn checked_name(name: &str) -> io::Result<&str> {
    if name.contains('/') { Err(io::ErrorKind::InvalidFilename.into()) } else { Ok(name) }
}

/// Makes the directory's entries durable, if the file system supports that.
fn sync_directory(directory: &Path) -> io::Result<()> {
    match File::open(directory)?.sync_all() {
        // SMB file systems return `EINVAL` for directories. There is no workaround.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_fifo_in_place_of_a_backup_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let backups = BackupDirectory { directory: root.path().to_owned(), replica: 0 };
        rustix::fs::mkfifoat(rustix::fs::CWD, root.path().join("hsm-1.age"), 0o600.into()).unwrap();
        let error = backups.open("hsm-1.age").err().unwrap();
        assert_eq!(error.to_string(), "it is not a regular file");
    }

    #[test]
    fn a_backup_gets_its_name_only_when_complete() {
        let root = tempfile::tempdir().unwrap();
        let backups = BackupDirectory { directory: root.path().to_owned(), replica: 3 };
        let mut file = backups.create().unwrap();
        file.write_all(b"half").unwrap();
        drop(file);
        assert_eq!(backups.names().unwrap(), [""; 0]);
        // A killed engine leaves such an incomplete file.
        fs::write(root.path().join(".unfinished-3"), b"much longer than what comes").unwrap();
        let mut file = backups.create().unwrap();
        file.write_all(b"whole").unwrap();
        file.sync().unwrap();
        file.publish("hsm-1.age").unwrap();
        assert_eq!(backups.names().unwrap(), ["hsm-1.age"]);
        let path = root.path().join("hsm-1.age");
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        let error = backups.create().unwrap().publish("hsm-1.age").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert!(backups.create().unwrap().publish("../hsm-2.age").is_err());
        assert_eq!(backups.names().unwrap(), ["hsm-1.age"]);
        backups.remove("hsm-1.age").unwrap();
        assert!(backups.remove("../../etc/passwd").is_err());
    }
}
