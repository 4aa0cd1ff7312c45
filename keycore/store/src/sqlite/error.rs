//! Internal errors, and their conversion to the public ones.

use std::io;
use std::path::Path;

use keycore_link::{Kind, RecordId};
use rusqlite::ErrorCode;

use crate::error::{CommitError, StoreError};

/// An error without the store's path.
pub(super) enum Error {
    Conflict,
    /// Another record of this kind has one of the unique tags.
    Taken(Kind),
    /// The commit changes this record twice.
    Repeated(Kind, RecordId),
    /// The store is shared with other machines. Holds the advice for the operator.
    Shared(&'static str),
    /// The store is being copied to or from the shared store.
    Copying,
    /// The machine can't join, because its local store has records.
    Occupied,
    Sealed,
    Forged,
    /// The system's random number generator failed.
    Random,
    /// A saved copy of the store can't be written or deleted.
    SavedCopy(io::Error),
    Sqlite(rusqlite::Error),
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

pub(super) fn commit_error(path: &Path, error: Error) -> CommitError {
    match error {
        Error::Conflict => CommitError::Conflict,
        Error::Taken(kind) => CommitError::Taken(kind),
        Error::Repeated(kind, id) => CommitError::Repeated { kind, id },
        other => CommitError::Store(into_store_error(path, other)),
    }
}

/// Converts the error of an operation whose caller did not supply the changes. Changes that
/// conflict with the store or with each other can't come from an engine, so they count as forged.
pub(super) fn into_store_error(path: &Path, error: Error) -> StoreError {
    let path = path.to_owned();
    match error {
        Error::Shared(remedy) => StoreError::Shared { path, remedy },
        Error::Copying => StoreError::Copying { path },
        Error::Occupied => StoreError::Occupied { path },
        Error::Sealed => StoreError::Sealed { path },
        Error::Forged | Error::Conflict | Error::Taken(_) | Error::Repeated(..) => {
            StoreError::Forged { path }
        }
        Error::Random => {
            let source = io::Error::other("the random number generator failed");
            StoreError::Open { path, source }
        }
        Error::SavedCopy(source) => StoreError::SavedCopy { path, source },
        Error::Sqlite(error) => store_error(&path, error),
    }
}

/// Converts a SQLite error.
pub(super) fn store_error(path: &Path, error: rusqlite::Error) -> StoreError {
    let path = path.to_owned();
    match error.sqlite_error_code() {
        Some(ErrorCode::NotADatabase) => StoreError::NotAStore { path },
        Some(ErrorCode::DatabaseCorrupt) => StoreError::Damaged { path, detail: error.to_string() },
        Some(ErrorCode::DiskFull) => StoreError::Full { path },
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => StoreError::Busy { path },
        Some(_) => StoreError::Sqlite { path, source: error },
        None => match error {
            // A value has the wrong type or length, or a required row is missing.
            rusqlite::Error::FromSqlConversionFailure(..)
            | rusqlite::Error::IntegralValueOutOfRange(..)
            | rusqlite::Error::InvalidColumnType(..)
            | rusqlite::Error::QueryReturnedNoRows => {
                StoreError::Damaged { path, detail: error.to_string() }
            }
            source => StoreError::Sqlite { path, source },
        },
    }
}
