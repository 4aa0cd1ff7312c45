//! The trait through which the engine uses a store.

use std::sync::Arc;
use std::time::Duration;

use keycore_link::{Change, Changes, GroupTag, IndexTag, Kind, Record, RecordId, Revision};

use crate::error::{CommitError, StoreError};
use crate::sharing::Sharing;

/// Sealed records, changed by compare-and-swap. Each thread uses its own handle; all handles in all
/// processes share the records.
///
/// A read sees every commit that returned before the read began, through whichever handle.
pub trait Store: Send {
    /// Returns the current revision. Takes microseconds.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn revision(&mut self) -> Result<Revision, StoreError>;

    /// Returns the record with this id.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn load(&mut self, kind: Kind, id: RecordId) -> Result<Option<Record>, StoreError>;

    /// Returns the record that has this tag.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn find(&mut self, kind: Kind, tag: &IndexTag) -> Result<Option<Record>, StoreError>;

    /// Returns at most `limit` records of a kind, or of one of its groups, ordered by id, beginning
    /// after `after`.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn scan(
        &mut self,
        kind: Kind,
        group: Option<&GroupTag>,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError>;

    /// Returns at most `limit` records of a group that were written after revision `since`, ordered
    /// by version and id. With `after`, records written at `since` with a greater id come first. To
    /// get the next page, pass the version and id of the last record returned.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn scan_changed(
        &mut self,
        kind: Kind,
        group: &GroupTag,
        since: Revision,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        // Reads the whole group. A store with an index on versions should override this.
        let is_next = |record: &Record| {
            record.version > since
                || record.version == since && after.is_some_and(|after| record.id > after)
        };
        let mut records = Vec::new();
        let mut last = None;
        loop {
            let page = self.scan(kind, Some(group), last, 256)?;
            let Some(end) = page.last() else { return Ok(records) };
            last = Some(end.id);
            records.extend(page.into_iter().filter(is_next));
            records.sort_unstable_by_key(|record| (record.version, record.id));
            records.truncate(limit);
        }
    }

    /// Returns the number of records of a kind, or of one of its groups, in constant time.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn count(&mut self, kind: Kind, group: Option<&GroupTag>) -> Result<u64, StoreError>;

    /// Returns at most `limit` records of all kinds, ordered by kind and id, beginning after
    /// `after`.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn walk(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<(Kind, Record)>, StoreError>;

    /// Returns the number of records of all kinds, at the cost of [`Store::count`].
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn total(&mut self) -> Result<u64, StoreError>;

    /// If the store is still at `base`, applies all changes and returns the new revision,
    /// `base + 1`. Otherwise changes nothing. The changes are durable when this returns. A tag may
    /// move from one record to another within a commit.
    ///
    /// # Errors
    ///
    /// [`CommitError::Conflict`] if the store has changed: read again and retry.
    /// [`CommitError::Taken`] if a tag belongs to another record, and this commit does not release
    /// it. [`CommitError::Repeated`] if a record is changed twice. In these cases nothing was
    /// changed. [`CommitError::Store`] if the store failed. The changes may have been committed
    /// then, so check before retrying.
    fn commit(&mut self, base: Revision, changes: &[Change]) -> Result<Revision, CommitError>;

    /// Deletes all records and increases the revision. The change feed does not list the records,
    /// so followers have to read everything again. The deleted data is gone from the disk once
    /// [`Store::purge`] returns true.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store failed. Check then whether it is empty.
    fn erase(&mut self) -> Result<Revision, StoreError>;

    /// Removes deleted and replaced records from the store's files. Returns false if another
    /// connection still reads an older snapshot after `timeout`. Commits are blocked during the
    /// wait. The call is cheap if there is nothing to remove. The default implementation suits a
    /// store that keeps no deleted data.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read or written.
    fn purge(&mut self, timeout: Duration) -> Result<bool, StoreError> {
        let _ = timeout;
        Ok(true)
    }

    /// Returns the current revision, and the records that changed after `since`. Meant to be
    /// polled: takes microseconds if nothing has changed.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn changes_since(&mut self, since: Revision) -> Result<(Revision, Changes), StoreError>;

    /// Opens another handle to the same store, for another thread. Returns `None` if the store
    /// supports only one.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be opened.
    fn another(&self) -> Result<Option<Box<dyn Store>>, StoreError> {
        Ok(None)
    }

    /// Whether several machines share the store now. Takes microseconds.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn is_shared(&mut self) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Verifies that this cluster's engines wrote the contents of a shared store. Call it once the
    /// [`Sharing`] has the key. Returns false if the store was tampered with. May read all records.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read or written.
    fn verify(&mut self) -> Result<bool, StoreError> {
        Ok(true)
    }

    /// Returns the link and key of a shareable store, or `None` for a local-only store.
    fn sharing(&self) -> Option<Arc<Sharing>> {
        None
    }
}
