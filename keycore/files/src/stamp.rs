//! Detects whether a file has changed since it was read.

use std::fs::Metadata;
#[cfg(unix)]
use std::os::unix::fs::MetadataExt;
#[cfg(windows)]
use std::os::windows::fs::MetadataExt;
use std::path::Path;

/// A fingerprint of a file's metadata. It changes when the file is modified or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FileStamp(State);

impl FileStamp {
    /// Returns the stamp of the file at `path`; `None` if its metadata can't be read.
    pub fn of(path: &Path) -> Option<Self> {
        Some(Self::from(&std::fs::metadata(path).ok()?))
    }
}

#[cfg(unix)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

#[cfg(windows)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    size: u64,
    created: u64,
    written: u64,
}

impl From<&Metadata> for FileStamp {
    #[cfg(unix)]
    fn from(metadata: &Metadata) -> Self {
        Self(State {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }

    #[cfg(windows)]
    fn from(metadata: &Metadata) -> Self {
        Self(State {
            size: metadata.file_size(),
            created: metadata.creation_time(),
            written: metadata.last_write_time(),
        })
    }
}
