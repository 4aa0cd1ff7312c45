//! Captures the log of one test's thread.

use std::sync::Arc;

use tempfile::NamedTempFile;
use tracing::Dispatch;
use tracing::subscriber::{DefaultGuard, set_default};

/// Collects this thread's lines from the level `INFO` up, until it is dropped.
pub(crate) struct LogCapture {
    file: NamedTempFile,
    _guard: DefaultGuard,
    /// With a single subscriber, tracing lets a test on another thread disable a log statement.
    _second: Dispatch,
}

impl LogCapture {
    pub(crate) fn start() -> Self {
        let file = NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap()));
        let second = Dispatch::new(tracing_subscriber::registry());
        Self { file, _guard: set_default(lines.with_ansi(false).finish()), _second: second }
    }

    pub(crate) fn text(&self) -> String {
        std::fs::read_to_string(self.file.path()).unwrap()
    }
}
