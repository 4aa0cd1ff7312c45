//! Taking all records from the shared store.

use keycore_link::{ArchivedRecord, Commit, CommitId, Content, Revision};
use rusqlite::{Connection, TransactionBehavior};

use crate::authentication::{Authenticator, Sum, digest};
use crate::error::StoreError;
use crate::sharing::CommitKey;
use crate::sqlite::error::Error;
use crate::sqlite::shared::copy::SharedCopy;
use crate::sqlite::shared::tables::{self, Copy, Proof, Stage};
use crate::sqlite::{archive, commit, read};

/// Memory for changed pages while records are taken, in KiB. Their tags come in no order, so with
/// less, the same pages would be written again and again.
const CACHE_KIB: i64 = 64 << 10;

/// The memory that SQLite takes by itself.
const USUAL_CACHE_KIB: i64 = 2000;

/// A replacement under way, within a write transaction.
pub(super) struct Replacement {
    machine: u16,
    mark: CommitId,
    /// The key and the sum over the records so far; `None` if the engine is sealed.
    sum: Option<(Authenticator, Sum)>,
}

impl SharedCopy {
    /// Begins to take all records from the shared store. Whoever reads the store finds the old ones
    /// until [`SharedCopy::end_replacement`]; whoever writes waits, and fails after a few seconds.
    ///
    /// # Errors
    ///
    /// [`StoreError::Occupied`] if the store is the machine's own and has records; [`StoreError`]
    /// if it can't be written, or is being published.
    pub fn begin_replacement(&mut self, machine: u16, mark: CommitId) -> Result<(), StoreError> {
        self.abort_replacement();
        let erased = begin(&mut self.store.db, machine, mark).map_err(|error| self.fail(error))?;
        let key = self.sharing.key_since(erased);
        let sum = key.map(|key| (Authenticator::new(&key), Sum::EMPTY));
        self.replacement = Some(Replacement { machine, mark, sum });
        Ok(())
    }

    /// Verifies the replacement with `key`, for an engine that is still sealed. Must be called
    /// before the first records are added.
    pub fn verify_replacement_with(&mut self, key: &CommitKey) {
        if let Some(replacement) = &mut self.replacement {
            replacement.sum = Some((Authenticator::new(key), Sum::EMPTY));
        }
    }

    /// Adds records.
    ///
    /// # Errors
    ///
    /// [`StoreError::Forged`] if the records contradict each other; [`StoreError`] if the store
    /// can't be written, or no replacement is under way. After an error it can only be given up.
    pub fn replace(&mut self, records: &[ArchivedRecord]) -> Result<(), StoreError> {
        let Some(replacement) = &mut self.replacement else {
            return Err(self.fail(Error::Copying));
        };
        if let Some((key, sum)) = &mut replacement.sum {
            records.iter().for_each(|record| key.toggle(sum, &digest(record)));
        }
        archive::import(&self.store.db, records).map_err(|error| self.fail(error))
    }

    /// Ends the replacement. `last` is the commit that the records end with.
    ///
    /// # Errors
    ///
    /// [`StoreError::Forged`] if the records are not those of this commit: they were changed on
    /// their way, or the cluster was zeroized and made anew. For the latter, a person decides to
    /// forget the key (`Sharing::set_key`) and to take them. [`StoreError`] if the store can't be
    /// written. In all these cases the old records stay.
    pub fn end_replacement(&mut self, last: &Commit) -> Result<(), StoreError> {
        let Some(replacement) = self.replacement.take() else {
            return Err(self.fail(Error::Copying));
        };
        let ended = end(&self.store.db, &replacement, last);
        self.abort_replacement();
        ended.map_err(|error| self.fail(error))
    }

    /// Gives the replacement up. The old records stay. A store that was empty stays
    /// [`Standing::Joining`](crate::Standing::Joining), with the machine's number, until another
    /// replacement ends or the machine [leaves](SharedCopy::leave). Does nothing if none is under
    /// way.
    pub fn abort_replacement(&mut self) {
        archive::end(&self.store.db);
        self.store.seen = None;
        self.replacement = None;
        // Only costs memory if it fails.
        let _usual = self.store.db.pragma_update(None, "cache_size", -USUAL_CACHE_KIB);
    }
}

/// Begins the transaction, and empties the store within it. Returns when the store was last erased.
fn begin(db: &mut Connection, machine: u16, mark: CommitId) -> Result<Revision, Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let copy = match tables::copy(&transaction)? {
        Some(copy) if copy.stage == Stage::Publishing => return Err(Error::Copying),
        Some(copy) => copy,
        None if read::total(&transaction)? > 0 => return Err(Error::Occupied),
        None => {
            tables::create(&transaction)?;
            let (id, erased) = (CommitId([0; 16]), Revision(0));
            Copy { stage: Stage::Joining, machine, mark, id, erased, copied: 0 }
        }
    };
    if copy.stage == Stage::Joining {
        // Known after a crash, so that the machine keeps its number.
        Copy { machine, mark, ..copy }.write(&transaction)?;
    }
    transaction.commit()?;

    db.pragma_update(None, "cache_size", -CACHE_KIB)?;
    db.execute_batch("BEGIN IMMEDIATE")?;
    commit::clear(db)?;
    tables::forget_commits(db)?;
    Ok(copy.erased)
}

fn end(db: &Connection, replacement: &Replacement, last: &Commit) -> Result<(), Error> {
    let &Replacement { machine, mark, ref sum } = replacement;
    let (revision, id) = (last.head.revision, last.head.id);
    let copy = tables::copy(db)?.ok_or(Error::Copying)?;
    if archive::newest_version(db)? > revision {
        return Err(Error::Forged);
    }
    let encoded = last.encode();
    let (mut proof, mut erased) = (Proof::None, copy.erased);
    if last.content == Content::Erasure {
        // Otherwise whoever writes to the shared store could empty the copies of all machines.
        let is_forged = sum.as_ref().is_some_and(|(key, sum)| !key.verifies(&encoded, *sum));
        if is_forged || read::total(db)? > 0 {
            return Err(Error::Forged);
        }
        erased = revision;
    } else if let Some((key, sum)) = sum {
        if !key.verifies(&encoded, *sum) {
            return Err(Error::Forged);
        }
        proof = Proof::Sum(key.hide(*sum, id));
    }
    commit::set_revision(db, revision)?;
    tables::keep(db, last.head, &encoded, &proof)?;
    let copied = copy.copied + 1;
    Copy { stage: Stage::Shared, machine, mark, id, erased, copied }.write(db)?;
    Ok(db.execute_batch("COMMIT")?)
}
