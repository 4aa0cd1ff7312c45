//! Opening and configuring the database file.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::error::StoreError;
use crate::sqlite::commit::empty_journal;
use crate::sqlite::error::store_error;
use crate::sqlite::permissions::{check_directory, check_file, create_and_check};
use crate::sqlite::schema::{create, create_changes_index, inspect, is_store};

/// How long an operation waits for another process's commit. A commit takes milliseconds.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// Size to which the write-ahead log is truncated when it is reset. After a restore or a rotation,
/// the log is as large as the store. The limit must be above the 4 MiB at which SQLite runs a
/// checkpoint.
const JOURNAL_SIZE_LIMIT: i64 = 8 << 20;

/// Opens the file, and creates the tables if it is new.
pub(super) fn open(path: &Path) -> Result<Connection, StoreError> {
    create_and_check(path)?;
    let map_error = |error| store_error(path, error);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
        | OpenFlags::SQLITE_OPEN_NO_MUTEX
        | OpenFlags::SQLITE_OPEN_EXRESCODE;
    let mut db = Connection::open_with_flags(path, flags).map_err(map_error)?;
    db.busy_timeout(BUSY_TIMEOUT).map_err(map_error)?;
    // The file is checked before anything is written: WAL mode would change another program's file.
    let snapshot = db.transaction().map_err(map_error)?;
    let is_empty = inspect(&snapshot, path)?;
    drop(snapshot);
    enter_wal(&db).map_err(map_error)?;
    db.pragma_update(None, "journal_size_limit", JOURNAL_SIZE_LIMIT).map_err(map_error)?;
    for (pragma, value) in [
        // A sandboxed engine can't write temporary files, and everything that it sorts fits in
        // memory.
        ("temp_store", "MEMORY"),
        ("synchronous", "FULL"),
        ("secure_delete", "ON"), // overwrite deleted keys, even though they are sealed
        ("trusted_schema", "OFF"),
        ("cell_size_check", "ON"),
    ] {
        db.pragma_update(None, pragma, value).map_err(map_error)?;
    }
    // Otherwise SQLite plans a statement again whenever its parameters change, which is half of the
    // cost of a lookup.
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map_err(map_error)?;
    db.set_prepared_statement_cache_capacity(32);
    if is_empty {
        create(&mut db, path)?;
    }
    create_changes_index(&mut db).map_err(map_error)?;
    if is_empty {
        // The real store may only be late. If it is put in this one's place, SQLite applies the
        // write-ahead log that it finds there, and these empty tables would replace the keys.
        empty_journal(&db).map_err(map_error)?;
    }
    Ok(db)
}

/// Runs those checks of [`open`] that change nothing: the permissions, the owner, and the format in
/// the header.
pub(super) fn check(path: &Path) -> Result<(), StoreError> {
    let map_error = |source| StoreError::Open { path: path.to_owned(), source };
    match fs::symlink_metadata(path) {
        Ok(_) => check_directory(path)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(map_error(error)),
    }
    check_file(path)?;
    // Parse the database header (SQLite file format, section 1.3) directly, because opening a
    // database creates other files.
    let mut header = [0; 100];
    match fs::File::open(path).and_then(|mut file| file.read_exact(&mut header)) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
        read => read.map_err(map_error)?,
    }
    let number = |offset: usize| {
        header[offset..].first_chunk().map_or(0, |bytes| i64::from(i32::from_be_bytes(*bytes)))
    };
    let schema = number(40);
    let format = number(60);
    let application = number(68);
    // If the header has no schema yet, the first commit may still be in the write-ahead log.
    let is_new = (schema, format, application) == (0, 0, 0);
    let is_store = header.starts_with(b"SQLite format 3\0")
        && (is_new || is_store(application, format, path)?);
    if is_store { Ok(()) } else { Err(StoreError::NotAStore { path: path.to_owned() }) }
}

/// Switches to WAL mode. The busy timeout does not apply to this pragma, so it is retried while
/// another process is switching.
fn enter_wal(db: &Connection) -> Result<(), rusqlite::Error> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        match db.query_row("PRAGMA journal_mode = WAL", [], |row| row.get::<_, String>(0)) {
            Ok(mode) if mode == "wal" => return Ok(()),
            Err(error) if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) => {
                return Err(error);
            }
            outcome if Instant::now() > deadline => {
                return outcome.and(Err(rusqlite::Error::InvalidQuery));
            }
            _ => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}
