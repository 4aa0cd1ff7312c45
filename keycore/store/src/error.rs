//! Store errors.

use std::io;
use std::path::PathBuf;

use keycore_link::{Kind, RecordId};

/// Why the store can't be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The operating system returned an error.
    #[error("can't open the store {}: {source}", path.display())]
    Open {
        /// The store's file or its directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// A copy of the store can't be saved beside it, or deleted.
    #[error("can't write or delete {}.saved-*: {source}", path.display())]
    SavedCopy {
        /// The store's file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Other users could read or replace the records.
    #[error("{} {problem}; {remedy}", path.display())]
    Exposed {
        /// The store's file or its directory.
        path: PathBuf,
        /// Description of the problem.
        problem: String,
        /// How to fix it.
        remedy: &'static str,
    },
    /// The file belongs to another program.
    #[error("{} is not a keycore store; name another file, or move this one away", path.display())]
    NotAStore {
        /// The file.
        path: PathBuf,
    },
    /// The file was written by a newer version.
    #[error(
        "{} has store format {found}, this program supports {known}; install the newer version"
    , path.display())]
    TooNew {
        /// The file.
        path: PathBuf,
        /// The format of the file.
        found: u32,
        /// The newest format that this program knows.
        known: u32,
    },
    /// The content is inconsistent: the disk is broken, or another program has written to the file.
    #[error("the store {} is damaged ({detail}); restore it from a backup", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Description of the damage.
        detail: String,
    },
    /// The disk is full, or a quota is used up.
    #[error("no space left for the store {}", path.display())]
    Full {
        /// The file.
        path: PathBuf,
    },
    /// Another process held the lock for longer than the busy timeout.
    #[error("the store {} stayed locked by another process", path.display())]
    Busy {
        /// The file.
        path: PathBuf,
    },
    /// The store is shared with other machines, and can only be changed through the shared store.
    #[error("the store {} is shared with other machines; {remedy}", path.display())]
    Shared {
        /// The machine's copy.
        path: PathBuf,
        /// Advice for the operator.
        remedy: &'static str,
    },
    /// The store is being published or copied, and is read-only until that finishes.
    #[error("the store {} is being copied to or from the shared store: wait until that is \
             done", path.display())]
    Copying {
        /// The machine's copy.
        path: PathBuf,
    },
    /// This machine can't join a cluster, because its local store already holds a different one.
    #[error("the store {} has a cluster of its own: zeroize that, or move the file away, before \
             this machine joins another", path.display())]
    Occupied {
        /// The machine's store.
        path: PathBuf,
    },
    /// Changes of a shared store are authenticated by a key that only an unsealed engine has.
    #[error("the store {} is shared with other machines, so only an unsealed engine changes \
             it", path.display())]
    Sealed {
        /// The machine's copy.
        path: PathBuf,
    },
    /// The records were modified by someone without the cluster key before they reached this
    /// machine.
    #[error("the records in {} were not written by this cluster's engines", path.display())]
    Forged {
        /// The machine's copy.
        path: PathBuf,
    },
    /// The shared store is unreachable. Nothing was changed.
    #[error("the shared store is unreachable, so nothing is changed")]
    Unreachable,
    /// The shared store did not answer in time. The change may have been committed, or may be
    /// committed later.
    #[error(
        "the shared store did not answer in time: the change may have been made, or may still be"
    )]
    OutcomeUnknown,
    /// Any other SQLite error.
    #[error("the store {} failed: {source}", path.display())]
    Sqlite {
        /// The file.
        path: PathBuf,
        /// The error.
        source: rusqlite::Error,
    },
}

/// Why a commit failed.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// The base is no longer the current revision, or a record does not have the expected version.
    #[error("the store was changed concurrently")]
    Conflict,
    /// Another record has this unique tag.
    #[error("a record of kind {} already has one of the tags", .0.0)]
    Taken(Kind),
    /// The commit changes the same record twice.
    #[error("one commit changes the record {id:?} of kind {} twice", .kind.0)]
    Repeated {
        /// The record kind.
        kind: Kind,
        /// The record id.
        id: RecordId,
    },
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}
