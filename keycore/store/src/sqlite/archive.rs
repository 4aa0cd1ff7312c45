//! Exports a whole store in one read transaction, and imports into an empty one in one write
//! transaction.

use std::collections::BTreeMap;

use rusqlite::{Connection, ErrorCode, OptionalExtension, Result, Row, params};

use crate::archive::Inventory;
use crate::sqlite::commit::{add_to_counts, insert_tags, set_revision};
use crate::sqlite::error::Error;
use crate::sqlite::{read, schema};
use keycore_link::{ArchivedRecord, GroupTag, IndexTag, Kind, RecordId, Revision};

/// Advice for an attempt to restore a backup into a shared store.
const RESTORE_REMEDY: &str = "restore the backup on a machine with a store of its own, and \
    run hsm-engine store publish there";

/// Begins a read transaction; its snapshot is taken by the first read.
pub(super) fn begin_export(db: &Connection) -> Result<Inventory> {
    end(db);
    db.execute_batch("BEGIN DEFERRED")?;
    let revision = read::revision(db)?;
    let counts = db
        .prepare_cached("SELECT kind, records FROM counts WHERE group_tag = x'' ORDER BY kind")?
        .query_map([], |row| Ok((Kind(row.get(0)?), row.get(1)?)))?
        .collect::<Result<_>>()?;
    Ok(Inventory { revision, counts })
}

pub(super) fn export(
    db: &Connection,
    after: Option<(Kind, RecordId)>,
    limit: usize,
) -> Result<Vec<ArchivedRecord>> {
    // Kinds are never negative, and the empty blob sorts before every id.
    let kind = after.map_or(-1, |(kind, _)| i64::from(kind.0));
    let id: &[u8] = after.as_ref().map_or(&[], |(_, id)| &id.0);
    let mut records: Vec<ArchivedRecord> = db
        .prepare_cached(
            "SELECT kind, id, version, group_tag, sealed FROM records
             WHERE (kind, id) > (?1, ?2) ORDER BY kind, id LIMIT ?3",
        )?
        .query_map(params![kind, id, i64::try_from(limit).unwrap_or(i64::MAX)], without_tags)?
        .collect::<Result<_>>()?;
    records.iter_mut().try_for_each(|record| read_tags(db, record))?;
    Ok(records)
}

/// Loads one record with its tags and group.
pub(super) fn load(db: &Connection, kind: Kind, id: RecordId) -> Result<Option<ArchivedRecord>> {
    let mut record = db
        .prepare_cached(
            "SELECT kind, id, version, group_tag, sealed FROM records WHERE kind = ?1 AND id = ?2",
        )?
        .query_row(params![kind.0, id.0], without_tags)
        .optional()?;
    record.iter_mut().try_for_each(|record| read_tags(db, record))?;
    Ok(record)
}

fn without_tags(row: &Row<'_>) -> Result<ArchivedRecord> {
    Ok(ArchivedRecord {
        kind: Kind(row.get(0)?),
        id: RecordId(row.get(1)?),
        version: Revision(row.get(2)?),
        index: Vec::new(),
        group: row.get::<_, Option<[u8; 32]>>(3)?.map(GroupTag),
        sealed: row.get(4)?,
    })
}

fn read_tags(db: &Connection, record: &mut ArchivedRecord) -> Result<()> {
    record.index = db
        .prepare_cached("SELECT tag FROM tags WHERE kind = ?1 AND id = ?2")?
        .query_map(params![record.kind.0, record.id.0], |row| Ok(IndexTag(row.get(0)?)))?
        .collect::<Result<_>>()?;
    Ok(())
}

pub(super) fn begin_import(db: &Connection) -> Result<Revision, Error> {
    end(db);
    db.execute_batch("BEGIN IMMEDIATE")?;
    if schema::is_shared(db)? {
        end(db);
        return Err(Error::Shared(RESTORE_REMEDY));
    }
    let has_records: bool =
        db.query_row("SELECT EXISTS (SELECT 1 FROM records)", [], |row| row.get(0))?;
    if has_records {
        end(db);
        return Err(Error::Conflict);
    }
    Ok(read::revision(db)?)
}

pub(super) fn import(db: &Connection, records: &[ArchivedRecord]) -> Result<(), Error> {
    if db.is_autocommit() {
        return Err(Error::Conflict);
    }
    // Counts are updated once per batch. Otherwise they would take two of the five statements per
    // record.
    let mut counts = BTreeMap::new();
    for ArchivedRecord { kind, id, version, index, group, sealed } in records {
        let inserted = db
            .prepare_cached(
                "INSERT INTO records (kind, id, version, group_tag, sealed) VALUES (?1, ?2, ?3, \
                 ?4, ?5)",
            )?
            .execute(params![kind.0, id.0, version.0, group.map(|group| group.0), sealed]);
        match inserted {
            Ok(_) => {}
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
                return Err(Error::Repeated(*kind, *id));
            }
            Err(error) => return Err(error.into()),
        }
        *counts.entry((*kind, *group)).or_insert(0) += 1;
        insert_tags(db, *kind, *id, index)?;
    }
    for ((kind, group), number) in counts {
        add_to_counts(db, kind, group.as_ref(), number)?;
    }
    Ok(())
}

pub(super) fn commit_import(db: &Connection, revision: Revision) -> Result<(), Error> {
    if db.is_autocommit() {
        return Err(Error::Conflict);
    }
    if read::revision(db)? >= revision || newest_version(db)? > revision {
        return Err(Error::Conflict);
    }
    // The change feed stays empty, so a process that followed the empty store sees that everything
    // has changed.
    set_revision(db, revision)?;
    db.execute_batch("COMMIT")?;
    Ok(())
}

/// Returns the highest version of a record, or 0.
pub(super) fn newest_version(db: &Connection) -> Result<Revision> {
    let newest: Option<u64> =
        db.query_row("SELECT max(version) FROM records", [], |row| row.get(0))?;
    Ok(Revision(newest.unwrap_or(0)))
}

/// Rolls back the transaction, if there is one.
pub(super) fn end(db: &Connection) {
    if !db.is_autocommit() {
        // Fails only if SQLite has already rolled back, after an error.
        let _ignored = db.execute_batch("ROLLBACK");
    }
}
