//! The static files that the servers of `cargo xtask bench files` serve.

use std::fs;
use std::path::{Path, PathBuf};

use xtask::error::Error;

/// The path and the length of each file.
pub(super) const SMALL: (&str, usize) = ("/small.html", 1_000);
pub(super) const LARGE: (&str, usize) = ("/large.bin", 1_000_000);

/// Creates the files in a new directory below `scratch`, and returns that directory.
pub(super) fn create(scratch: &Path) -> Result<PathBuf, Error> {
    let root = scratch.join("www");
    fs::create_dir(&root).map_err(Error::file(&root))?;
    for (path, length) in [SMALL, LARGE] {
        let path = root.join(path.trim_start_matches('/'));
        fs::write(&path, vec![b'x'; length]).map_err(Error::file(&path))?;
    }
    Ok(root)
}
