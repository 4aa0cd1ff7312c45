//! Private directories for temporary files.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::files;
use super::trust::{Kind, Owners};
use crate::error::CliError;

/// A private directory that is removed when it is dropped, or else by the next run.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Scratch {
    pub(crate) fn create(path: PathBuf) -> Result<Self, CliError> {
        if Owners::operators().check(&path, Kind::Directory)?.is_some() {
            remove(&path)?;
        }
        DirBuilder::new().mode(0o700).create(&path).map_err(files::unwritable(&path))?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

pub(crate) fn remove(path: &Path) -> Result<(), CliError> {
    let is_directory = path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
    let removed = if is_directory { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.map_err(files::unwritable(path))
}
