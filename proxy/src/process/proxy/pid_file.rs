//! The PID file.

use std::path::PathBuf;

use super::StartError;

/// A PID file that is removed on drop, unless another process has overwritten it.
pub(super) struct PidFile(PathBuf);

impl PidFile {
    /// Creates the value without writing the file.
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(super) fn write(&self) -> Result<(), StartError> {
        std::fs::write(&self.0, Self::content())
            .map_err(|source| StartError::PidFile { path: self.0.clone(), source })
    }

    /// Removes the file if it still contains this process's PID.
    pub(super) fn remove(&self) {
        // Errors are ignored: the file or its directory may already be gone.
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
