//! Detects that the store's files were deleted or replaced. SQLite keeps using the open files, so
//! nothing else fails until the engines stop. Also reports saved copies of the store.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The files of an open store, each with its inode number.
#[derive(Debug)]
pub(super) struct StoreFiles(Vec<(PathBuf, u64)>);

impl StoreFiles {
    /// Records the files of the store at `path`, which must be open.
    pub(super) fn new(path: &Path) -> Self {
        let files = [path.to_owned(), path.with_extension("db-wal"), path.with_extension("db-shm")];
        let inode = |path: PathBuf| fs::metadata(&path).ok().map(|file| (path, file.ino()));
        Self(files.into_iter().filter_map(inode).collect())
    }

    /// Whether another file has taken the place of the database.
    pub(super) fn is_replaced(&self) -> bool {
        let is_other = |(path, inode): &(PathBuf, u64)| {
            fs::metadata(path).is_ok_and(|file| file.ino() != *inode)
        };
        self.0.first().is_some_and(is_other)
    }

    /// Returns a warning if a full copy has left the previous store behind.
    pub(super) fn saved_warning(&self) -> Option<String> {
        let (store, _) = self.0.first()?;
        let saved = keycore_store::saved_copies(store).ok()?;
        let paths: Vec<_> = saved.iter().map(|path| path.display().to_string()).collect();
        if paths.is_empty() {
            return None;
        }
        Some(format!(
            "this machine's previous store is saved in {}, and can reveal deleted keys: delete \
             it, unless a key is missing (see \"Divergence\" in replication.md)",
            paths.join(", ")
        ))
    }

    /// Returns a warning if a path no longer leads to the open file.
    pub(super) fn warning(&self) -> Option<String> {
        let (path, _) = self.0.iter().find(|(path, inode)| match fs::metadata(path) {
            Ok(file) => file.ino() != *inode,
            Err(error) => error.kind() == ErrorKind::NotFound,
        })?;
        Some(format!(
            "{} was deleted or replaced while in use, so keys can be lost when the engines stop: \
             move it back, or see \"A deleted store\" in audit-log.md before you restart them",
            path.display()
        ))
    }
}
