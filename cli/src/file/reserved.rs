//! Files that are created before their content is known.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::error::CliError;

/// A new file with preallocated space. It is deleted on drop unless it was filled.
pub(crate) struct ReservedFile {
    path: PathBuf,
    file: File,
    filled: bool,
}

impl ReservedFile {
    /// Creates a file that only its owner can read, writes `size` bytes to reserve the space, and
    /// syncs it and its directory.
    pub(crate) fn new(path: &Path, size: usize) -> Result<Self, CliError> {
        let write_error = |source: io::Error| match source.kind() {
            io::ErrorKind::AlreadyExists => CliError::KeyExists { path: path.to_owned() },
            _ => CliError::Write { path: path.to_owned(), source },
        };
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map_err(write_error)?;
        let reserved = Self { path: path.to_owned(), file, filled: false };
        reserved.file.write_all_at(&vec![b'\n'; size], 0).map_err(write_error)?;
        reserved.sync().map_err(write_error)?;
        Ok(reserved)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the content and syncs it to disk.
    pub(crate) fn fill(mut self, content: &[u8]) -> Result<(), CliError> {
        let filled = self
            .file
            .write_all_at(content, 0)
            .and_then(|()| self.file.set_len(u64::try_from(content.len()).unwrap_or(u64::MAX)))
            .and_then(|()| self.sync());
        self.filled = filled.is_ok();
        filled.map_err(|source| CliError::Write { path: self.path.clone(), source })
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_all()?;
        let directory = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for ReservedFile {
    fn drop(&mut self) {
        if !self.filled {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn reserved_file_is_private_and_deleted_unless_filled() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x");
        drop(ReservedFile::new(&path, 100).unwrap());
        assert!(!path.exists());
        ReservedFile::new(&path, 100).unwrap().fill(b"content").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"content");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(matches!(ReservedFile::new(&path, 100), Err(CliError::KeyExists { .. })));
        assert_eq!(std::fs::read(&path).unwrap(), b"content");
        let missing_parent = ReservedFile::new(&directory.path().join("none/x"), 100);
        assert!(matches!(missing_parent, Err(CliError::Write { .. })));
    }
}
