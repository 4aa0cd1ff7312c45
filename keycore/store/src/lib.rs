//! Storage for encrypted records: a small trait, and its SQLite implementation.
//!
//! A store holds opaque bytes. It can neither read nor forge a record, because the engine seals
//! each one together with its kind, id and version. The store's job is to order changes: every
//! commit is an atomic compare-and-swap on the revision, is durable when it returns, and is visible
//! to every process that uses the store. `docs/internals/store-format.md` describes the files.
//!
//! * [`Store`]: the trait; [`Change`], [`Record`] and [`Changes`] are its values
//! * [`Archive`]: export and import, for backups and restores
//! * [`SqliteStore`]: one file, shared by the replicas of a machine
//! * [`SharedStore`]: the local copy of a store that several machines share
//! * [`SharedCopy`]: the replication interface of that copy
//! * [`Sharing`], [`Link`]: the connection to the shared store
//! * `simulation`: several machines in one process, for tests (feature `simulation`)

mod archive;
mod authentication;
mod error;
#[cfg(test)]
mod rules;
mod sharing;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod sqlite;
mod store;

pub use archive::{Archive, Inventory};
pub use error::{CommitError, StoreError};
pub use keycore_link::{
    ArchivedRecord, Change, Changes, Commit, CommitId, GroupTag, Head, IndexTag, Kind, Record,
    RecordId, Revision,
};
pub use sharing::{CommitKey, CommitOutcome, Link, Sharing};
pub use sqlite::{
    ApplyOutcome, MissingCommits, ReplicationState, SharedCopy, SharedStore, SqliteStore,
    saved_copies,
};
pub use store::Store;
