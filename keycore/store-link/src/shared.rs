//! What a shared store has to do. It orders commits and keeps what a new machine needs; everything
//! else, the engines decide on their copies.

use keycore_link::{ArchivedRecord, Commit, CommitId, Head, Machine, Revision};
use tokio::sync::mpsc;

/// So many of the last commits are kept.
pub(crate) const KEPT_COMMITS: u64 = 4096;

/// A shared store: etcd, or a database. Calls may run at the same time.
#[expect(async_fn_in_trait, reason = "used by this program alone, on one thread")]
pub trait SharedStore {
    /// The head and all machines, by one read that sees every commit that was answered before it
    /// began.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn look(&self) -> Result<Look, Unreachable>;

    /// The commits after `after`, up to `last`, in order. The oldest are missing if the store does
    /// not keep them any more; the newest, if they would be more than a few megabytes.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable>;

    /// If the store still ends at [`Commit::base`], makes the commit: the new head, the records,
    /// and the commit itself, while the one 4,096 before it goes. Otherwise changes nothing.
    ///
    /// After a lost answer, the same commit can be given again: it is made once at most, and the
    /// answer is [`Decided::Made`] also if it was made before.
    ///
    /// # Errors
    ///
    /// [`Unreachable`]: the commit may have been made, or may still be.
    async fn commit(&self, commit: &Commit) -> Result<Decided, Unreachable>;

    /// Writes the entry of a machine, if the entry is still `before`. Returns whether it is
    /// written.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn write_machine(
        &self,
        before: Option<&Machine>,
        machine: &Machine,
    ) -> Result<bool, Unreachable>;

    /// Removes the entry of a machine.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn remove_machine(&self, number: u16) -> Result<(), Unreachable>;

    /// Sends all records, in pages of about a megabyte, all as they were at one moment. Returns the
    /// last commit of that moment; `None` if there is no cluster. Stops if nobody receives any
    /// more.
    ///
    /// # Errors
    ///
    /// [`Unreachable`]: the pages that were sent are of no use, since the next call shows another
    /// moment.
    async fn records(
        &self,
        pages: mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<Option<Commit>, Unreachable>;

    /// Begins to publish records where there is no head: removes what an unfinished publication
    /// left, and ends one that is going on elsewhere. `publication` is a random id, new for each.
    /// Entries of machines stay.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn begin_publication(&self, publication: CommitId) -> Result<Decided, Unreachable>;

    /// Writes records, if there is no head and no other publication has begun since.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<Decided, Unreachable>;

    /// Makes this commit the head, under the same condition. Its changes are in the records
    /// already.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<Decided, Unreachable>;

    /// Removes the cluster, if it still ends at `head`: the head and all machines first, then
    /// everything else. After an error, the same call goes on with that.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn clear(&self, head: Head) -> Result<Decided, Unreachable>;

    /// Identifies the store that answered last, including the cluster's name in it. All members or
    /// standbys of one store give the same text. Empty if the store can't tell.
    fn identity(&self) -> String {
        String::new()
    }

    /// Returns the id in the store's [`CLUSTER_RECORD`](keycore_link::CLUSTER_RECORD), if there is
    /// one.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn cluster_id(&self) -> Result<Option<[u8; 16]>, Unreachable> {
        Ok(None)
    }

    /// Returns the head and the number of records at that head; `None` without a head.
    ///
    /// # Errors
    ///
    /// [`Unreachable`].
    async fn count(&self) -> Result<Option<(Head, u64)>, Unreachable> {
        Ok(None)
    }
}

/// A shared store that can tell how it is set up.
pub(crate) trait Surveyed: SharedStore {
    /// What people call it.
    const NAME: &str;

    /// Finds out whether it is fit for a cluster. Changes nothing.
    async fn survey(&self) -> Survey;

    /// Returns a warning for each certificate or password that expires soon.
    async fn expiring(&self) -> Vec<String>;
}

/// How a shared store is set up, in sentences for its administrator.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// What it has of the cluster, if it answers.
    pub(crate) look: Option<Look>,
    /// What has to be corrected.
    pub(crate) problems: Vec<String>,
    /// What works, but may lose commits.
    pub(crate) risks: Vec<String>,
    pub(crate) remarks: Vec<String>,
}

/// What one look shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Look {
    /// The head; `None` if there is no such cluster.
    pub head: Option<Head>,
    /// All machines, by number.
    pub machines: Vec<Machine>,
}

/// The store's decision on a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decided {
    /// It was made.
    Made,
    /// The store ends elsewhere, so it was not made. For a publication, `None` means that another
    /// one has begun.
    Conflict(Option<Head>),
    /// The store can't take it, for this reason: it is too large, or the store is full. This call
    /// has changed nothing. Where an earlier one for the same commit went unanswered, that one may
    /// have.
    Refused(String),
}

impl Decided {
    /// The refusal of a commit that seals a record anew which the store does not have.
    pub(crate) fn lacks_resealed() -> Self {
        Self::Refused("the shared store lacks a record that the commit reseals".to_owned())
    }
}

/// The store did not answer, or not as a store does.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub String);
