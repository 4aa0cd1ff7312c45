//! The texts that a configuration was loaded from.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zeroize::Zeroizing;

/// The main file and then the included files, as they were read. A running proxy passes them to a
/// command if the files on disk have become invalid.
#[derive(Clone, Default)]
pub struct Snapshot(Arc<[(PathBuf, Zeroizing<String>)]>);

impl Snapshot {
    /// Returns the path and the text of each file.
    pub fn files(&self) -> impl Iterator<Item = (&Path, &str)> {
        self.0.iter().map(|(path, text)| (path.as_path(), text.as_str()))
    }
}

impl FromIterator<(PathBuf, Zeroizing<String>)> for Snapshot {
    fn from_iter<I: IntoIterator<Item = (PathBuf, Zeroizing<String>)>>(files: I) -> Self {
        Self(files.into_iter().collect())
    }
}

/// Omits the texts, which may contain secrets.
impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.files().map(|(path, _)| path)).finish()
    }
}
