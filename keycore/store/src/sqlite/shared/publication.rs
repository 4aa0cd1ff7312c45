//! Making a machine's store the shared one.

use aws_lc_rs::rand;
use keycore_link::{ArchivedRecord, Commit, CommitId, Content, Head, Kind, RecordId, Revision};
use rusqlite::{Connection, TransactionBehavior};

use crate::authentication::Authenticator;
use crate::error::StoreError;
use crate::sharing::Sharing;
use crate::sqlite::error::Error;
use crate::sqlite::shared::checking::sum_of_all;
use crate::sqlite::shared::copy::SharedCopy;
use crate::sqlite::shared::tables::{self, Copy, Proof, Stage};
use crate::sqlite::{archive, read};

impl SharedCopy {
    /// Begins to publish the store: nobody can change it until [`SharedCopy::end_publish`] or
    /// [`SharedCopy::abort_publish`]. Returns its last commit. May be repeated, also by another
    /// process.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read or written, or is being copied from the shared
    /// store.
    pub fn begin_publish(&mut self, machine: u16, mark: CommitId) -> Result<Head, StoreError> {
        begin(&mut self.store.db, machine, mark).map_err(|error| self.fail(error))
    }

    /// At most `limit` records of a store that is being published, ordered by kind and id,
    /// beginning after `after`.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    pub fn records(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<ArchivedRecord>, StoreError> {
        // Nobody changes the store meanwhile, so all pages are of one moment.
        archive::export(&self.store.db, after, limit).map_err(|error| self.store.fail(error))
    }

    /// The commit that the shared store begins with: the last one, or an empty one where there
    /// never was any. Reads all records then.
    ///
    /// # Errors
    ///
    /// [`StoreError::Sealed`] if the engine has no key yet; [`StoreError`] if the store can't be
    /// read, or is not being published.
    pub fn founding_commit(&mut self) -> Result<Commit, StoreError> {
        found(&mut self.store.db, &self.sharing).map_err(|error| self.fail(error))
    }

    /// Ends the publishing: from now on the store is a copy of the shared store, which has this
    /// [founding commit](SharedCopy::founding_commit).
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be written, or is not being published.
    pub fn end_publish(&mut self, commit: &Commit) -> Result<(), StoreError> {
        end(&mut self.store.db, commit).map_err(|error| self.fail(error))
    }

    /// Gives the publishing up: the store is again what it was before. Does nothing if it is not
    /// being published.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be written.
    pub fn abort_publish(&mut self) -> Result<(), StoreError> {
        abort(&mut self.store.db).map_err(|error| self.fail(error))
    }
}

fn begin(db: &mut Connection, machine: u16, mark: CommitId) -> Result<Head, Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let revision = read::revision(&transaction)?;
    let copy = match tables::copy(&transaction)? {
        Some(copy) => {
            let stage = match copy.stage {
                Stage::Joining => return Err(Error::Copying),
                Stage::Publishing => Stage::Publishing,
                Stage::Shared | Stage::PublishingAgain => Stage::PublishingAgain,
            };
            Copy { stage, machine, mark, ..copy }
        }
        None => {
            let mut id = [0; 16];
            rand::fill(&mut id).map_err(|_| Error::Random)?;
            let empty = read::total(&transaction)? == 0;
            let erased = if empty { revision } else { Revision(0) };
            tables::create(&transaction)?;
            Copy { stage: Stage::Publishing, machine, mark, id: CommitId(id), erased, copied: 0 }
        }
    };
    copy.write(&transaction)?;
    transaction.commit()?;
    Ok(Head { revision, id: copy.id })
}

/// The store, if it is being published.
fn published(db: &Connection) -> Result<Copy, Error> {
    tables::copy(db)?.filter(Copy::is_published).ok_or(Error::Copying)
}

fn found(db: &mut Connection, sharing: &Sharing) -> Result<Commit, Error> {
    let copy = published(db)?;
    let revision = read::revision(db)?;
    if let Some(last) = tables::commit(db, revision)? {
        return Ok(last);
    }
    let head = Head { revision, id: copy.id };
    let (before, machine) = (CommitId([0; 16]), copy.machine);
    let content = Content::Changes(Vec::new());
    let mut commit = Commit { before, head, machine, content, mac: [0; 32] };
    let proof = if copy.erased == revision {
        // There is no cluster yet, and so no key. An erasure needs none, for no record follows it.
        commit.content = Content::Erasure;
        Proof::None
    } else {
        let key = Authenticator::new(&sharing.key_since(copy.erased).ok_or(Error::Sealed)?);
        let sum = sum_of_all(db, &key)?;
        key.sign(&mut commit, sum);
        Proof::Sum(key.hide(sum, copy.id))
    };
    tables::keep(db, head, &commit.encode(), &proof)?;
    Ok(commit)
}

fn end(db: &mut Connection, commit: &Commit) -> Result<(), Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let copy = published(&transaction)?;
    if tables::commit(&transaction, commit.head.revision)?.as_ref() != Some(commit) {
        return Err(Error::Forged);
    }
    Copy { stage: Stage::Shared, ..copy }.write(&transaction)?;
    Ok(transaction.commit()?)
}

fn abort(db: &mut Connection) -> Result<(), Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    match tables::copy(&transaction)? {
        Some(copy) if copy.stage == Stage::PublishingAgain => {
            Copy { stage: Stage::Shared, ..copy }.write(&transaction)?;
        }
        Some(copy) if copy.stage == Stage::Publishing => tables::remove(&transaction)?,
        _ => {}
    }
    Ok(transaction.commit()?)
}
