//! Reading backups, to verify or to restore them.
//!
//! A connection uploads the backup in chunks (`upload.rs`). Its content is checked (`content.rs`)
//! and, for a restore, written atomically to an empty store (`import.rs`).

pub(crate) mod content;
pub(crate) mod import;
pub(crate) mod upload;

use std::io;

use keycore_backup::BackupError;
use keycore_store::{CommitError, StoreError};
use keycore_wire::RefusalCode;

use crate::denial::Denial;

/// A backup could not be made, read or restored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupTaskError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the backup directory: {0}")]
    Directory(#[from] io::Error),
    /// The content is inconsistent.
    #[error("{0}")]
    Content(String),
    /// The store that the backup should be restored into is not empty.
    #[error("the store is not empty: a backup is restored into an uninitialized cluster")]
    NotEmpty,
}

impl From<BackupTaskError> for Denial {
    fn from(failure: BackupTaskError) -> Self {
        match failure {
            BackupTaskError::Store(error) => error.into(),
            BackupTaskError::Backup(error @ BackupError::WrongIdentity { .. }) => {
                Self::new(RefusalCode::WrongIdentity, error.to_string())
            }
            BackupTaskError::Backup(BackupError::Crypto) => {
                Self::internal("the cryptographic library failed")
            }
            BackupTaskError::Backup(
                error @ (BackupError::Write(_)
                | BackupError::Read(_)
                | BackupError::Recipients
                | BackupError::TooLarge(_)),
            ) => unavailable(error.to_string()),
            BackupTaskError::Directory(error) => {
                unavailable(format!("the backup directory: {error}"))
            }
            BackupTaskError::Backup(error) => Self::new(RefusalCode::BadBackup, error.to_string()),
            BackupTaskError::Content(detail) => Self::new(RefusalCode::BadBackup, detail),
            BackupTaskError::NotEmpty => {
                Self::cluster_state("a backup is restored into an uninitialized cluster only")
            }
        }
    }
}

impl From<CommitError> for BackupTaskError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Store(error) => Self::Store(error),
            CommitError::Conflict => Self::NotEmpty,
            error @ (CommitError::Taken(_) | CommitError::Repeated { .. }) => {
                Self::Content(error.to_string())
            }
        }
    }
}

/// Returns the denial for when backups are not configured or temporarily unavailable.
pub(crate) fn unavailable(detail: impl Into<String>) -> Denial {
    Denial::new(RefusalCode::BackupsUnavailable, detail)
}
