//! Replaces files atomically.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tempfile::NamedTempFile;

/// Writes a file with a random name beside `path`, renames it to `path`, and returns it. Blocks.
///
/// Follows no link in the file's place, because the caller may be root. A failure leaves no file
/// behind.
pub(crate) fn replace(
    path: &Path,
    content: &[u8],
    access: Access,
    durability: Durability,
) -> io::Result<File> {
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    if access == Access::Public {
        file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    }
    file.write_all(content)?;
    if durability == Durability::Synced {
        file.as_file().sync_all()?;
    }
    Ok(file.persist(path)?)
}

/// The users who may read a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Mode 0600.
    Private,
    /// Mode 0644, regardless of the umask.
    Public,
}

/// Whether the content is on disk before the rename.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    Synced,
    /// A power cut may leave an empty file.
    Unsynced,
}
