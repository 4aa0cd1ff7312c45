//! Applies updates from the shared store to the local copy, and compares their histories.

use std::time::Duration;

use keycore_link::{Commit, CommitId, Head};
use keycore_store::{ApplyOutcome, MissingCommits, ReplicationState, SharedCopy, StoreError};

use crate::clock::Clock;

/// Keeps the machine's copy up to date.
pub(super) struct Follower {
    copy: SharedCopy,
    clock: Clock,
    /// The copy's last commit, and when this replica first saw it.
    head_since: Option<(Head, Duration)>,
    /// When the last contact was saved in the store.
    saved_at: Duration,
    /// The store's replication state at the last update.
    replication: Option<ReplicationState>,
}

/// The result of comparing the copy with the shared store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncStatus {
    /// The store is not shared, or not yet.
    NotShared,
    /// The local copy has all commits that the shared store reported.
    Complete,
    /// The shared store has more commits to send.
    Incomplete,
    /// The shared store no longer retains the commits that the copy lacks.
    TooOld,
    /// The shared store lacks commits that were applied: it was restored from a backup.
    Lost,
    /// The shared store lacks more commits than the local copy retains: an old snapshot was
    /// restored.
    Older,
    /// The shared store no longer has the cluster.
    ClusterMissing,
    /// The shared store has lost commits of this machine, and has different ones in their place.
    Diverged,
    /// A commit was not made by this cluster's engines.
    Forged,
}

impl Follower {
    /// How often the last contact is saved for the next start. A restart without the shared store
    /// loses up to this much of `stale-for`.
    const SAVE_INTERVAL: Duration = Duration::from_secs(5);

    pub(super) fn new(copy: SharedCopy, clock: Clock) -> Self {
        Self { copy, clock, head_since: None, saved_at: Duration::ZERO, replication: None }
    }

    /// Returns the machine's number and mark (a random id that reveals a reassigned number), if it
    /// belongs to a cluster.
    pub(super) fn machine(&mut self) -> Result<Option<(u16, CommitId)>, StoreError> {
        self.copy.replication_state().map(|replication| machine(&replication))
    }

    /// The id of the cluster in the copy, if the store is shared.
    pub(super) fn cluster_id(&mut self) -> Result<Option<[u8; 16]>, StoreError> {
        if head(&self.copy.replication_state()?).is_some() {
            self.copy.cluster_id()
        } else {
            Ok(None)
        }
    }

    /// Whether the machine's identity at the last update differed from `known`. Always `false`
    /// during a publication, whose outcome is still open.
    pub(super) fn identity_differs_from(&self, known: Option<(u16, CommitId)>) -> bool {
        match &self.replication {
            None | Some(ReplicationState::Publishing { .. }) => false,
            Some(replication) => machine(replication) != known,
        }
    }

    /// The copy's last commit; `None` if the store is not shared.
    pub(super) fn head(&self) -> Option<Head> {
        self.head_since.map(|(head, _)| head)
    }

    /// Applies `commits`, and compares the copy with the head that the shared store had at
    /// `poll_started_at`.
    pub(super) fn apply(
        &mut self,
        poll_started_at: Duration,
        shared: Option<Head>,
        commits: &[Commit],
    ) -> Result<SyncStatus, StoreError> {
        let replication = self.copy.replication_state()?;
        self.replication = Some(replication);
        let Some(mut local) = head(&replication) else {
            self.head_since = None;
            return Ok(SyncStatus::NotShared);
        };
        self.set_head(local);
        let Some(shared) = shared else { return Ok(SyncStatus::ClusterMissing) };
        for commit in commits {
            if commit.head.revision <= local.revision {
                continue;
            }
            // Check this before writing: another replica may hold the write lock for a full copy.
            if commit.base().revision > local.revision {
                return Ok(SyncStatus::TooOld);
            }
            match self.copy.apply(commit)? {
                ApplyOutcome::Applied | ApplyOutcome::Known => local = commit.head,
                ApplyOutcome::TooOld => return Ok(SyncStatus::TooOld),
                ApplyOutcome::Parted => return Ok(SyncStatus::Diverged),
                ApplyOutcome::Forged => return Ok(SyncStatus::Forged),
            }
            self.set_head(local);
        }
        if local == shared {
            return Ok(SyncStatus::Complete);
        }
        if local.revision < shared.revision {
            return Ok(SyncStatus::Incomplete);
        }
        // Commits applied after the poll began are expected to be missing from its result.
        let is_poll_newer = self.head_since.is_some_and(|(_, since)| poll_started_at > since);
        Ok(match self.copy.missing_commits(shared)? {
            MissingCommits::These(commits) if is_poll_newer && !commits.is_empty() => {
                SyncStatus::Lost
            }
            MissingCommits::These(_) => SyncStatus::Complete,
            MissingCommits::Parted if self.copy.is_too_far_ahead_of(shared)? => SyncStatus::Older,
            MissingCommits::Parted => SyncStatus::Diverged,
        })
    }

    pub(super) fn is_save_due(&self) -> bool {
        self.clock.mono().saturating_sub(self.saved_at) >= Self::SAVE_INTERVAL
    }

    /// Persists `contact`, the time at which the copy was last up to date. This also tests whether
    /// the copy can be written while no change arrives.
    pub(super) fn save_contact(&mut self, contact: Duration) -> Result<(), StoreError> {
        let now = self.clock.now();
        self.saved_at = now.mono;
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let wall = now.wall.0.saturating_sub(millis(now.mono.saturating_sub(contact)));
        // Another replica may have saved it recently.
        let is_old = |last: u64| wall.abs_diff(last) >= millis(Self::SAVE_INTERVAL);
        if self.copy.last_contact()?.is_none_or(is_old) {
            self.copy.record_contact(wall)
        } else {
            Ok(())
        }
    }

    fn set_head(&mut self, head: Head) {
        if self.head() != Some(head) {
            self.head_since = Some((head, self.clock.mono()));
        }
    }
}

/// The last commit of a copy; `None` if the store is not shared.
pub(super) fn head(replication: &ReplicationState) -> Option<Head> {
    match replication {
        ReplicationState::Shared { head, .. } => Some(*head),
        ReplicationState::Own { .. }
        | ReplicationState::Publishing { .. }
        | ReplicationState::Joining { .. } => None,
    }
}

/// Returns the machine's number and mark, or `None` if its store is standalone.
pub(crate) fn machine(replication: &ReplicationState) -> Option<(u16, CommitId)> {
    match replication {
        ReplicationState::Own { .. } => None,
        ReplicationState::Publishing { machine, mark, .. }
        | ReplicationState::Joining { machine, mark }
        | ReplicationState::Shared { machine, mark, .. } => Some((*machine, *mark)),
    }
}
