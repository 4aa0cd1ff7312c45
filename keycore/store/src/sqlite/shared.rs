//! A machine's copy of a store that several machines share.

pub(super) mod checking;
mod copy;
mod following;
mod publication;
mod replacement;
pub(super) mod tables;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keycore_link::{
    ArchivedRecord, Change, Changes, CommitId, Content, GroupTag, IndexTag, Kind, Record, RecordId,
    Revision,
};
use rusqlite::Connection;

pub use copy::{ApplyOutcome, MissingCommits, ReplicationState, SharedCopy};

use crate::archive::{Archive, Inventory};
use crate::error::{CommitError, StoreError};
use crate::sharing::{CommitOutcome, Sharing};
use crate::sqlite::{CachedHead, read};
use crate::store::Store;

/// Maximum number of attempts at an erasure that conflicts with other commits.
const MAX_ERASE_ATTEMPTS: usize = 64;

/// A store that can be shared with other machines.
///
/// Until it is published, it behaves like [`SqliteStore`](crate::SqliteStore). Once it is shared,
/// all reads use the local copy, and commits go through the [`Link`](crate::Link) to the shared
/// store before they are applied locally. A completed commit is immediately visible to all handles
/// on this machine. Other machines see it once they have fetched it, which
/// [`Link::refresh`](crate::Link::refresh) ensures.
pub struct SharedStore {
    copy: SharedCopy,
    /// The last commit that [`Store::changes_since`] returned, with its id if the store was shared.
    followed: Option<(Revision, Option<CommitId>)>,
    /// The last result of [`Store::is_shared`], which is polled, and the state that it describes.
    is_shared: Option<(CachedHead, bool)>,
}

impl SharedStore {
    /// Opens the store in the file `path` as [`SqliteStore::open`](crate::SqliteStore::open) does.
    ///
    /// # Errors
    ///
    /// As [`SqliteStore::open`](crate::SqliteStore::open).
    pub fn open(path: &Path, sharing: Arc<Sharing>) -> Result<Self, StoreError> {
        Ok(Self { copy: SharedCopy::open(path, sharing)?, followed: None, is_shared: None })
    }

    /// Commits to the shared store, and then to the local copy.
    fn commit_shared(
        &mut self,
        base: Option<Revision>,
        content: Content,
    ) -> Result<Revision, CommitError> {
        let commit = self.copy.draft(base, content)?;
        let sharing = Arc::clone(&self.copy.sharing);
        let error = match sharing.link().commit(&commit) {
            // If the copy can't be written, other updates fail too, and the code that applies them
            // reports the cause.
            CommitOutcome::Made => match self.copy.apply(&commit) {
                Ok(ApplyOutcome::Applied | ApplyOutcome::Known) => return Ok(commit.head.revision),
                _ => StoreError::OutcomeUnknown,
            },
            // To retry, the caller needs the conflicting commit.
            CommitOutcome::Conflict(_) if sharing.link().refresh() => {
                return Err(CommitError::Conflict);
            }
            CommitOutcome::Conflict(_) | CommitOutcome::Unreachable => StoreError::Unreachable,
            CommitOutcome::Unknown => StoreError::OutcomeUnknown,
        };
        Err(error.into())
    }
}

impl Store for SharedStore {
    fn revision(&mut self) -> Result<Revision, StoreError> {
        self.copy.store.revision()
    }

    fn load(&mut self, kind: Kind, id: RecordId) -> Result<Option<Record>, StoreError> {
        self.copy.store.load(kind, id)
    }

    fn find(&mut self, kind: Kind, tag: &IndexTag) -> Result<Option<Record>, StoreError> {
        self.copy.store.find(kind, tag)
    }

    fn scan(
        &mut self,
        kind: Kind,
        group: Option<&GroupTag>,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.copy.store.scan(kind, group, after, limit)
    }

    fn scan_changed(
        &mut self,
        kind: Kind,
        group: &GroupTag,
        since: Revision,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.copy.store.scan_changed(kind, group, since, after, limit)
    }

    fn count(&mut self, kind: Kind, group: Option<&GroupTag>) -> Result<u64, StoreError> {
        self.copy.store.count(kind, group)
    }

    fn walk(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<(Kind, Record)>, StoreError> {
        self.copy.store.walk(after, limit)
    }

    fn total(&mut self) -> Result<u64, StoreError> {
        self.copy.store.total()
    }

    fn commit(&mut self, base: Revision, changes: &[Change]) -> Result<Revision, CommitError> {
        match self.copy.store.commit(base, changes) {
            Err(CommitError::Store(StoreError::Shared { .. })) => {
                self.commit_shared(Some(base), Content::Changes(changes.to_vec()))
            }
            local => local,
        }
    }

    fn erase(&mut self) -> Result<Revision, StoreError> {
        match self.copy.store.erase() {
            Err(StoreError::Shared { .. }) => {}
            local => {
                // The next cluster has another key.
                self.copy.sharing.set_key(None);
                return local;
            }
        }
        for _ in 0..MAX_ERASE_ATTEMPTS {
            match self.commit_shared(None, Content::Erasure) {
                Ok(revision) => return Ok(revision),
                Err(CommitError::Store(error)) => return Err(error),
                Err(_) => {}
            }
        }
        Err(StoreError::Busy { path: self.copy.store.path.clone() })
    }

    fn purge(&mut self, timeout: Duration) -> Result<bool, StoreError> {
        self.copy.store.purge(timeout)
    }

    /// Returns [`Changes::All`] if the copy was replaced by a different history, even if the
    /// revision is unchanged.
    fn changes_since(&mut self, since: Revision) -> Result<(Revision, Changes), StoreError> {
        let last = self.copy.store.last()?;
        let known_id =
            self.followed.filter(|(revision, _)| *revision == since).and_then(|(_, id)| id);
        if last.revision == since && ids_match(known_id, last.id) {
            self.followed = Some((since, last.id));
            return Ok((since, Changes::These(Vec::new())));
        }
        let (now, changes) = changes_since(&self.copy.store.db, since, known_id)
            .map_err(|error| self.copy.store.fail(error))?;
        self.followed = Some(now);
        Ok((now.0, changes))
    }

    fn another(&self) -> Result<Option<Box<dyn Store>>, StoreError> {
        let another = Self::open(&self.copy.store.path, Arc::clone(&self.copy.sharing))?;
        Ok(Some(Box::new(another)))
    }

    /// A store that is being published for the first time is not shared yet.
    fn is_shared(&mut self) -> Result<bool, StoreError> {
        // Only other connections publish, join or leave, so each of these changes `last`.
        let last = self.copy.store.last()?;
        if let Some((_, is_shared)) = self.is_shared.filter(|(state, _)| *state == last) {
            return Ok(is_shared);
        }
        let store = &self.copy.store;
        let copy =
            store.db.unchecked_transaction().and_then(|snapshot| tables::copy_meta(&snapshot));
        let copy = copy.map_err(|error| store.fail(error))?;
        let is_shared = copy.is_some_and(|copy| copy.stage != tables::Stage::Publishing);
        self.is_shared = Some((last, is_shared));
        Ok(is_shared)
    }

    fn verify(&mut self) -> Result<bool, StoreError> {
        self.copy.check()
    }

    fn sharing(&self) -> Option<Arc<Sharing>> {
        Some(Arc::clone(&self.copy.sharing))
    }
}

impl Archive for SharedStore {
    fn begin_export(&mut self) -> Result<Inventory, StoreError> {
        self.copy.store.begin_export()
    }

    fn export(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<ArchivedRecord>, StoreError> {
        self.copy.store.export(after, limit)
    }

    fn end_export(&mut self) {
        self.copy.store.end_export();
    }

    fn begin_import(&mut self) -> Result<Revision, CommitError> {
        self.copy.store.begin_import()
    }

    fn import(&mut self, records: &[ArchivedRecord]) -> Result<(), CommitError> {
        self.copy.store.import(records)
    }

    fn commit_import(&mut self, revision: Revision) -> Result<(), CommitError> {
        self.copy.store.commit_import(revision)
    }

    fn abort_import(&mut self) {
        self.copy.store.abort_import();
    }
}

/// Returns the last commit, and the changes since the commit with revision `since` and `known_id`.
fn changes_since(
    db: &Connection,
    since: Revision,
    known_id: Option<CommitId>,
) -> rusqlite::Result<((Revision, Option<CommitId>), Changes)> {
    let snapshot = db.unchecked_transaction()?;
    let last = read::last(&snapshot)?;
    let id_at_since = match last {
        (_, None) => None,
        (revision, id) if revision == since => id,
        _ => tables::id(&snapshot, since)?,
    };
    let changes = if ids_match(known_id, id_at_since) {
        read::changes_until(&snapshot, last.0, since)?
    } else {
        Changes::All
    };
    Ok((last, changes))
}

/// Whether two ids for the same revision match. A missing id, as in a local store, matches any id.
fn ids_match(one: Option<CommitId>, other: Option<CommitId>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one == other)
}
