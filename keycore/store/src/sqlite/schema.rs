//! The database schema and file format versions.

use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, TransactionBehavior};

use crate::error::StoreError;
use crate::sqlite::error::store_error;
use crate::sqlite::open::BUSY_TIMEOUT;

/// `PRAGMA application_id` of a store: "HSMK".
pub(super) const APPLICATION_ID: i32 = i32::from_be_bytes(*b"HSMK");

/// `PRAGMA user_version` of a local store. `docs/internals/store-format.md` describes the formats.
pub(super) const FORMAT: u32 = 1;

/// The format of a store that is shared with other machines.
pub(super) const SHARED_FORMAT: u32 = 2;

/// How long to wait while another process indexes a large store created by an older version.
const INDEX_TIMEOUT: Duration = Duration::from_secs(60);

const SCHEMA: &str = "
CREATE TABLE state (
    only     INTEGER PRIMARY KEY CHECK (only = 1),
    revision INTEGER NOT NULL
) STRICT;
INSERT INTO state VALUES (1, 0);

CREATE TABLE records (
    kind      INTEGER NOT NULL,
    id        BLOB NOT NULL,
    version   INTEGER NOT NULL,
    group_tag BLOB,
    sealed    BLOB NOT NULL,
    PRIMARY KEY (kind, id)
) STRICT;
CREATE INDEX records_by_group ON records (kind, group_tag, id) WHERE group_tag IS NOT NULL;

CREATE TABLE tags (
    kind INTEGER NOT NULL,
    tag  BLOB NOT NULL,
    id   BLOB NOT NULL,
    PRIMARY KEY (kind, tag)
) STRICT, WITHOUT ROWID;
CREATE INDEX tags_by_record ON tags (kind, id);

CREATE TABLE counts (
    kind      INTEGER NOT NULL,
    group_tag BLOB NOT NULL,
    records   INTEGER NOT NULL,
    PRIMARY KEY (kind, group_tag)
) STRICT, WITHOUT ROWID;

CREATE TABLE changes (
    revision INTEGER NOT NULL,
    kind     INTEGER NOT NULL,
    id       BLOB NOT NULL,
    PRIMARY KEY (revision, kind, id)
) STRICT, WITHOUT ROWID;
";

/// Index for finding the changed records of a group. It is compatible with older versions, for
/// which SQLite keeps it up to date.
const CHANGES_INDEX: &str = "
CREATE INDEX IF NOT EXISTS records_by_change ON records (kind, group_tag, version, id)
WHERE group_tag IS NOT NULL;
";

/// Returns whether the file is still empty. Refuses one that is not a store or has a newer format.
/// Must be called within a transaction, because another process may be creating the store.
pub(super) fn inspect(db: &Connection, path: &Path) -> Result<bool, StoreError> {
    let number = |sql| {
        db.query_row(sql, [], |row| row.get::<_, i64>(0)).map_err(|error| store_error(path, error))
    };
    let application = number("PRAGMA application_id")?;
    let format = number("PRAGMA user_version")?;
    if is_store(application, format, path)? {
        return Ok(false);
    }
    let tables = number("SELECT count(*) FROM sqlite_schema")?;
    if application == 0 && format == 0 && tables == 0 {
        return Ok(true);
    }
    Err(StoreError::NotAStore { path: path.to_owned() })
}

/// Whether these header values identify a store. Rejects an unknown format.
pub(super) fn is_store(application: i64, format: i64, path: &Path) -> Result<bool, StoreError> {
    if application != i64::from(APPLICATION_ID) {
        return Ok(false);
    }
    match u32::try_from(format) {
        Ok(FORMAT | SHARED_FORMAT) => Ok(true),
        Ok(found) if found > SHARED_FORMAT => {
            Err(StoreError::TooNew { path: path.to_owned(), found, known: SHARED_FORMAT })
        }
        _ => Err(StoreError::Damaged { path: path.to_owned(), detail: format!("format {format}") }),
    }
}

/// Creates the tables, unless another process has done it meanwhile.
pub(super) fn create(db: &mut Connection, path: &Path) -> Result<(), StoreError> {
    let map_error = |error| store_error(path, error);
    let transaction =
        db.transaction_with_behavior(TransactionBehavior::Immediate).map_err(map_error)?;
    if inspect(&transaction, path)? {
        transaction.execute_batch(SCHEMA).map_err(map_error)?;
        transaction.pragma_update(None, "application_id", APPLICATION_ID).map_err(map_error)?;
        transaction.pragma_update(None, "user_version", FORMAT).map_err(map_error)?;
    }
    transaction.commit().map_err(map_error)
}

/// Creates the index of changes, which stores of older versions lack.
pub(super) fn create_changes_index(db: &mut Connection) -> Result<(), rusqlite::Error> {
    let exists = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = 'records_by_change')";
    if db.query_row(exists, [], |row| row.get(0))? {
        return Ok(());
    }
    db.busy_timeout(INDEX_TIMEOUT)?;
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    transaction.execute_batch(CHANGES_INDEX)?;
    transaction.commit()?;
    db.busy_timeout(BUSY_TIMEOUT)
}

/// Whether the store is shared with other machines. The result is stable within a transaction.
pub(super) fn is_shared(db: &Connection) -> Result<bool, rusqlite::Error> {
    let format =
        db.prepare_cached("PRAGMA user_version")?.query_row([], |row| row.get::<_, u32>(0));
    Ok(format? == SHARED_FORMAT)
}
