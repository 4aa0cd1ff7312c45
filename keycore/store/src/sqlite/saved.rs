//! Copies of the store that are saved beside it before its records are replaced.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use keycore_link::Revision;
use rusqlite::Connection;

use crate::sqlite::error::Error;

/// The text between the store's file name and the revision.
const INFIX: &str = ".saved-";

/// Saves the store at `path`, unless this revision is saved already. Returns the copy's path.
pub(super) fn save(db: &Connection, path: &Path, revision: Revision) -> io::Result<PathBuf> {
    let [saved, partial] = [&revision.0.to_string(), "partial"].map(|suffix| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!("{INFIX}{suffix}"));
        PathBuf::from(name)
    });
    if saved.try_exists()? {
        return Ok(saved);
    }
    let file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&partial)?;
    let written = db
        .execute("VACUUM INTO CAST(?1 AS TEXT)", [partial.as_os_str().as_encoded_bytes()])
        .map_err(io::Error::other)
        .and_then(|_| file.sync_all())
        .and_then(|()| fs::rename(&partial, &saved));
    if written.is_err() {
        // The disk may be full.
        let _best_effort = fs::remove_file(&partial);
    }
    written?;
    File::open(directory(path))?.sync_all()?;
    Ok(saved)
}

/// Deletes the saved copies. They contain the cluster key, so they must not outlast an erasure.
pub(super) fn remove_all(db: &Connection) -> Result<(), Error> {
    let Some(path) = db.path() else { return Ok(()) };
    remove_beside(Path::new(path)).map_err(Error::SavedCopy)
}

fn remove_beside(path: &Path) -> io::Result<()> {
    let mut prefix = path.file_name().unwrap_or_default().to_owned();
    prefix.push(INFIX);
    for entry in fs::read_dir(directory(path))? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(prefix.as_encoded_bytes()) {
            match fs::remove_file(entry.path()) {
                // Another replica has removed it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
