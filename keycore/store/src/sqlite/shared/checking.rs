//! Checking that the copy has what the cluster's engines wrote: commit by commit, or all records.

use keycore_link::{Changes, Revision};
use rusqlite::{Connection, TransactionBehavior};

use crate::authentication::{Authenticator, Sum, digest};
use crate::error::StoreError;
use crate::sharing::Sharing;
use crate::sqlite::shared::copy::SharedCopy;
use crate::sqlite::shared::following::shared;
use crate::sqlite::shared::tables::{self, Copy};
use crate::sqlite::{SqliteStore, archive, read};

/// Number of records that are read at a time.
const PAGE: usize = 256;

/// What is known of the copy's last commit.
pub(in crate::sqlite) enum Checked {
    /// An engine of the cluster made it, and this is the sum over all records.
    Good(Sum),
    /// All records have to be read.
    Unknown,
    /// No engine of the cluster made it, or the records are others.
    Forged,
}

impl SharedCopy {
    /// Checks that the cluster's engines wrote what is in the copy. Costs microseconds if that is
    /// known, and little if only some commits were taken without a key. Otherwise reads all
    /// records. Returns false if somebody else has changed them; true without a key.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read or written.
    pub fn check(&mut self) -> Result<bool, StoreError> {
        loop {
            let (db, sharing) = (&mut self.store.db, &self.sharing);
            let checked = check_commits(db, sharing).map_err(|error| self.store.fail(error))?;
            match checked {
                Checked::Good(_) => return Ok(true),
                Checked::Forged => return Ok(false),
                Checked::Unknown => {}
            }
            // Forged records stay until they are replaced, and reading them takes long.
            let copy = tables::copy(&self.store.db).map_err(|error| self.store.fail(error))?;
            let copied = copy.map(|copy| copy.copied);
            if self.forged.is_some() && self.forged == copied {
                return Ok(false);
            }
            // Commits go on while the records are read.
            let snapshot = SqliteStore::open(&self.store.path)?;
            let checked = snapshot
                .db
                .unchecked_transaction()
                .and_then(|then| check_records(&mut self.store.db, &then, &self.sharing));
            match checked.map_err(|error| self.store.fail(error))? {
                Checked::Good(_) => return Ok(true),
                Checked::Forged => {
                    self.forged = copied;
                    return Ok(false);
                }
                // It was replaced meanwhile.
                Checked::Unknown => {}
            }
        }
    }
}

/// The sum over all records at the last commit, which has the number `last`, if that was checked.
pub(super) fn sum_at(
    db: &Connection,
    copy: &Copy,
    last: Revision,
    key: &Authenticator,
) -> rusqlite::Result<Option<Sum>> {
    if copy.erased == last {
        return Ok(Some(Sum::EMPTY));
    }
    let checked = tables::last_checked(db)?.filter(|(head, _)| head.revision == last);
    Ok(checked.map(|(head, hidden)| key.reveal(hidden, head.id)))
}

/// Checks the commits that were taken without a key, within a write transaction.
pub(super) fn check_kept(
    db: &Connection,
    copy: &Copy,
    key: &Authenticator,
) -> rusqlite::Result<Checked> {
    let last = read::revision(db)?;
    let (mut at, mut sum) = match tables::last_checked(db)? {
        Some((head, hidden)) if head.revision > copy.erased => {
            (head.revision, key.reveal(hidden, head.id))
        }
        // An erasure was made with the key of the cluster that it ended.
        _ => (copy.erased, Sum::EMPTY),
    };
    while at < last {
        at = at.next();
        let Some(commit) = tables::kept(db, at)? else { return Ok(Checked::Unknown) };
        let Some(changed) = commit.changed else { return Ok(Checked::Unknown) };
        changed.iter().for_each(|record| key.toggle(&mut sum, record));
        if !key.verifies(&commit.encoded, sum) {
            return Ok(Checked::Forged);
        }
        tables::note_checked(db, at, key.hide(sum, commit.id))?;
    }
    Ok(Checked::Good(sum))
}

fn check_commits(db: &mut Connection, sharing: &Sharing) -> rusqlite::Result<Checked> {
    let nothing_to_do = Ok(Checked::Good(Sum::EMPTY));
    let snapshot = db.transaction()?;
    let Some(copy) = shared(&snapshot)? else { return nothing_to_do };
    let Some(key) = sharing.key_since(copy.erased) else { return nothing_to_do };
    let key = Authenticator::new(&key);
    if let Some(sum) = sum_at(&snapshot, &copy, read::revision(&snapshot)?, &key)? {
        return Ok(Checked::Good(sum));
    }
    drop(snapshot);
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let Some(copy) = shared(&transaction)? else { return nothing_to_do };
    let checked = check_kept(&transaction, &copy, &key)?;
    transaction.commit()?;
    Ok(checked)
}

/// Reads all records as they were when the transaction of `then` began, and what has changed since.
/// Returns [`Checked::Unknown`] if the copy was replaced meanwhile.
pub(in crate::sqlite) fn check_records(
    db: &mut Connection,
    then: &Connection,
    sharing: &Sharing,
) -> rusqlite::Result<Checked> {
    let Some(was) = shared(then)? else { return Ok(Checked::Unknown) };
    let Some(key) = sharing.key_since(was.erased) else { return Ok(Checked::Unknown) };
    let key = Authenticator::new(&key);
    let first = read::revision(then)?;
    let mut sum = sum_of_all(then, &key)?;

    let now = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let last = read::revision(&now)?;
    let Some(copy) = shared(&now)? else { return Ok(Checked::Unknown) };
    if copy.erased != was.erased || tables::id(&now, first)? != Some(was.id) {
        return Ok(Checked::Unknown);
    }
    let Changes::These(changed) = read::changes_until(&now, last, first)? else {
        return Ok(Checked::Unknown);
    };
    for (kind, id) in changed {
        for record in [archive::one(then, kind, id)?, archive::one(&now, kind, id)?] {
            record.iter().for_each(|record| key.toggle(&mut sum, &digest(record)));
        }
    }
    let commit = tables::kept(&now, last)?;
    let Some(commit) = commit.filter(|commit| key.verifies(&commit.encoded, sum)) else {
        return Ok(Checked::Forged);
    };
    tables::note_checked(&now, last, key.hide(sum, commit.id))?;
    now.commit()?;
    Ok(Checked::Good(sum))
}

/// Reads all records and returns their sum.
pub(super) fn sum_of_all(db: &Connection, key: &Authenticator) -> rusqlite::Result<Sum> {
    let (mut sum, mut after) = (Sum::EMPTY, None);
    loop {
        let page = archive::export(db, after, PAGE)?;
        let Some(last) = page.last() else { return Ok(sum) };
        after = Some((last.kind, last.id));
        page.iter().for_each(|record| key.toggle(&mut sum, &digest(record)));
    }
}
