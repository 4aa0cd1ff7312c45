//! The small JSON files that replication keeps in the state and socket directories.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads a JSON file. Returns `None` if it is missing or invalid.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&keycore_files::read(path, keycore_files::MAX_STATE_FILE).ok()?).ok()
}

/// Writes a JSON file atomically: a reader sees either the old content or the new.
pub(super) fn write(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let temp_path = path.with_extension(format!("{}.new", std::process::id()));
    let mut file = keycore_files::open_regular(
        &temp_path,
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600),
    )?;
    let written = file.write_all(&serde_json::to_vec(content)?);
    written.and_then(|()| fs::rename(&temp_path, path)).inspect_err(|_| {
        let _best_effort = fs::remove_file(&temp_path);
    })
}
