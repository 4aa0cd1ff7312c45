//! The replication interface of the local copy of a shared store.

use std::path::Path;
use std::sync::Arc;

use keycore_link::{CLUSTER_RECORD, Commit, CommitId, Head, Revision, cluster_id};
use rusqlite::{Connection, TransactionBehavior};

use crate::error::StoreError;
use crate::sharing::Sharing;
use crate::sqlite::error::{Error, into_store_error};
use crate::sqlite::shared::replacement::Replacement;
use crate::sqlite::shared::tables::{self, Stage};
use crate::sqlite::{SqliteStore, archive, commit, read, saved, schema};

/// A handle for publishing the local store and for updating it from the shared store. It has its
/// own database connection, and every replica of the machine may have one.
pub struct SharedCopy {
    pub(in crate::sqlite) store: SqliteStore,
    pub(super) sharing: Arc<Sharing>,
    pub(super) replacement: Option<Replacement>,
    /// The value of `CopyMeta::full_copies` when the records were found to be forged.
    pub(super) forged_copy_number: Option<u64>,
}

/// Replication state of the local store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationState {
    /// The store is local, not shared.
    Own {
        /// The revision of the last commit.
        revision: Revision,
    },
    /// The store is being published ([`SharedCopy::begin_publish`]), and is read-only meanwhile.
    Publishing {
        /// The machine's number.
        machine: u16,
        /// The machine's random instance id.
        mark: CommitId,
        /// The last commit.
        head: Head,
    },
    /// The store is waiting for its first copy of the shared store
    /// ([`SharedCopy::begin_replacement`]), and is empty and read-only meanwhile.
    Joining {
        /// The machine's number.
        machine: u16,
        /// The machine's random instance id.
        mark: CommitId,
    },
    /// A copy of the shared store.
    Shared {
        /// The machine's number.
        machine: u16,
        /// The machine's random instance id.
        mark: CommitId,
        /// The last commit in the copy.
        head: Head,
    },
}

/// The outcome of applying a commit from the shared store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// The commit was applied.
    Applied,
    /// The commit had already been applied.
    Known,
    /// Earlier commits are missing, or there is no copy yet. All records have to be copied.
    TooOld,
    /// The copy and the shared store have diverged.
    Parted,
    /// The commit was not made by this cluster's engines.
    Forged,
}

/// The commits missing from a shared store that is behind the local copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MissingCommits {
    /// The missing commits, in order; empty if there are none. At most a few megabytes are
    /// returned, so call again once the shared store has them.
    These(Vec<Commit>),
    /// The copy and the shared store have diverged, or too many commits are missing.
    Parted,
}

impl SharedCopy {
    /// Opens the store in the file `path` as [`SqliteStore::open`] does.
    ///
    /// # Errors
    ///
    /// As [`SqliteStore::open`].
    pub fn open(path: &Path, sharing: Arc<Sharing>) -> Result<Self, StoreError> {
        Ok(Self {
            store: SqliteStore::open(path)?,
            sharing,
            replacement: None,
            forged_copy_number: None,
        })
    }

    /// Returns the replication state. Takes microseconds.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    pub fn replication_state(&mut self) -> Result<ReplicationState, StoreError> {
        let read = || {
            let snapshot = self.store.db.unchecked_transaction()?;
            Ok((read::revision(&snapshot)?, tables::copy_meta(&snapshot)?))
        };
        let (revision, copy) = read().map_err(|error| self.store.fail(error))?;
        Ok(match copy {
            None => ReplicationState::Own { revision },
            Some(tables::CopyMeta { stage, machine, mark, id, .. }) => {
                let head = Head { revision, id };
                match stage {
                    Stage::Publishing | Stage::Republishing => {
                        ReplicationState::Publishing { machine, mark, head }
                    }
                    Stage::Joining => ReplicationState::Joining { machine, mark },
                    Stage::Shared => ReplicationState::Shared { machine, mark, head },
                }
            }
        })
    }

    /// Returns the id of the cluster in the copy; `None` if it is not initialized.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    pub fn cluster_id(&mut self) -> Result<Option<[u8; 16]>, StoreError> {
        let (kind, id) = CLUSTER_RECORD;
        let record =
            archive::load(&self.store.db, kind, id).map_err(|error| self.store.fail(error));
        Ok(record?.and_then(|record| cluster_id(&record.sealed)))
    }

    /// Returns the number of records, if the copy ends at `head`.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    pub fn count_at(&mut self, head: Head) -> Result<Option<u64>, StoreError> {
        let read = || {
            let snapshot = self.store.db.unchecked_transaction()?;
            let is_at_head = read::last(&snapshot)? == (head.revision, Some(head.id));
            is_at_head.then(|| read::total(&snapshot)).transpose()
        };
        read().map_err(|error| self.store.fail(error))
    }

    /// Records when the shared store last replied, in milliseconds since the Unix epoch. The value
    /// may be lost in a power cut.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be written.
    pub fn record_contact(&mut self, unix_millis: u64) -> Result<(), StoreError> {
        let db = &self.store.db;
        let write = || {
            if !schema::is_shared(db)? {
                return Ok(());
            }
            // Skip the fsync.
            db.pragma_update(None, "synchronous", "NORMAL")?;
            let result = tables::record_contact(db, unix_millis);
            db.pragma_update(None, "synchronous", "FULL")?;
            result
        };
        write().map_err(|error| self.store.fail(error))
    }

    /// Returns the time last recorded by [`SharedCopy::record_contact`].
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read.
    pub fn last_contact(&mut self) -> Result<Option<u64>, StoreError> {
        let db = &self.store.db;
        let read = || if schema::is_shared(db)? { tables::last_contact(db) } else { Ok(None) };
        read().map_err(|error| self.store.fail(error))
    }

    /// Leaves the shared store. If `last` is set, the records are kept as a local store; otherwise
    /// they are erased. Does nothing if the store is already local.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be written, or is being published.
    pub fn leave(&mut self, last: bool) -> Result<(), StoreError> {
        let result = leave(&mut self.store.db, last);
        self.store.cached_head = None;
        result.map_err(|error| self.fail(error))
    }

    /// Converts an internal error to a [`StoreError`] with the store's path.
    pub(super) fn fail(&self, error: Error) -> StoreError {
        into_store_error(&self.store.path, error)
    }
}

fn leave(db: &mut Connection, last: bool) -> Result<(), Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let Some(copy) = tables::copy_meta(&transaction)? else { return Ok(()) };
    if copy.is_publishing() {
        return Err(Error::Copying);
    }
    if !last {
        commit::clear(&transaction)?;
        commit::set_revision(&transaction, read::revision(&transaction)?.next())?;
    }
    tables::remove(&transaction)?;
    transaction.commit()?;
    if last { Ok(()) } else { saved::remove_all(db) }
}
