//! Writes files that hold secrets.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Writes a file. A new file is readable only by its owner.
///
/// # Panics
///
/// If the file can't be written.
#[track_caller]
pub fn write_private(path: &Path, content: &str) {
    try_write_private(path, content).expect("the file is written");
}

pub(crate) fn try_write_private(path: &Path, content: &str) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(content.as_bytes())).map_err(with_path(path))
}

/// Adds the path to an error's message.
pub(crate) fn with_path(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
