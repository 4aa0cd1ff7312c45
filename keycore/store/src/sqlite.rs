//! The store of one machine: a SQLite file in WAL mode, shared by several processes.

mod archive;
mod commit;
mod error;
mod open;
mod permissions;
mod read;
mod saved;
mod schema;
mod shared;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;

use crate::archive::{Archive, Inventory};
use crate::error::{CommitError, StoreError};
use crate::sqlite::error::{commit_error, into_store_error, store_error};
use crate::store::Store;
use keycore_link::{
    ArchivedRecord, Change, Changes, CommitId, GroupTag, IndexTag, Kind, Record, RecordId, Revision,
};

pub use saved::saved_copies;
pub use shared::{ApplyOutcome, MissingCommits, ReplicationState, SharedCopy, SharedStore};

/// Number of commits that the change feed covers.
const FEED_LENGTH: u64 = 4096;

/// A handle to a store file, with one SQLite connection.
///
/// Each thread that uses the store needs its own handle. Processes share the file through SQLite's
/// locks. If a process dies during a commit, the store stays as it was before. Commits are durable
/// (`synchronous=FULL`).
pub struct SqliteStore {
    db: Connection,
    path: PathBuf,
    cached_head: Option<CachedHead>,
}

/// The cached last commit. Valid as long as SQLite's `data_version` is unchanged.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CachedHead {
    data_version: i64,
    revision: Revision,
    /// The commit's id, if the store is shared.
    id: Option<CommitId>,
}

impl SqliteStore {
    /// Opens the store in the file `path`, and creates it with mode 0600 if it does not exist. Its
    /// directory must exist.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the file can't be opened, if others could read or replace it, or if it is
    /// not a store of a format that this program knows.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let db = open::open(path)?;
        Ok(Self { db, path: path.to_owned(), cached_head: None })
    }

    /// Checks whether [`SqliteStore::open`] could open or create the file `path`, as far as that is
    /// possible without changing anything.
    ///
    /// # Errors
    ///
    /// As [`SqliteStore::open`].
    pub fn check_path(path: &Path) -> Result<(), StoreError> {
        open::check(path)
    }

    /// Returns the last commit. Takes microseconds.
    fn last(&mut self) -> Result<CachedHead, StoreError> {
        let data_version = read::data_version(&self.db).map_err(|error| self.fail(error))?;
        if let Some(cached_head) = self.cached_head
            && cached_head.data_version == data_version
        {
            return Ok(cached_head);
        }
        // A commit between the two reads is harmless: the revision is then newer than
        // `data_version`, and the next call reads it again.
        let (revision, id) = read::last(&self.db).map_err(|error| self.fail(error))?;
        Ok(*self.cached_head.insert(CachedHead { data_version, revision, id }))
    }

    /// Converts a SQLite error to a [`StoreError`] with the store's path.
    fn fail(&self, error: rusqlite::Error) -> StoreError {
        store_error(&self.path, error)
    }
}

impl Store for SqliteStore {
    fn revision(&mut self) -> Result<Revision, StoreError> {
        Ok(self.last()?.revision)
    }

    fn load(&mut self, kind: Kind, id: RecordId) -> Result<Option<Record>, StoreError> {
        read::load(&self.db, kind, id).map_err(|error| self.fail(error))
    }

    fn find(&mut self, kind: Kind, tag: &IndexTag) -> Result<Option<Record>, StoreError> {
        read::find(&self.db, kind, tag).map_err(|error| self.fail(error))
    }

    fn scan(
        &mut self,
        kind: Kind,
        group: Option<&GroupTag>,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        read::scan(&self.db, kind, group, after, limit).map_err(|error| self.fail(error))
    }

    fn scan_changed(
        &mut self,
        kind: Kind,
        group: &GroupTag,
        since: Revision,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        read::scan_changed(&self.db, kind, group, (since, after), limit)
            .map_err(|error| self.fail(error))
    }

    fn count(&mut self, kind: Kind, group: Option<&GroupTag>) -> Result<u64, StoreError> {
        read::count(&self.db, kind, group).map_err(|error| self.fail(error))
    }

    fn walk(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<(Kind, Record)>, StoreError> {
        read::walk(&self.db, after, limit).map_err(|error| self.fail(error))
    }

    fn total(&mut self) -> Result<u64, StoreError> {
        read::total(&self.db).map_err(|error| self.fail(error))
    }

    fn commit(&mut self, base: Revision, changes: &[Change]) -> Result<Revision, CommitError> {
        let revision = commit::commit(&mut self.db, base, changes)
            .map_err(|error| commit_error(&self.path, error))?;
        // `data_version` does not count this connection's own commits.
        if let Some(cached_head) = &mut self.cached_head {
            cached_head.revision = revision;
        }
        Ok(revision)
    }

    fn erase(&mut self) -> Result<Revision, StoreError> {
        self.cached_head = None;
        commit::erase(&mut self.db).map_err(|error| into_store_error(&self.path, error))
    }

    fn purge(&mut self, timeout: Duration) -> Result<bool, StoreError> {
        let mut journal = self.path.clone().into_os_string();
        journal.push("-wal");
        if std::fs::metadata(journal).is_ok_and(|journal| journal.len() == 0) {
            return Ok(true);
        }
        let purged = self.db.busy_timeout(timeout).and_then(|()| commit::empty_journal(&self.db));
        let restored = self.db.busy_timeout(open::BUSY_TIMEOUT);
        purged.and_then(|purged| restored.map(|()| purged)).map_err(|error| self.fail(error))
    }

    fn changes_since(&mut self, since: Revision) -> Result<(Revision, Changes), StoreError> {
        if self.revision()? == since {
            return Ok((since, Changes::These(Vec::new())));
        }
        read::changes_since(&mut self.db, since).map_err(|error| store_error(&self.path, error))
    }

    fn another(&self) -> Result<Option<Box<dyn Store>>, StoreError> {
        Ok(Some(Box::new(Self::open(&self.path)?)))
    }

    fn is_shared(&mut self) -> Result<bool, StoreError> {
        schema::is_shared(&self.db).map_err(|error| self.fail(error))
    }
}

impl Archive for SqliteStore {
    fn begin_export(&mut self) -> Result<Inventory, StoreError> {
        archive::begin_export(&self.db).map_err(|error| self.fail(error))
    }

    fn export(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<ArchivedRecord>, StoreError> {
        archive::export(&self.db, after, limit).map_err(|error| self.fail(error))
    }

    fn end_export(&mut self) {
        archive::end(&self.db);
    }

    fn begin_import(&mut self) -> Result<Revision, CommitError> {
        self.cached_head = None;
        archive::begin_import(&self.db).map_err(|error| commit_error(&self.path, error))
    }

    fn import(&mut self, records: &[ArchivedRecord]) -> Result<(), CommitError> {
        archive::import(&self.db, records).map_err(|error| commit_error(&self.path, error))
    }

    fn commit_import(&mut self, revision: Revision) -> Result<(), CommitError> {
        archive::commit_import(&self.db, revision).map_err(|error| commit_error(&self.path, error))
    }

    fn abort_import(&mut self) {
        archive::end(&self.db);
    }
}
