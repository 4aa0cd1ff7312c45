//! Replacing the local copy with all records of the shared store.

use std::path::{Path, PathBuf};

use keycore_link::{ArchivedRecord, Commit, CommitId, Content, Kind, Revision};
use rusqlite::{Connection, TransactionBehavior};

use crate::authentication::{Authenticator, Checksum, digest};
use crate::error::StoreError;
use crate::sharing::CommitKey;
use crate::sqlite::error::Error;
use crate::sqlite::shared::copy::SharedCopy;
use crate::sqlite::shared::tables::{self, CopyMeta, Proof, Stage};
use crate::sqlite::{archive, commit, read, saved};

/// Page cache size during a replacement, in KiB. Tags arrive in random order, so a smaller cache
/// would write the same pages repeatedly.
const REPLACEMENT_CACHE_KIB: i64 = 64 << 10;

/// SQLite's default page cache size, in KiB.
const DEFAULT_CACHE_KIB: i64 = 2000;

/// A replacement in progress, within a write transaction.
pub(super) struct Replacement {
    machine: u16,
    mark: CommitId,
    /// The key and the checksum of the records so far; `None` if the engine is sealed.
    checksum: Option<(Authenticator, Checksum)>,
}

impl SharedCopy {
    /// Saves the store, which ends at `revision`, in a file beside it. Returns the file's path, or
    /// `None` if too many are saved already. An erasure deletes the file.
    ///
    /// # Errors
    ///
    /// [`StoreError::SavedCopy`] if the file can't be written.
    pub fn save(&mut self, revision: Revision) -> Result<Option<PathBuf>, StoreError> {
        saved::save(&self.store.db, &self.store.path, revision)
            .map_err(|error| self.fail(Error::SavedCopy(error)))
    }

    /// Deletes the file `saved`, unless it has a record of this kind that the store now lacks.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if either can't be read, or the file can't be deleted.
    pub fn remove_if_redundant(&mut self, saved: &Path, kind: Kind) -> Result<(), StoreError> {
        saved::remove_if_redundant(&self.store.db, saved, kind).map_err(|error| self.fail(error))
    }

    /// Begins to replace all records with those of the shared store. Readers see the old records
    /// until [`SharedCopy::end_replacement`]. Writers block, and fail after a few seconds.
    ///
    /// # Errors
    ///
    /// [`StoreError::Occupied`] if the store is local and has records; [`StoreError`] if it can't
    /// be written, or is being published.
    pub fn begin_replacement(&mut self, machine: u16, mark: CommitId) -> Result<(), StoreError> {
        self.abort_replacement();
        let erased = begin(&mut self.store.db, machine, mark).map_err(|error| self.fail(error))?;
        let key = self.sharing.key_since(erased);
        let checksum = key.map(|key| (Authenticator::new(&key), Checksum::EMPTY));
        self.replacement = Some(Replacement { machine, mark, checksum });
        Ok(())
    }

    /// Verifies the replacement with `key`, for an engine that is still sealed. Must be called
    /// before the first records are added.
    pub fn verify_replacement_with(&mut self, key: &CommitKey) {
        if let Some(replacement) = &mut self.replacement {
            replacement.checksum = Some((Authenticator::new(key), Checksum::EMPTY));
        }
    }

    /// Adds records.
    ///
    /// # Errors
    ///
    /// [`StoreError::Forged`] if the records contradict each other; [`StoreError`] if the store
    /// can't be written, or no replacement is in progress. After an error it can only be aborted.
    pub fn replace(&mut self, records: &[ArchivedRecord]) -> Result<(), StoreError> {
        let Some(replacement) = &mut self.replacement else {
            return Err(self.fail(Error::Copying));
        };
        if let Some((key, checksum)) = &mut replacement.checksum {
            records.iter().for_each(|record| key.toggle(checksum, &digest(record)));
        }
        archive::import(&self.store.db, records).map_err(|error| self.fail(error))
    }

    /// Finishes the replacement. `last` is the commit that the records correspond to.
    ///
    /// # Errors
    ///
    /// [`StoreError::Forged`] if the records don't match this commit: they were modified in
    /// transit, or the cluster was zeroized and initialized again. In the latter case, an operator
    /// can decide to discard the key (`Sharing::set_key`) and accept them. [`StoreError`] if the
    /// store can't be written. In all these cases the old records stay.
    pub fn end_replacement(&mut self, last: &Commit) -> Result<(), StoreError> {
        let Some(replacement) = self.replacement.take() else {
            return Err(self.fail(Error::Copying));
        };
        let ended = end(&self.store.db, &replacement, last);
        self.abort_replacement();
        ended.map_err(|error| self.fail(error))
    }

    /// Aborts the replacement. The old records stay. A store that was empty stays
    /// [`ReplicationState::Joining`](crate::ReplicationState::Joining), with the machine's number,
    /// until another replacement ends or the machine [leaves](SharedCopy::leave). Does nothing if
    /// none is in progress.
    pub fn abort_replacement(&mut self) {
        archive::end(&self.store.db);
        self.store.cached_head = None;
        self.replacement = None;
        // A failure only wastes memory.
        let _ignored = self.store.db.pragma_update(None, "cache_size", -DEFAULT_CACHE_KIB);
    }
}

/// Begins the transaction, and empties the store within it. Returns the revision of the last
/// erasure.
fn begin(db: &mut Connection, machine: u16, mark: CommitId) -> Result<Revision, Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let copy = match tables::copy_meta(&transaction)? {
        Some(copy) if copy.stage == Stage::Publishing => return Err(Error::Copying),
        Some(copy) => copy,
        None if read::total(&transaction)? > 0 => return Err(Error::Occupied),
        None => {
            tables::create(&transaction)?;
            let id = CommitId([0; 16]);
            let erased = Revision(0);
            CopyMeta { stage: Stage::Joining, machine, mark, id, erased, full_copies: 0 }
        }
    };
    if copy.stage == Stage::Joining {
        // Committed now, so that the machine keeps its number after a crash.
        CopyMeta { machine, mark, ..copy }.write(&transaction)?;
    }
    transaction.commit()?;

    db.pragma_update(None, "cache_size", -REPLACEMENT_CACHE_KIB)?;
    db.execute_batch("BEGIN IMMEDIATE")?;
    commit::clear(db)?;
    tables::clear_commits(db)?;
    Ok(copy.erased)
}

fn end(db: &Connection, replacement: &Replacement, last: &Commit) -> Result<(), Error> {
    let &Replacement { machine, mark, ref checksum } = replacement;
    let revision = last.head.revision;
    let id = last.head.id;
    let copy = tables::copy_meta(db)?.ok_or(Error::Copying)?;
    if archive::newest_version(db)? > revision {
        return Err(Error::Forged);
    }
    let encoded = last.encode();
    let mut proof = Proof::None;
    let mut erased = copy.erased;
    if last.content == Content::Erasure {
        // Without this check, anyone with write access to the shared store could erase every
        // machine's copy.
        let is_forged =
            checksum.as_ref().is_some_and(|(key, checksum)| !key.verifies(&encoded, *checksum));
        if is_forged || read::total(db)? > 0 {
            return Err(Error::Forged);
        }
        erased = revision;
    } else if let Some((key, checksum)) = checksum {
        if !key.verifies(&encoded, *checksum) {
            return Err(Error::Forged);
        }
        proof = Proof::Checksum(key.encrypt_checksum(*checksum, id));
    }
    commit::set_revision(db, revision)?;
    tables::retain_commit(db, last.head, &encoded, &proof)?;
    let full_copies = copy.full_copies + 1;
    CopyMeta { stage: Stage::Shared, machine, mark, id, erased, full_copies }.write(db)?;
    db.execute_batch("COMMIT")?;
    if last.content == Content::Erasure { saved::remove_all(db) } else { Ok(()) }
}
