//! Remembers over restarts that the machine has parted from the shared store.
//!
//! Once the shared store has dropped the commit at which the histories differ, the copy only looks
//! too old. It would then be replaced without asking, and what it alone has would be lost.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use keycore_link::Head;

use super::follower::Finding;
use super::request;

/// The copy's last commit at the time when it was found to have parted.
pub(super) struct Parted {
    file: PathBuf,
    at: Option<Head>,
    /// The store was merely found to be older, so other machines may have all that this one has.
    is_provisional: bool,
}

impl Parted {
    pub(super) fn read(state_dir: &Path, index: u16) -> Self {
        let file = state_dir.join(format!("parted-{index}"));
        Self { at: request::read(&file), file, is_provisional: false }
    }

    /// Completes what news have shown of the copy that ends at `copy`.
    pub(super) fn complete(&self, finding: Finding, copy: Option<Head>) -> Finding {
        match finding {
            Finding::TooOld | Finding::Incomplete if self.at.is_some() && self.at == copy => {
                Finding::Parted
            }
            finding => finding,
        }
    }

    /// Whether a copy that had parted is another one now.
    pub(super) fn is_replaced_by(&self, copy: Option<Head>) -> bool {
        self.at.is_some() && copy.is_some() && self.at != copy
    }

    /// Notes a finding. Writes the file only if that changes it. `is_newest`: no other machine is
    /// known to have more changes.
    pub(super) fn note(
        &mut self,
        finding: Finding,
        copy: Option<Head>,
        is_newest: bool,
    ) -> io::Result<()> {
        let at = match finding {
            Finding::Parted => {
                self.is_provisional = false;
                copy
            }
            Finding::Older if is_newest => {
                self.is_provisional |= self.at.is_none();
                copy
            }
            Finding::Older | Finding::Emptied if self.is_provisional && !is_newest => None,
            Finding::Complete => None,
            Finding::NotShared => self.at,
            _ => self.at.filter(|&at| Some(at) == copy),
        };
        if std::mem::replace(&mut self.at, at) == at {
            return Ok(());
        }
        match at.map_or_else(|| std::fs::remove_file(&self.file), |at| request::write(&self.file, &at))
        {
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
    fn a_copy_that_has_parted_is_not_merely_too_old_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] =
            [1, 2].map(|n| Some(Head { revision: Revision(7), id: CommitId([n; 16]) }));
        let restarted = || Parted::read(dir.path(), 0);
        assert_eq!(restarted().complete(Finding::TooOld, own), Finding::TooOld);
        restarted().note(Finding::Parted, own, true).unwrap();
        restarted().note(Finding::Emptied, own, true).unwrap();
        assert_eq!(restarted().complete(Finding::TooOld, own), Finding::Parted);
        assert_eq!(restarted().complete(Finding::TooOld, other), Finding::TooOld);
        assert!(restarted().is_replaced_by(other) && !restarted().is_replaced_by(own));
        restarted().note(Finding::Complete, own, true).unwrap();
        assert_eq!(restarted().complete(Finding::TooOld, own), Finding::TooOld);
    }
}
