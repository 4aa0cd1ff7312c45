//! The PID file.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use rustix::fs::OFlags;

use super::StartError;

/// A PID file that is removed on drop, unless another process has overwritten it.
pub(super) struct PidFile(PathBuf);

impl PidFile {
    /// Creates the value without writing the file.
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Writes the file. A full disk is only logged, because it must not keep the sites down.
    pub(super) fn write(&self) -> Result<(), StartError> {
        // Non-blocking, so that a FIFO is an error. /dev/null is allowed.
        let flags = OFlags::NONBLOCK.bits().cast_signed();
        File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .custom_flags(flags)
            .open(&self.0)
            .and_then(|mut file| file.write_all(Self::content().as_bytes()))
            .or_else(|source| {
                let is_full =
                    matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
                let error = StartError::PidFile { path: self.0.clone(), source };
                is_full.then(|| tracing::error!("{error}")).ok_or(error)
            })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fifo_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("proxy.pid");
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, 0o600.into()).unwrap();
        assert!(matches!(PidFile::new(path).write(), Err(StartError::PidFile { .. })));
    }
}
