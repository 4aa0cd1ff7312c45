//! Errors of PostgreSQL calls.

use core::error::Error;
use core::time::Duration;
use std::io;

use tokio_postgres::error::{Severity, SqlState};

use crate::printable::printable;
use crate::stored_value::UnknownValue;

/// The reason why a call failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    /// The server has rolled the transaction back.
    #[error("{message}")]
    RolledBack { code: SqlState, message: String },
    /// The connection failed or was closed. The request may or may not have been applied.
    #[error("{0}")]
    Connection(String),
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// A commit whose wait for the standby was cancelled succeeds with only a warning.
    #[error("the outcome is unknown because the server sent a warning: {0}")]
    Warning(String),
    #[error("it is a standby, or read-only")]
    ReadOnly,
    #[error(
        "it waits for a synchronous standby that does not answer: start the standby, or stop this \
         server if another one was promoted"
    )]
    WaitsForStandby,
    #[error(
        "it is an old primary, on timeline {current}, and another server was promoted to timeline \
         {newest}: stop it. If it is meant to be the primary, restart hsm-store-link"
    )]
    OldPrimary { current: u32, newest: u32 },
    #[error("the cluster's tables are not in the format that this version uses")]
    UnknownValue,
}

impl CallError {
    /// Whether the transaction was rolled back for this reason.
    pub(super) fn is(&self, reason: &SqlState) -> bool {
        matches!(self, Self::RolledBack { code, .. } if code == reason)
    }

    /// Whether nothing was changed and a retry would fail in the same way.
    pub(super) fn is_refusal(&self) -> bool {
        let Self::RolledBack { code, .. } = self else { return false };
        // Transient classes: connection errors (08), conflicts (40), lock timeouts (55) and
        // shutdowns (57).
        let is_transient =
            ["08", "40", "55", "57"].iter().any(|class| code.code().starts_with(class));
        // Missing tables are created, and a read-only server is replaced by the primary.
        !is_transient
            && ![SqlState::UNDEFINED_TABLE, SqlState::READ_ONLY_SQL_TRANSACTION].contains(code)
    }
}

impl From<tokio_postgres::Error> for CallError {
    fn from(error: tokio_postgres::Error) -> Self {
        match (error.as_db_error(), error.source()) {
            (Some(db_error), _) if db_error.parsed_severity() == Some(Severity::Error) => {
                let code = db_error.code().clone();
                // PostgreSQL's own text names a different file each time, and no machine.
                let message = if code == SqlState::DISK_FULL {
                    "the disk of the database server is full: free space there".to_owned()
                } else {
                    printable(db_error.message())
                };
                Self::RolledBack { code, message }
            }
            (Some(db_error), _) => Self::Connection(printable(db_error.message())),
            (None, Some(source)) => Self::Connection(printable(&format!("{error}: {source}"))),
            (None, None) => Self::Connection(error.to_string()),
        }
    }
}

impl From<io::Error> for CallError {
    fn from(error: io::Error) -> Self {
        Self::Connection(printable(&error.to_string()))
    }
}

impl From<UnknownValue> for CallError {
    fn from(_: UnknownValue) -> Self {
        Self::UnknownValue
    }
}
