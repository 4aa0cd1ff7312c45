//! Copies of the store that are saved beside it before its records are replaced.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use keycore_link::{Kind, Revision};
use rusqlite::{Connection, OpenFlags, params};

use crate::sqlite::error::Error;

/// The text between the store's file name and the revision.
const INFIX: &str = ".saved-";

/// The suffix of a copy that is being written, in place of the revision.
const PARTIAL: &str = "partial";

/// Maximum number of copies. A machine that keeps falling behind would otherwise fill its disk,
/// and then refuse all requests.
const MAX_COPIES: usize = 3;

/// Returns the copies that are [saved](crate::SharedCopy::save) beside the store at `path`.
///
/// # Errors
///
/// If the directory can't be read.
pub fn saved_copies(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = files_beside(path)?;
    files.retain(|file| !file.as_os_str().as_encoded_bytes().ends_with(PARTIAL.as_bytes()));
    files.sort();
    Ok(files)
}

/// Saves the store at `path`, unless this revision is saved already. Returns the copy's path, or
/// `None` if there are [`MAX_COPIES`] others.
pub(super) fn save(
    db: &Connection,
    path: &Path,
    revision: Revision,
) -> io::Result<Option<PathBuf>> {
    let [saved, partial] = [&revision.0.to_string(), PARTIAL].map(|suffix| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!("{INFIX}{suffix}"));
        PathBuf::from(name)
    });
    if saved.try_exists()? {
        return Ok(Some(saved));
    }
    if saved_copies(path)?.len() >= MAX_COPIES {
        return Ok(None);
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
    Ok(Some(saved))
}

/// Deletes the copy `saved`, unless it has a record of this kind that the store lacks.
pub(super) fn remove_if_redundant(db: &Connection, saved: &Path, kind: Kind) -> Result<(), Error> {
    let copy = Connection::open_with_flags(saved, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    let mut ids = copy.prepare("SELECT id FROM records WHERE kind = ?1")?;
    let mut current = db.prepare("SELECT 1 FROM records WHERE kind = ?1 AND id = ?2")?;
    for id in ids.query_map([kind.0], |row| row.get::<_, [u8; 16]>(0))? {
        if !current.exists(params![kind.0, id?])? {
            return Ok(());
        }
    }
    fs::remove_file(saved).map_err(Error::SavedCopy)
}

/// Deletes the saved copies. They contain the cluster key, so they must not outlast an erasure.
pub(super) fn remove_all(db: &Connection) -> Result<(), Error> {
    let Some(path) = db.path() else { return Ok(()) };
    remove_beside(Path::new(path)).map_err(Error::SavedCopy)
}

fn remove_beside(path: &Path) -> io::Result<()> {
    for file in files_beside(path)? {
        match fs::remove_file(file) {
            // Another replica has removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// Returns the saved copies, including a partial one.
fn files_beside(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut prefix = path.file_name().unwrap_or_default().to_owned();
    prefix.push(INFIX);
    let mut files = Vec::new();
    for entry in fs::read_dir(directory(path))? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(prefix.as_encoded_bytes()) {
            files.push(entry.path());
        }
    }
    Ok(files)
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
