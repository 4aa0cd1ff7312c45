//! A machine's copy of the shared store, for what publishes it and brings it up to date.

use std::path::Path;
use std::sync::Arc;

use keycore_link::{CLUSTER_RECORD, Commit, CommitId, Head, Revision, cluster_id};
use rusqlite::{Connection, TransactionBehavior};

use crate::error::StoreError;
use crate::sharing::Sharing;
use crate::sqlite::error::{Error, without_changes};
use crate::sqlite::shared::replacement::Replacement;
use crate::sqlite::shared::tables::{self, Stage};
use crate::sqlite::{SqliteStore, archive, commit, read, schema};

/// A machine's copy of the shared store, for what publishes it and brings it up to date. It takes a
/// handle of its own; all replicas of the machine may have one.
pub struct SharedCopy {
    pub(in crate::sqlite) store: SqliteStore,
    pub(super) sharing: Arc<Sharing>,
    pub(super) replacement: Option<Replacement>,
    /// When the records had been copied this often, they were found to be others.
    pub(super) forged: Option<u64>,
}

/// What a store is to its machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The machine's own.
    Own {
        /// The last commit's number.
        revision: Revision,
    },
    /// It is being published, since [`SharedCopy::begin_publish`]. It can't be changed meanwhile.
    Publishing {
        /// The machine's number.
        machine: u16,
        /// The machine's random mark.
        mark: CommitId,
        /// The last commit.
        head: Head,
    },
    /// A copy is about to come from the shared store, since [`SharedCopy::begin_replacement`]. The
    /// store is empty, and can't be changed meanwhile.
    Joining {
        /// The machine's number.
        machine: u16,
        /// The machine's random mark.
        mark: CommitId,
    },
    /// A copy of the shared store.
    Shared {
        /// The machine's number.
        machine: u16,
        /// The machine's random mark.
        mark: CommitId,
        /// The last commit that it has.
        head: Head,
    },
}

/// What became of a commit from the shared store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Taken {
    /// The copy has it now.
    Applied,
    /// The copy had it already.
    Known,
    /// There is a gap before it, or no copy yet: all records have to be copied.
    TooOld,
    /// The copy and the shared store have gone different ways.
    Parted,
    /// It was not made by this cluster's engines.
    Forged,
}

/// What a shared store lacks that ends before this machine's copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lost {
    /// These commits, in this order; none if it lacks nothing. If they are many, these are the
    /// first few megabytes: ask again when the shared store has them.
    These(Vec<Commit>),
    /// The copy and the shared store have gone different ways, or too much is lost.
    Parted,
}

impl SharedCopy {
    /// Opens the store in the file `path` as [`SqliteStore::open`] does.
    ///
    /// # Errors
    ///
    /// As [`SqliteStore::open`].
    pub fn open(path: &Path, sharing: Arc<Sharing>) -> Result<Self, StoreError> {
        Ok(Self { store: SqliteStore::open(path)?, sharing, replacement: None, forged: None })
    }

    /// What the store is to this machine. Costs microseconds.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    pub fn standing(&mut self) -> Result<Standing, StoreError> {
        let read = || {
            let snapshot = self.store.db.unchecked_transaction()?;
            Ok((read::revision(&snapshot)?, tables::copy(&snapshot)?))
        };
        let (revision, copy) = read().map_err(|error| self.store.fail(error))?;
        Ok(match copy {
            None => Standing::Own { revision },
            Some(tables::Copy { stage, machine, mark, id, .. }) => {
                let head = Head { revision, id };
                match stage {
                    Stage::Publishing | Stage::PublishingAgain => {
                        Standing::Publishing { machine, mark, head }
                    }
                    Stage::Joining => Standing::Joining { machine, mark },
                    Stage::Shared => Standing::Shared { machine, mark, head },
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
        let record = archive::one(&self.store.db, kind, id).map_err(|error| self.store.fail(error));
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

    /// Notes when the shared store last answered, in milliseconds since 1970-01-01T00:00:00Z. A
    /// power cut may undo that.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be written.
    pub fn note_contact(&mut self, wall: u64) -> Result<(), StoreError> {
        let db = &self.store.db;
        let note = || {
            if !schema::is_shared(db)? {
                return Ok(());
            }
            // Does not wait for the disk.
            db.pragma_update(None, "synchronous", "NORMAL")?;
            let noted = tables::note_contact(db, wall);
            db.pragma_update(None, "synchronous", "FULL")?;
            noted
        };
        note().map_err(|error| self.store.fail(error))
    }

    /// What [`SharedCopy::note_contact`] noted last.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read.
    pub fn last_contact(&mut self) -> Result<Option<u64>, StoreError> {
        let db = &self.store.db;
        let read = || if schema::is_shared(db)? { tables::last_contact(db) } else { Ok(None) };
        read().map_err(|error| self.store.fail(error))
    }

    /// Leaves the cluster's shared store. With `last`, the records stay and are the machine's own;
    /// otherwise they are erased. Does nothing if the store is the machine's own already.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be written, or is being published.
    pub fn leave(&mut self, last: bool) -> Result<(), StoreError> {
        let left = leave(&mut self.store.db, last);
        self.store.seen = None;
        left.map_err(|error| self.fail(error))
    }

    pub(super) fn fail(&self, error: Error) -> StoreError {
        without_changes(&self.store.path, error)
    }
}

fn leave(db: &mut Connection, last: bool) -> Result<(), Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let Some(copy) = tables::copy(&transaction)? else { return Ok(()) };
    if copy.is_published() {
        return Err(Error::Copying);
    }
    if !last {
        commit::clear(&transaction)?;
        commit::set_revision(&transaction, read::revision(&transaction)?.next())?;
    }
    tables::remove(&transaction)?;
    Ok(transaction.commit()?)
}
