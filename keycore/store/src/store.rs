//! The trait through which the engine uses a store.

use std::sync::Arc;
use std::time::Duration;

use keycore_link::{Change, Changes, GroupTag, IndexTag, Kind, Record, RecordId, Revision};

use crate::error::{CommitError, StoreError};
use crate::sharing::Sharing;

/// Sealed records, changed by compare-and-swap. A handle is for one thread; all handles of all
/// threads and processes share the records.
///
/// A read sees every commit that returned before the read began, through whichever handle.
pub trait Store: Send {
    /// The current revision. Costs microseconds.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn revision(&mut self) -> Result<Revision, StoreError>;

    /// One record by its id.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn load(&mut self, kind: Kind, id: RecordId) -> Result<Option<Record>, StoreError>;

    /// The record that has this tag.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn find(&mut self, kind: Kind, tag: &IndexTag) -> Result<Option<Record>, StoreError>;

    /// At most `limit` records of a kind, or of one of its groups, ordered by id, beginning after
    /// `after`.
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

    /// At most `limit` records of a group that were written after the revision `since`, ordered by
    /// version and id. With `after`, those written at `since` whose ids are behind it come first,
    /// so a page continues after the version and the id of the last record before it.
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
        // Reads the whole group. A store with an index of versions does better.
        let is_next = |record: &Record| {
            record.version > since
                || record.version == since && after.is_some_and(|after| record.id > after)
        };
        let mut found = Vec::new();
        let mut last = None;
        loop {
            let page = self.scan(kind, Some(group), last, 256)?;
            let Some(end) = page.last() else { return Ok(found) };
            last = Some(end.id);
            found.extend(page.into_iter().filter(is_next));
            found.sort_unstable_by_key(|record| (record.version, record.id));
            found.truncate(limit);
        }
    }

    /// Number of records of a kind, or of one of its groups. The cost doesn't depend on the number.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn count(&mut self, kind: Kind, group: Option<&GroupTag>) -> Result<u64, StoreError>;

    /// At most `limit` records of all kinds, ordered by kind and id, beginning after `after`.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn walk(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<(Kind, Record)>, StoreError>;

    /// Number of records of all kinds; costs as much as [`Store::count`].
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn total(&mut self) -> Result<u64, StoreError>;

    /// If the store is still at `base`, makes all changes and returns the new revision, `base + 1`.
    /// Otherwise changes nothing. The changes are durable when this returns. A tag may move from
    /// one record to another within a commit.
    ///
    /// # Errors
    ///
    /// [`CommitError::Conflict`] if the store has changed: read again and decide again.
    /// [`CommitError::Taken`] if a tag belongs to a record that this commit does not take it from.
    /// [`CommitError::Repeated`] if a record is named twice. In these cases nothing was changed.
    /// [`CommitError::Store`] if the store failed. The changes may have been made then, so check
    /// before repeating them.
    fn commit(&mut self, base: Revision, changes: &[Change]) -> Result<Revision, CommitError>;

    /// Deletes all records and increases the revision. The feed does not name the records, so
    /// followers have to read everything again. The deleted data is gone from the disk once
    /// [`Store::purge`] returns true.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store failed. Check then whether it is empty.
    fn erase(&mut self) -> Result<Revision, StoreError>;

    /// Removes deleted and replaced records from the store's files. Returns false if that is not
    /// possible because another connection reads an older state of the store. Waits for such
    /// connections for as long as `patience`, and commits wait meanwhile. Costs next to nothing if
    /// there is nothing to remove. The default suits a store that keeps no deleted data.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read or written.
    fn purge(&mut self, patience: Duration) -> Result<bool, StoreError> {
        let _ = patience;
        Ok(true)
    }

    /// The current revision, and the records that have changed after `since`. Meant to be polled:
    /// costs microseconds if nothing has changed.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn changes_since(&mut self, since: Revision) -> Result<(Revision, Changes), StoreError>;

    /// Another handle of the same store, for another thread; `None` if this one has to do.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be opened.
    fn another(&self) -> Result<Option<Box<dyn Store>>, StoreError> {
        Ok(None)
    }

    /// Whether several machines share the store now. Costs microseconds.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read.
    fn is_shared(&mut self) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Checks that the engines of this cluster wrote what is in a shared store, now that the
    /// [`Sharing`] has the key. Returns false if somebody else did. May read all records.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the store can't be read or written.
    fn verify(&mut self) -> Result<bool, StoreError> {
        Ok(true)
    }

    /// What the store shares with other machines; `None` for a store of one machine.
    fn sharing(&self) -> Option<Arc<Sharing>> {
        None
    }
}
