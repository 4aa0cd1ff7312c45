//! Notices a disk that hangs: the thread that writes the audit log then stops making progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The number of polls since that thread last made progress.
#[derive(Debug, Clone, Default)]
pub(super) struct AuditStall(Arc<AtomicU32>);

impl AuditStall {
    /// Polls are a second apart, and a busy disk may need a few seconds for one sync.
    const MAX_POLLS: u32 = 10;

    pub(super) fn on_progress(&self) {
        self.0.store(0, Relaxed);
    }

    /// Counts a poll, and returns the warning if the disk hangs.
    pub(super) fn poll(&self) -> Option<&'static str> {
        (self.0.fetch_add(1, Relaxed) >= Self::MAX_POLLS).then_some(
            "the disk of the audit log does not respond, so records wait in memory: repair the \
             disk, if possible without a restart, which would lose them",
        )
    }
}
