//! Verifies that the cluster's engines wrote the local copy, either commit by commit or by reading
//! all records.

use keycore_link::{Changes, Revision};
use rusqlite::{Connection, TransactionBehavior};

use crate::authentication::{Authenticator, Checksum, digest};
use crate::error::StoreError;
use crate::sharing::Sharing;
use crate::sqlite::shared::copy::SharedCopy;
use crate::sqlite::shared::following::shared_meta;
use crate::sqlite::shared::tables::{self, CopyMeta};
use crate::sqlite::{SqliteStore, archive, read};

/// Number of records that are read at a time.
const PAGE_SIZE: usize = 256;

/// The result of verifying the copy's last commit.
pub(in crate::sqlite) enum Verification {
    /// The commit is authentic. Holds the checksum of all records.
    Authentic(Checksum),
    /// Undecided: all records have to be read.
    Unknown,
    /// The commit is not authentic, or the records don't match it.
    Forged,
}

impl SharedCopy {
    /// Verifies that the cluster's engines wrote the copy. Takes microseconds if it is already
    /// verified, and little more if only some commits were applied without a key. Otherwise reads
    /// all records. Returns false if the records were tampered with, and true if there is no key.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read or written.
    pub fn check(&mut self) -> Result<bool, StoreError> {
        loop {
            let db = &mut self.store.db;
            let sharing = &self.sharing;
            let checked = check_commits(db, sharing).map_err(|error| self.store.fail(error))?;
            match checked {
                Verification::Authentic(_) => return Ok(true),
                Verification::Forged => return Ok(false),
                Verification::Unknown => {}
            }
            // Forged records stay until they are replaced, so avoid the slow full read.
            let copy = tables::copy_meta(&self.store.db).map_err(|error| self.store.fail(error))?;
            let full_copies = copy.map(|copy| copy.full_copies);
            if self.forged_copy_number.is_some() && self.forged_copy_number == full_copies {
                return Ok(false);
            }
            // Use a separate snapshot, so that commits can continue while the records are read.
            let reader = SqliteStore::open(&self.store.path)?;
            let checked = reader
                .db
                .unchecked_transaction()
                .and_then(|snapshot| check_records(&mut self.store.db, &snapshot, &self.sharing));
            match checked.map_err(|error| self.store.fail(error))? {
                Verification::Authentic(_) => return Ok(true),
                Verification::Forged => {
                    self.forged_copy_number = full_copies;
                    return Ok(false);
                }
                // The copy was replaced in the meantime.
                Verification::Unknown => {}
            }
        }
    }
}

/// Returns the checksum at the last commit, whose revision is `last`, if that commit was verified.
pub(super) fn checksum_at(
    db: &Connection,
    copy: &CopyMeta,
    last: Revision,
    key: &Authenticator,
) -> rusqlite::Result<Option<Checksum>> {
    if copy.erased == last {
        return Ok(Some(Checksum::EMPTY));
    }
    let checked = tables::last_verified(db)?.filter(|(head, _)| head.revision == last);
    Ok(checked.map(|(head, encrypted)| key.decrypt_checksum(encrypted, head.id)))
}

/// Verifies the commits that were applied without a key. Must be called within a write transaction.
pub(super) fn check_retained(
    db: &Connection,
    copy: &CopyMeta,
    key: &Authenticator,
) -> rusqlite::Result<Verification> {
    let last = read::revision(db)?;
    let (mut revision, mut checksum) = match tables::last_verified(db)? {
        Some((head, encrypted)) if head.revision > copy.erased => {
            (head.revision, key.decrypt_checksum(encrypted, head.id))
        }
        // Start after the erasure, which was authenticated with the previous cluster's key.
        _ => (copy.erased, Checksum::EMPTY),
    };
    while revision < last {
        revision = revision.next();
        let Some(commit) = tables::retained(db, revision)? else {
            return Ok(Verification::Unknown);
        };
        let Some(changed) = commit.changed else { return Ok(Verification::Unknown) };
        changed.iter().for_each(|record| key.toggle(&mut checksum, record));
        if !key.verifies(&commit.encoded, checksum) {
            return Ok(Verification::Forged);
        }
        tables::mark_verified(db, revision, key.encrypt_checksum(checksum, commit.id))?;
    }
    Ok(Verification::Authentic(checksum))
}

fn check_commits(db: &mut Connection, sharing: &Sharing) -> rusqlite::Result<Verification> {
    let nothing_to_do = Ok(Verification::Authentic(Checksum::EMPTY));
    let snapshot = db.transaction()?;
    let Some(copy) = shared_meta(&snapshot)? else { return nothing_to_do };
    let Some(key) = sharing.key_since(copy.erased) else { return nothing_to_do };
    let key = Authenticator::new(&key);
    if let Some(checksum) = checksum_at(&snapshot, &copy, read::revision(&snapshot)?, &key)? {
        return Ok(Verification::Authentic(checksum));
    }
    drop(snapshot);
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let Some(copy) = shared_meta(&transaction)? else { return nothing_to_do };
    let checked = check_retained(&transaction, &copy, &key)?;
    transaction.commit()?;
    Ok(checked)
}

/// Verifies all records in `snapshot`, plus the changes made since. Returns
/// [`Verification::Unknown`] if the copy was replaced in the meantime.
pub(in crate::sqlite) fn check_records(
    db: &mut Connection,
    snapshot: &Connection,
    sharing: &Sharing,
) -> rusqlite::Result<Verification> {
    let Some(old_copy) = shared_meta(snapshot)? else { return Ok(Verification::Unknown) };
    let Some(key) = sharing.key_since(old_copy.erased) else { return Ok(Verification::Unknown) };
    let key = Authenticator::new(&key);
    let first = read::revision(snapshot)?;
    let mut checksum = compute_checksum(snapshot, &key)?;

    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let last = read::revision(&transaction)?;
    let Some(copy) = shared_meta(&transaction)? else { return Ok(Verification::Unknown) };
    if copy.erased != old_copy.erased || tables::id(&transaction, first)? != Some(old_copy.id) {
        return Ok(Verification::Unknown);
    }
    let Changes::These(changed) = read::changes_until(&transaction, last, first)? else {
        return Ok(Verification::Unknown);
    };
    for (kind, id) in changed {
        for record in [archive::load(snapshot, kind, id)?, archive::load(&transaction, kind, id)?] {
            record.iter().for_each(|record| key.toggle(&mut checksum, &digest(record)));
        }
    }
    let commit = tables::retained(&transaction, last)?;
    let Some(commit) = commit.filter(|commit| key.verifies(&commit.encoded, checksum)) else {
        return Ok(Verification::Forged);
    };
    tables::mark_verified(&transaction, last, key.encrypt_checksum(checksum, commit.id))?;
    transaction.commit()?;
    Ok(Verification::Authentic(checksum))
}

/// Reads all records and returns their checksum.
pub(super) fn compute_checksum(db: &Connection, key: &Authenticator) -> rusqlite::Result<Checksum> {
    let mut checksum = Checksum::EMPTY;
    let mut after = None;
    loop {
        let page = archive::export(db, after, PAGE_SIZE)?;
        let Some(last) = page.last() else { return Ok(checksum) };
        after = Some((last.kind, last.id));
        page.iter().for_each(|record| key.toggle(&mut checksum, &digest(record)));
    }
}
