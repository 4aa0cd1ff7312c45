//! Lists the files that a configuration consists of.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_files::FileStamp;

use crate::config::Include;
use crate::file_io;

/// A configuration file and its `include` entries. They are tracked even while the configuration
/// is invalid, so that a fix in any of the files is noticed.
pub(super) struct Sources {
    pub(super) main: PathBuf,
    /// The version of the main file that has `includes`.
    stamp: Option<FileStamp>,
    includes: Vec<Include>,
}

impl Sources {
    pub(super) fn new(main: PathBuf) -> Self {
        Self { main, stamp: None, includes: Vec::new() }
    }

    /// Returns the main file, the files that it includes now, and the directories that can't be
    /// listed.
    pub(super) fn list(&mut self) -> Vec<PathBuf> {
        let mut paths = vec![self.main.clone()];
        let metadata = file_io::call_each(&Arc::from(&paths[..]), Path::metadata).pop();
        // A pipe can be read only once.
        let metadata = metadata.and_then(Result::ok).filter(std::fs::Metadata::is_file);
        let stamp = metadata.map(|metadata| FileStamp::from(&metadata));
        if stamp.is_some()
            && stamp != self.stamp
            && let Some(includes) = Include::find(&self.main)
        {
            self.stamp = stamp;
            self.includes = includes;
        }
        for include in &self.includes {
            let files = include.files(&self.main);
            paths.extend(files.unwrap_or_else(|_| vec![include.directory(&self.main)]));
        }
        paths
    }
}
