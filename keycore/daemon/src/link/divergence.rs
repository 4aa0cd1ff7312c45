//! Remembers across restarts that the machine has diverged from the shared store.
//!
//! Once the shared store has dropped the commit at which the histories differ, the copy merely
//! appears too old. It would then be replaced without confirmation, and its own changes would be
//! lost.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use keycore_link::Head;

use super::follower::SyncStatus;
use super::json_file;

/// The copy's head at the time when the divergence was detected.
pub(super) struct Divergence {
    file: PathBuf,
    head: Option<Head>,
    /// Whether the divergence is only inferred from the shared store being older than the copy. In
    /// that case other machines may have all of this machine's changes.
    is_provisional: bool,
}

impl Divergence {
    pub(super) fn read(state_dir: &Path, index: u16) -> Self {
        // "parted" is the former term for "diverged". The file name stays for compatibility.
        let file = state_dir.join(format!("parted-{index}"));
        Self { head: json_file::read(&file), file, is_provisional: false }
    }

    /// Corrects `sync_status` to `Diverged` if the local copy, whose head is `copy`, is known to
    /// have diverged and only appears to be stale.
    pub(super) fn refine(&self, sync_status: SyncStatus, copy: Option<Head>) -> SyncStatus {
        match sync_status {
            SyncStatus::TooOld | SyncStatus::Incomplete
                if self.head.is_some() && self.head == copy =>
            {
                SyncStatus::Diverged
            }
            sync_status => sync_status,
        }
    }

    /// Whether the copy had diverged and has since been replaced.
    pub(super) fn is_replaced_by(&self, copy: Option<Head>) -> bool {
        self.head.is_some() && copy.is_some() && self.head != copy
    }

    /// Records a comparison result, and writes the file if that changes it. `is_newest` means that
    /// no other machine is known to have more changes.
    pub(super) fn record(
        &mut self,
        sync_status: SyncStatus,
        copy: Option<Head>,
        is_newest: bool,
    ) -> io::Result<()> {
        let head = match sync_status {
            SyncStatus::Diverged => {
                self.is_provisional = false;
                copy
            }
            SyncStatus::Older if is_newest => {
                self.is_provisional |= self.head.is_none();
                copy
            }
            SyncStatus::Older | SyncStatus::ClusterMissing if self.is_provisional && !is_newest => {
                None
            }
            SyncStatus::Complete => None,
            SyncStatus::NotShared => self.head,
            _ => self.head.filter(|&head| Some(head) == copy),
        };
        if std::mem::replace(&mut self.head, head) == head {
            return Ok(());
        }
        match head.map_or_else(
            || std::fs::remove_file(&self.file),
            |head| json_file::write(&self.file, &head),
        ) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use keycore_link::{CommitId, Revision};

    use super::*;

    #[test]
    fn a_divergence_is_remembered_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] =
            [1, 2].map(|n| Some(Head { revision: Revision(7), id: CommitId([n; 16]) }));
        let restarted = || Divergence::read(dir.path(), 0);
        assert_eq!(restarted().refine(SyncStatus::TooOld, own), SyncStatus::TooOld);
        restarted().record(SyncStatus::Diverged, own, true).unwrap();
        restarted().record(SyncStatus::ClusterMissing, own, true).unwrap();
        assert_eq!(restarted().refine(SyncStatus::TooOld, own), SyncStatus::Diverged);
        assert_eq!(restarted().refine(SyncStatus::TooOld, other), SyncStatus::TooOld);
        assert!(restarted().is_replaced_by(other) && !restarted().is_replaced_by(own));
        restarted().record(SyncStatus::Complete, own, true).unwrap();
        assert_eq!(restarted().refine(SyncStatus::TooOld, own), SyncStatus::TooOld);
    }
}
