//! Export and import of a whole store, for backups and restores.

use keycore_link::{ArchivedRecord, Kind, RecordId, Revision};

use crate::error::{CommitError, StoreError};

/// Summary of the snapshot that an export reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inventory {
    /// The revision of the snapshot.
    pub revision: Revision,
    /// Number of records of each kind; kinds without a record are left out.
    pub counts: Vec<(Kind, u64)>,
}

/// Export and import of all records. Use a dedicated handle. While an export or import is in
/// progress, other handles of the store remain usable, but no other import can begin.
pub trait Archive: Send {
    /// Takes a snapshot of the store, which is kept until [`Archive::end_export`]. Writers can
    /// continue, but the space that they free is not reused until then. Ends any export in
    /// progress.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn begin_export(&mut self) -> Result<Inventory, StoreError>;

    /// Returns at most `limit` records of the snapshot, ordered by kind and id, beginning after
    /// `after`.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn export(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<ArchivedRecord>, StoreError>;

    /// Ends the export and drops its snapshot. Does nothing if there is none.
    fn end_export(&mut self);

    /// Begins an import into a new or erased store, and returns the store's revision. Nothing is
    /// visible before [`Archive::commit_import`]. Until then other commits block, and fail after a
    /// few seconds. If this process dies, the store stays empty.
    ///
    /// # Errors
    ///
    /// [`CommitError::Conflict`] if the store is not empty; [`CommitError::Store`] if it can't be
    /// read or written.
    fn begin_import(&mut self) -> Result<Revision, CommitError>;

    /// Adds records and keeps their versions.
    ///
    /// # Errors
    ///
    /// [`CommitError::Repeated`] if a record with this id already exists; [`CommitError::Taken`] if
    /// another record has one of the tags; [`CommitError::Conflict`] if no import is in progress.
    /// After an error the import can only be aborted.
    fn import(&mut self, records: &[ArchivedRecord]) -> Result<(), CommitError>;

    /// Makes the whole import visible atomically, at `revision`. That must be above the store's own
    /// revision and not below the version of any record. The records are durable when this returns.
    ///
    /// # Errors
    ///
    /// [`CommitError::Conflict`] if no import is in progress or `revision` is too low;
    /// [`CommitError::Store`].
    fn commit_import(&mut self, revision: Revision) -> Result<(), CommitError>;

    /// Ends an import and leaves the store empty. Does nothing if there is none.
    fn abort_import(&mut self);
}
