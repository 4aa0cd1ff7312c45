//! The errors of a store, distinguished by who can solve the problem.

use std::io;
use std::path::PathBuf;

use keycore_link::{Kind, RecordId};

/// Why the store can't be opened, read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The operating system refused.
    #[error("can't open the store {}: {source}", path.display())]
    Open {
        /// The store's file or its directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Other users could read or replace the records.
    #[error("{} {problem}; {remedy}", path.display())]
    Exposed {
        /// The store's file or its directory.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
        /// What to do.
        remedy: &'static str,
    },
    /// The file belongs to another program.
    #[error("{} is not a keycore store; name another file, or move this one away", path.display())]
    NotAStore {
        /// The file.
        path: PathBuf,
    },
    /// A newer version wrote it.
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
        /// What is wrong.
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
    /// Only the machines that share this store can change it, all together.
    #[error("the store {} is shared with other machines; {remedy}", path.display())]
    Shared {
        /// The machine's copy.
        path: PathBuf,
        /// What to do.
        remedy: &'static str,
    },
    /// The store is being published or copied. It can be read, and changed again afterwards.
    #[error("the store {} is being copied to or from the shared store: wait until that is \
             done", path.display())]
    Copying {
        /// The machine's copy.
        path: PathBuf,
    },
    /// This machine can't join a cluster, because its store has another one.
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
    /// Somebody without the cluster's key has changed the records on their way to this machine.
    #[error("the records in {} were not written by this cluster's engines", path.display())]
    Forged {
        /// The machine's copy.
        path: PathBuf,
    },
    /// The shared store is out of reach. Nothing was changed.
    #[error("the shared store is out of reach, so nothing is changed")]
    Unreachable,
    /// The change may have been made, or may still be: the shared store did not answer in time.
    #[error(
        "the shared store did not answer in time: the change may have been made, or may still be"
    )]
    OutcomeUnknown,
    /// Any other error of SQLite.
    #[error("the store {} failed: {source}", path.display())]
    Sqlite {
        /// The file.
        path: PathBuf,
        /// The error.
        source: rusqlite::Error,
    },
}

/// Why a commit was not made.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// The base is not the current revision any more, or a record does not have the expected
    /// version.
    #[error("the store was changed concurrently")]
    Conflict,
    /// Another record has this unique tag.
    #[error("a record of kind {} already has one of the tags", .0.0)]
    Taken(Kind),
    /// One commit names the same record twice.
    #[error("one commit changes the record {id:?} of kind {} twice", .kind.0)]
    Repeated {
        /// Its kind.
        kind: Kind,
        /// Its id.
        id: RecordId,
    },
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}
