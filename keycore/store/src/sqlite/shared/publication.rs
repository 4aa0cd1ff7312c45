//! Publishing a local store as the shared store.

use aws_lc_rs::rand;
use keycore_link::{ArchivedRecord, Commit, CommitId, Content, Head, Kind, RecordId, Revision};
use rusqlite::{Connection, TransactionBehavior};

use crate::authentication::Authenticator;
use crate::error::StoreError;
use crate::sharing::Sharing;
use crate::sqlite::error::Error;
use crate::sqlite::shared::checking::compute_checksum;
use crate::sqlite::shared::copy::SharedCopy;
use crate::sqlite::shared::tables::{self, CopyMeta, Proof, Stage};
use crate::sqlite::{archive, read};

impl SharedCopy {
    /// Begins to publish the store, which is read-only until [`SharedCopy::end_publish`] or
    /// [`SharedCopy::abort_publish`]. Returns its last commit. May be called again, even by another
    /// process.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read or written, or is being copied from the shared
    /// store.
    pub fn begin_publish(&mut self, machine: u16, mark: CommitId) -> Result<Head, StoreError> {
        begin(&mut self.store.db, machine, mark).map_err(|error| self.fail(error))
    }

    /// Returns at most `limit` records of a store that is being published, ordered by kind and id,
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
        // The store is read-only meanwhile, so the pages are consistent.
        archive::export(&self.store.db, after, limit).map_err(|error| self.store.fail(error))
    }

    /// Returns the first commit of the shared store: the copy's last commit or, if it has none, a
    /// new empty one. Creating that reads all records.
    ///
    /// # Errors
    ///
    /// [`StoreError::Sealed`] if the engine has no key yet; [`StoreError`] if the store can't be
    /// read, or is not being published.
    pub fn founding_commit(&mut self) -> Result<Commit, StoreError> {
        founding_commit(&mut self.store.db, &self.sharing).map_err(|error| self.fail(error))
    }

    /// Finishes publishing. The store becomes a copy of the shared store, which starts with this
    /// [founding commit](SharedCopy::founding_commit).
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be written, or is not being published.
    pub fn end_publish(&mut self, commit: &Commit) -> Result<(), StoreError> {
        end(&mut self.store.db, commit).map_err(|error| self.fail(error))
    }

    /// Cancels publishing, and returns the store to its previous state. Does nothing if it is not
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
    let copy = match tables::copy_meta(&transaction)? {
        Some(copy) => {
            let stage = match copy.stage {
                Stage::Joining => return Err(Error::Copying),
                Stage::Publishing => Stage::Publishing,
                Stage::Shared | Stage::Republishing => Stage::Republishing,
            };
            CopyMeta { stage, machine, mark, ..copy }
        }
        None => {
            let mut id = [0; 16];
            rand::fill(&mut id).map_err(|_| Error::Random)?;
            let empty = read::total(&transaction)? == 0;
            let erased = if empty { revision } else { Revision(0) };
            tables::create(&transaction)?;
            CopyMeta {
                stage: Stage::Publishing,
                machine,
                mark,
                id: CommitId(id),
                erased,
                full_copies: 0,
            }
        }
    };
    copy.write(&transaction)?;
    transaction.commit()?;
    Ok(Head { revision, id: copy.id })
}

/// Returns the copy's metadata, or an error unless the store is being published.
fn require_publishing(db: &Connection) -> Result<CopyMeta, Error> {
    tables::copy_meta(db)?.filter(CopyMeta::is_publishing).ok_or(Error::Copying)
}

fn founding_commit(db: &mut Connection, sharing: &Sharing) -> Result<Commit, Error> {
    let copy = require_publishing(db)?;
    let revision = read::revision(db)?;
    if let Some(last) = tables::commit(db, revision)? {
        return Ok(last);
    }
    let head = Head { revision, id: copy.id };
    let before = CommitId([0; 16]);
    let machine = copy.machine;
    let content = Content::Changes(Vec::new());
    let mut commit = Commit { before, head, machine, content, mac: [0; 32] };
    let proof = if copy.erased == revision {
        // There is no cluster yet, and so no key. An erasure needs none, because it leaves no
        // records.
        commit.content = Content::Erasure;
        Proof::None
    } else {
        let key = Authenticator::new(&sharing.key_since(copy.erased).ok_or(Error::Sealed)?);
        let checksum = compute_checksum(db, &key)?;
        key.sign(&mut commit, checksum);
        Proof::Checksum(key.encrypt_checksum(checksum, copy.id))
    };
    tables::retain_commit(db, head, &commit.encode(), &proof)?;
    Ok(commit)
}

fn end(db: &mut Connection, commit: &Commit) -> Result<(), Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let copy = require_publishing(&transaction)?;
    if tables::commit(&transaction, commit.head.revision)?.as_ref() != Some(commit) {
        return Err(Error::Forged);
    }
    CopyMeta { stage: Stage::Shared, ..copy }.write(&transaction)?;
    Ok(transaction.commit()?)
}

fn abort(db: &mut Connection) -> Result<(), Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    match tables::copy_meta(&transaction)? {
        Some(copy) if copy.stage == Stage::Republishing => {
            CopyMeta { stage: Stage::Shared, ..copy }.write(&transaction)?;
        }
        Some(copy) if copy.stage == Stage::Publishing => tables::remove(&transaction)?,
        _ => {}
    }
    Ok(transaction.commit()?)
}
