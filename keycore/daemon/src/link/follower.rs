//! What a look at the shared store means for this machine's copy.

use std::time::Duration;

use keycore_link::{Commit, CommitId, Head};
use keycore_store::{Lost, SharedCopy, Standing, StoreError, Taken};

use crate::clock::Clock;

/// The machine's copy, as news keeps it up to date.
pub(super) struct Follower {
    copy: SharedCopy,
    clock: Clock,
    /// The copy's last commit, and when it was seen here for the first time.
    seen: Option<(Head, Duration)>,
    /// When the last contact was noted in the store.
    noted: Duration,
    /// What the store was when the last news came.
    standing: Option<Standing>,
}

/// What was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    /// The store is not shared, or not yet.
    NotShared,
    /// The copy has everything that the shared store had.
    Complete,
    /// More commits are to come.
    Incomplete,
    /// The shared store does not keep the commits any more that the copy lacks.
    TooOld,
    /// The shared store lacks commits that were made: it was put back.
    Lost,
    /// The shared store lacks more commits than the copy keeps: an old snapshot was restored.
    Older,
    /// The shared store has no cluster any more.
    Emptied,
    /// The shared store has lost commits of this machine, and others were made in their place.
    Parted,
    /// A commit was not made by this cluster's engines.
    Forged,
}

impl Follower {
    /// How often the last contact is noted for the next start of an engine. So much of `stale-for`
    /// is lost by a restart without the shared store.
    const NOTE_EVERY: Duration = Duration::from_secs(5);

    pub(super) fn new(copy: SharedCopy, clock: Clock) -> Self {
        Self { copy, clock, seen: None, noted: Duration::ZERO, standing: None }
    }

    /// The machine's number and mark, if it belongs to a cluster.
    pub(super) fn machine(&mut self) -> Result<Option<(u16, CommitId)>, StoreError> {
        self.copy.standing().map(|standing| machine(&standing))
    }

    /// The id of the cluster in the copy, if the store is shared.
    pub(super) fn cluster_id(&mut self) -> Result<Option<[u8; 16]>, StoreError> {
        if head(&self.copy.standing()?).is_some() { self.copy.cluster_id() } else { Ok(None) }
    }

    /// Whether the machine was another one, or none, when the last news came. While a store is
    /// being published, it is not decided what it will be.
    pub(super) fn machine_is_other_than(&self, known: Option<(u16, CommitId)>) -> bool {
        match &self.standing {
            None | Some(Standing::Publishing { .. }) => false,
            Some(standing) => machine(standing) != known,
        }
    }

    /// The copy's last commit; `None` if the store is not shared.
    pub(super) fn head(&self) -> Option<Head> {
        self.seen.map(|(head, _)| head)
    }

    /// Applies `commits`, and compares the copy with the head that the shared store had at
    /// `asked_at`.
    pub(super) fn apply(
        &mut self,
        asked_at: Duration,
        shared: Option<Head>,
        commits: &[Commit],
    ) -> Result<Finding, StoreError> {
        let standing = self.copy.standing()?;
        self.standing = Some(standing);
        let Some(mut have) = head(&standing) else {
            self.seen = None;
            return Ok(Finding::NotShared);
        };
        self.see(have);
        let Some(shared) = shared else { return Ok(Finding::Emptied) };
        for commit in commits {
            if commit.head.revision <= have.revision {
                continue;
            }
            // Another replica may be copying everything just now, and would make this one wait.
            if commit.base().revision > have.revision {
                return Ok(Finding::TooOld);
            }
            match self.copy.take(commit)? {
                Taken::Applied | Taken::Known => have = commit.head,
                Taken::TooOld => return Ok(Finding::TooOld),
                Taken::Parted => return Ok(Finding::Parted),
                Taken::Forged => return Ok(Finding::Forged),
            }
            self.see(have);
        }
        if have == shared {
            return Ok(Finding::Complete);
        }
        if have.revision < shared.revision {
            return Ok(Finding::Incomplete);
        }
        // Commits that were made after the question are no loss.
        let asked_since = self.seen.is_some_and(|(_, since)| asked_at > since);
        Ok(match self.copy.lost_by(shared)? {
            Lost::These(commits) if asked_since && !commits.is_empty() => Finding::Lost,
            Lost::These(_) => Finding::Complete,
            Lost::Parted if self.copy.is_too_far_ahead_of(shared)? => Finding::Older,
            Lost::Parted => Finding::Parted,
        })
    }

    /// Notes in the store that the copy was complete at `contact`, if that was not done lately.
    pub(super) fn note_contact(&mut self, contact: Duration) -> Result<(), StoreError> {
        let now = self.clock.now();
        if now.mono.saturating_sub(self.noted) < Self::NOTE_EVERY {
            return Ok(());
        }
        self.noted = now.mono;
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let wall = now.wall.0.saturating_sub(millis(now.mono.saturating_sub(contact)));
        // Another replica may have done it.
        let is_old = |last: u64| wall.abs_diff(last) >= millis(Self::NOTE_EVERY);
        if self.copy.last_contact()?.is_none_or(is_old) {
            self.copy.note_contact(wall)
        } else {
            Ok(())
        }
    }

    fn see(&mut self, head: Head) {
        if self.head() != Some(head) {
            self.seen = Some((head, self.clock.mono()));
        }
    }
}

/// The last commit of a copy; `None` if the store is not shared.
pub(super) fn head(standing: &Standing) -> Option<Head> {
    match standing {
        Standing::Shared { head, .. } => Some(*head),
        Standing::Own { .. } | Standing::Publishing { .. } | Standing::Joining { .. } => None,
    }
}

/// The machine's number and mark; `None` if its store is its own.
pub(crate) fn machine(standing: &Standing) -> Option<(u16, CommitId)> {
    match standing {
        Standing::Own { .. } => None,
        Standing::Publishing { machine, mark, .. }
        | Standing::Joining { machine, mark }
        | Standing::Shared { machine, mark, .. } => Some((*machine, *mark)),
    }
}
