//! Ownership and permission checks of the store's file and directory.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use crate::error::StoreError;

/// Creates the file if it does not exist, and refuses it if users other than this one and root
/// could access it.
pub(super) fn create_and_check(path: &Path) -> Result<(), StoreError> {
    check_directory(path)?;
    let map_error = |source| StoreError::Open { path: path.to_owned(), source };
    match OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path) {
        Ok(_) => {
            let synced =
                fs::File::open(directory_of(path)).and_then(|directory| directory.sync_all());
            synced.map_err(map_error)?;
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(map_error(error)),
    }
    check_file(path)
}

fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

pub(super) fn check_directory(path: &Path) -> Result<(), StoreError> {
    let path = directory_of(path);
    let metadata =
        fs::metadata(path).map_err(|source| StoreError::Open { path: path.to_owned(), source })?;
    if metadata.mode() & 0o022 != 0 {
        let problem = format!("can be written by others (mode {:04o})", metadata.mode() & 0o7777);
        return Err(exposed(path, problem, "run chmod go-w on the directory"));
    }
    Ok(())
}

pub(super) fn check_file(path: &Path) -> Result<(), StoreError> {
    let metadata = fs::symlink_metadata(path)
        .map_err(|source| StoreError::Open { path: path.to_owned(), source })?;
    if !metadata.is_file() {
        return Err(exposed(path, "is not a regular file".into(), "specify the file itself"));
    }
    if metadata.mode() & 0o077 != 0 {
        let problem =
            format!("is accessible to other users (mode {:04o})", metadata.mode() & 0o7777);
        return Err(exposed(path, problem, "run chmod 600 on it"));
    }
    let euid = rustix::process::geteuid().as_raw();
    if metadata.uid() != euid && metadata.uid() != 0 {
        let problem = format!("belongs to the user {}, not to {euid}", metadata.uid());
        return Err(exposed(path, problem, "run the engine as the owner, or chown it"));
    }
    Ok(())
}

fn exposed(path: &Path, problem: String, remedy: &'static str) -> StoreError {
    StoreError::Exposed { path: path.to_owned(), problem, remedy }
}
