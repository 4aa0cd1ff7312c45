//! Reads and writes the files of packages. Modes and order never come from the file system.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::error::Error;
use crate::process::run;

pub(super) fn read(path: &Path) -> Result<String, Error> {
    let bytes = fs::read(path).map_err(Error::file(path))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Writes a file, and creates its parent directories.
pub(super) fn write(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> Result<(), Error> {
    path.parent().map(make_directory).transpose()?;
    fs::write(path, content).map_err(Error::file(path))?;
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(Error::file(path))
}

pub(super) fn copy(from: &Path, to: &Path, mode: u32) -> Result<(), Error> {
    write(to, fs::read(from).map_err(Error::file(from))?, mode)
}

pub(super) fn make_directory(path: &Path) -> Result<(), Error> {
    fs::create_dir_all(path).map_err(Error::file(path))
}

/// Replaces a file, or each file in a directory, by a .gz with no name or timestamp in its header.
pub(super) fn compress(path: &Path) -> Result<(), Error> {
    let mut gzip = Command::new("gzip");
    gzip.args(["--best", "--no-name", "--recursive"]).arg(path);
    run(gzip, "gzip")
}

/// Returns the sorted relative paths of all files below a directory.
pub(super) fn list_recursively(directory: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).map_err(Error::file(directory))? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        if entry.file_type()?.is_dir() {
            files.extend(list_recursively(&entry.path())?.iter().map(|file| name.join(file)));
        } else {
            files.push(name);
        }
    }
    files.sort();
    Ok(files)
}
