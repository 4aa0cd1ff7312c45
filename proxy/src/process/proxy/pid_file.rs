use std::path::PathBuf;

use super::StartError;

/// The file with the id of this process. It is removed at the end, unless another process has
/// written its own id by then.
pub(super) struct PidFile(PathBuf);

impl PidFile {
    /// Writes nothing yet.
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(super) fn write(&self) -> Result<(), StartError> {
        std::fs::write(&self.0, Self::content())
            .map_err(|source| StartError::PidFile { path: self.0.clone(), source })
    }

    /// Removes the file if it still has this id.
    pub(super) fn remove(&self) {
        // It does no harm if the file or its directory is gone already.
        let stored = keycore_files::read_to_string(&self.0, keycore_files::MAX_STATE_FILE);
        if stored.is_ok_and(|content| content == Self::content()) {
            let _ = std::fs::remove_file(&self.0);
        }
    }

    fn content() -> String {
        format!("{}\n", std::process::id())
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        self.remove();
    }
}
