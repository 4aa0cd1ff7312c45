//! Commits: the only way to change the store.

use std::collections::HashSet;

use rusqlite::{
    Connection, ErrorCode, OptionalExtension, Transaction, TransactionBehavior, params,
};

use crate::sqlite::error::Error;
use crate::sqlite::{FEED_LENGTH, read, saved, schema};
use keycore_link::{Change, GroupTag, IndexTag, Kind, RecordId, Revision};

/// Advice for an attempt to change a shared store locally.
const COMMIT_REMEDY: &str = "only engines with [cluster] in their configuration change it";

/// Applies the changes atomically: dropping the transaction rolls it back.
pub(super) fn commit(
    db: &mut Connection,
    base: Revision,
    changes: &[Change],
) -> Result<Revision, Error> {
    check_no_duplicates(changes)?;
    let transaction = begin(db, COMMIT_REMEDY)?;
    if read::revision(&transaction)? != base {
        return Err(Error::Conflict);
    }
    let new = base.next();
    apply_all(&transaction, new, changes)?;
    transaction.commit()?;
    Ok(new)
}

/// Begins a write transaction on a local store. A shared store is refused with `remedy`.
pub(super) fn begin<'a>(
    db: &'a mut Connection,
    remedy: &'static str,
) -> Result<Transaction<'a>, Error> {
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    if schema::is_shared(&transaction)? { Err(Error::Shared(remedy)) } else { Ok(transaction) }
}

/// Rejects a commit that changes the same record twice.
pub(super) fn check_no_duplicates(changes: &[Change]) -> Result<(), Error> {
    let mut seen = HashSet::with_capacity(changes.len());
    match changes.iter().map(Change::record).find(|&record| !seen.insert(record)) {
        Some((kind, id)) => Err(Error::Repeated(kind, id)),
        None => Ok(()),
    }
}

/// Applies the changes of commit `new` within a transaction, which the caller must roll back on
/// error.
pub(super) fn apply_all(db: &Connection, new: Revision, changes: &[Change]) -> Result<(), Error> {
    for change in changes {
        apply(db, new, change)?;
    }
    // Insert tags only after all old tags are removed, so that a tag can move between two records.
    for change in changes {
        if let Change::Put { kind, id, index, .. } = change {
            insert_tags(db, *kind, *id, index)?;
        }
    }
    set_revision(db, new)?;
    db.prepare_cached("DELETE FROM changes WHERE revision <= ?1")?
        .execute([new.0.saturating_sub(FEED_LENGTH)])?;
    Ok(())
}

/// Deletes all records. [`empty_journal`] then removes them from the write-ahead log.
pub(super) fn erase(db: &mut Connection) -> Result<Revision, Error> {
    let transaction = begin(db, COMMIT_REMEDY)?;
    let new = read::revision(&transaction)?.next();
    clear(&transaction)?;
    set_revision(&transaction, new)?;
    transaction.commit()?;
    saved::remove_all(db)?;
    Ok(new)
}

/// Deletes all records within a transaction.
pub(super) fn clear(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch(
        "DELETE FROM tags; DELETE FROM records; DELETE FROM counts; DELETE FROM changes;",
    )
}

pub(super) fn set_revision(db: &Connection, new: Revision) -> rusqlite::Result<()> {
    db.prepare_cached("UPDATE state SET revision = ?1")?.execute([new.0]).map(drop)
}

/// Copies the write-ahead log into the file and truncates it. Returns false if another connection
/// still uses the log after the busy timeout.
pub(super) fn empty_journal(db: &Connection) -> rusqlite::Result<bool> {
    // The first column is 0 if the checkpoint was complete.
    let outcome = db.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
    match outcome {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => Ok(false),
        outcome => outcome.map(|busy| busy == 0),
    }
}

/// Writes or deletes one record, frees its tags, and updates the counts and the feed.
fn apply(db: &Connection, new: Revision, change: &Change) -> Result<(), Error> {
    let (kind, id) = change.record();
    let old: Option<(u64, Option<[u8; 32]>)> = db
        .prepare_cached("SELECT version, group_tag FROM records WHERE kind = ?1 AND id = ?2")?
        .query_row(params![kind.0, id.0], |row| Ok((row.get(0)?, row.get(1)?)))
        .optional()?;
    let expected = match change {
        Change::Put { expect, .. } => *expect,
        Change::Reseal { expect, .. } | Change::Delete { expect, .. } => Some(*expect),
    };
    if old.map(|(version, _)| Revision(version)) != expected {
        return Err(Error::Conflict);
    }
    if let Some((_, group)) = old
        && !matches!(change, Change::Reseal { .. })
    {
        db.prepare_cached("DELETE FROM tags WHERE kind = ?1 AND id = ?2")?
            .execute(params![kind.0, id.0])?;
        add_to_counts(db, kind, group.map(GroupTag).as_ref(), -1)?;
    }
    match change {
        Change::Put { sealed, group, .. } => {
            db.prepare_cached(
                "INSERT INTO records (kind, id, version, group_tag, sealed) VALUES (?1, ?2, ?3, \
                 ?4, ?5)
                 ON CONFLICT DO UPDATE SET version = ?3, group_tag = ?4, sealed = ?5",
            )?
            .execute(params![
                kind.0,
                id.0,
                new.0,
                group.map(|group| group.0),
                sealed
            ])?;
            add_to_counts(db, kind, group.as_ref(), 1)?;
        }
        Change::Reseal { sealed, .. } => {
            db.prepare_cached(
                "UPDATE records SET version = ?3, sealed = ?4 WHERE kind = ?1 AND id = ?2",
            )?
            .execute(params![kind.0, id.0, new.0, sealed])?;
        }
        Change::Delete { .. } => {
            db.prepare_cached("DELETE FROM records WHERE kind = ?1 AND id = ?2")?
                .execute(params![kind.0, id.0])?;
        }
    }
    db.prepare_cached("INSERT INTO changes (revision, kind, id) VALUES (?1, ?2, ?3)")?
        .execute(params![new.0, kind.0, id.0])?;
    Ok(())
}

pub(super) fn insert_tags(
    db: &Connection,
    kind: Kind,
    id: RecordId,
    tags: &[IndexTag],
) -> Result<(), Error> {
    let mut insert = db.prepare_cached("INSERT INTO tags (kind, tag, id) VALUES (?1, ?2, ?3)")?;
    for tag in tags {
        match insert.execute(params![kind.0, tag.0, id.0]) {
            Ok(_) => {}
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
                return Err(Error::Taken(kind));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Adds `step` to the record counts of the kind (stored as the empty group) and of the group.
pub(super) fn add_to_counts(
    db: &Connection,
    kind: Kind,
    group: Option<&GroupTag>,
    step: i64,
) -> Result<(), Error> {
    let all_groups: &[u8] = &[];
    for group in [Some(all_groups), group.map(|group| group.0.as_slice())].into_iter().flatten() {
        db.prepare_cached(
            "INSERT INTO counts (kind, group_tag, records) VALUES (?1, ?2, ?3)
             ON CONFLICT DO UPDATE SET records = records + ?3",
        )?
        .execute(params![kind.0, group, step])?;
        if step < 0 {
            db.prepare_cached(
                "DELETE FROM counts WHERE kind = ?1 AND group_tag = ?2 AND records = 0",
            )?
            .execute(params![kind.0, group])?;
        }
    }
    Ok(())
}
