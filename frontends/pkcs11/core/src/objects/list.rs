//! An indexed, incrementally refreshed cache of a user's keys or stored objects.

use core::hash::Hash;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_wire::{GivenId, GivenLabel};

/// How long a list is used without querying for changes.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of local changes that are tracked for queries in flight.
const MAX_TRACKED_CHANGES: usize = 4096;

/// An entry of a list.
pub(crate) trait ListEntry {
    /// The type of the unique id. Engines never reuse an id.
    type Id: Copy + Ord + Hash;

    /// Returns the unique id.
    fn id(&self) -> Self::Id;

    /// `CKA_ID`.
    fn given_id(&self) -> &[u8];

    /// `CKA_LABEL`.
    fn given_label(&self) -> &str;

    /// The `CKA_ID` of a key pair's public half, if it has its own.
    fn public_id(&self) -> Option<&[u8]> {
        None
    }

    /// The `CKA_LABEL` of a key pair's public half, if it has its own.
    fn public_label(&self) -> Option<&str> {
        None
    }

    /// Whether engines list this entry. They don't list session keys.
    fn is_permanent(&self) -> bool;

    /// Returns the entry to cache in place of `_old`, which has the same id.
    fn replacing(self: Arc<Self>, _old: &Self) -> Arc<Self> {
        self
    }

    /// Zeroizes the cached secrets of a deleted entry, which an operation may still have.
    fn wipe(&self) {}
}

/// Selects the entries of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Filter {
    /// All entries.
    All,
    /// Entries that have changed after this revision.
    ChangedSince(u64),
    /// Entries with this id.
    WithId(GivenId),
    /// Entries with this label.
    WithLabel(GivenLabel),
}

/// A list query to an engine.
#[derive(Debug, Clone)]
pub(crate) struct Query {
    pub(crate) filter: Filter,
    /// When the query started.
    started: Instant,
    /// The number of local changes at that time.
    changes: u64,
}

/// The result of a [`Query`].
pub(crate) struct QueryResult<T> {
    pub(crate) entries: Vec<T>,
    /// The store revision of the first page.
    pub(crate) revision: u64,
    /// The number of entries in the unfiltered list.
    pub(crate) total: u64,
}

/// The cached entries, indexed by `CKA_ID` and `CKA_LABEL`.
pub(crate) struct CachedList<T: ListEntry> {
    entries: BTreeMap<T::Id, Arc<T>>,
    by_id: HashMap<Box<[u8]>, Vec<T::Id>>,
    by_label: HashMap<Box<str>, Vec<T::Id>>,
    /// The number of cached entries that engines list.
    permanent: u64,
    /// Set while the cache has all entries.
    snapshot: Option<Snapshot>,
    /// Number of changes that this process has made.
    changes: u64,
    /// The sequence number of the latest local change to each entry. The result of an earlier query
    /// must not undo it.
    changed: HashMap<T::Id, u64>,
}

/// The revision and time at which the cache had all entries.
#[derive(Clone, Copy)]
struct Snapshot {
    revision: u64,
    started: Instant,
}

impl<T: ListEntry> Default for CachedList<T> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            by_id: HashMap::new(),
            by_label: HashMap::new(),
            permanent: 0,
            snapshot: None,
            changes: 0,
            changed: HashMap::new(),
        }
    }
}

impl<T: ListEntry> CachedList<T> {
    /// Returns one entry.
    pub(crate) fn get(&self, id: T::Id) -> Option<&Arc<T>> {
        self.entries.get(&id)
    }

    /// Returns all cached entries.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<T>> {
        self.entries.values()
    }

    /// Returns the cached entries that match `filter`.
    pub(crate) fn matching(&self, filter: &Filter) -> Vec<Arc<T>> {
        let ids = match filter {
            Filter::WithId(id) => self.by_id.get(id.as_bytes()),
            Filter::WithLabel(label) => self.by_label.get(label.as_str()),
            Filter::All | Filter::ChangedSince(_) => return self.all().cloned().collect(),
        };
        let entries = ids.into_iter().flatten().filter_map(|id| self.entries.get(id));
        entries.cloned().collect()
    }

    /// Whether the cache has all entries.
    pub(crate) fn is_complete(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Adds or replaces an entry that this process has created or changed.
    pub(crate) fn set(&mut self, entry: Arc<T>) {
        self.record_change(entry.id());
        self.put(entry);
    }

    /// Adds or replaces an entry that was listed without a login. It may lack private details, so
    /// the list is fetched again before it is searched after a login.
    pub(crate) fn set_public(&mut self, entry: Arc<T>) {
        self.snapshot = None;
        self.put(entry);
    }

    /// Removes a deleted entry, and returns it if it was cached.
    pub(crate) fn remove(&mut self, id: T::Id) -> Option<Arc<T>> {
        self.record_change(id);
        self.take(id).inspect(|entry| entry.wipe())
    }

    /// Returns the query that brings the cache up to date. Returns `None` if the cache was
    /// refreshed recently, unless `force` is set.
    pub(crate) fn refresh_query(&mut self, now: Instant, force: bool) -> Option<Query> {
        let filter = match &mut self.snapshot {
            None => Filter::All,
            Some(snapshot)
                if force || now.saturating_duration_since(snapshot.started) >= REFRESH_INTERVAL =>
            {
                // Keep other threads from sending the same query.
                snapshot.started = now;
                Filter::ChangedSince(snapshot.revision)
            }
            Some(_) => return None,
        };
        Some(self.query(now, filter))
    }

    /// Returns a query with this filter.
    pub(crate) fn query(&self, started: Instant, filter: Filter) -> Query {
        Query { filter, started, changes: self.changes }
    }

    /// Applies the result of a query. Returns the entries that were deleted.
    ///
    /// If only the total shows that entries were deleted, the next query lists all entries.
    pub(crate) fn apply(&mut self, query: &Query, result: QueryResult<T>) -> Vec<Arc<T>> {
        let QueryResult { entries, revision, total } = result;
        let mut deleted = Vec::new();
        if query.filter == Filter::All {
            let listed: std::collections::HashSet<_> = entries.iter().map(ListEntry::id).collect();
            let missing = self.entries.values().filter(|entry| {
                entry.is_permanent()
                    && !listed.contains(&entry.id())
                    && !self.is_changed_since(query, entry.id())
            });
            let missing: Vec<_> = missing.map(|entry| entry.id()).collect();
            deleted.extend(missing.into_iter().filter_map(|id| self.take(id)));
            for entry in &deleted {
                entry.wipe();
            }
        }
        for entry in entries {
            if !self.is_changed_since(query, entry.id()) {
                self.put(Arc::new(entry));
            }
        }
        let snapshot = Snapshot { revision, started: query.started };
        match query.filter {
            Filter::All => self.snapshot = Some(snapshot),
            Filter::ChangedSince(_) => {
                // A concurrent local change is enough to make the totals differ.
                let is_comparable = self.changes == query.changes;
                let is_complete = !is_comparable || self.permanent == total;
                self.snapshot = is_complete.then_some(snapshot);
            }
            Filter::WithId(_) | Filter::WithLabel(_) => {}
        }
        deleted
    }

    fn is_changed_since(&self, query: &Query, id: T::Id) -> bool {
        self.changed.get(&id).is_some_and(|change| *change > query.changes)
    }

    fn record_change(&mut self, id: T::Id) {
        if self.changed.len() >= MAX_TRACKED_CHANGES {
            self.changed.clear();
        }
        self.changes += 1;
        self.changed.insert(id, self.changes);
    }

    fn put(&mut self, entry: Arc<T>) {
        let id = entry.id();
        let entry = match self.take(id) {
            Some(old) => entry.replacing(&old),
            None => entry,
        };
        for name in distinct(entry.given_id(), entry.public_id()) {
            self.by_id.entry(name.into()).or_default().push(id);
        }
        for name in distinct(entry.given_label(), entry.public_label()) {
            self.by_label.entry(name.into()).or_default().push(id);
        }
        self.permanent += u64::from(entry.is_permanent());
        self.entries.insert(id, entry);
    }

    fn take(&mut self, id: T::Id) -> Option<Arc<T>> {
        let entry = self.entries.remove(&id)?;
        self.permanent -= u64::from(entry.is_permanent());
        for name in distinct(entry.given_id(), entry.public_id()) {
            unindex(&mut self.by_id, name, id);
        }
        for name in distinct(entry.given_label(), entry.public_label()) {
            unindex(&mut self.by_label, name, id);
        }
        Some(entry)
    }
}

fn distinct<N: PartialEq + Copy>(first: N, second: Option<N>) -> impl Iterator<Item = N> {
    core::iter::once(first).chain(second.filter(|second| *second != first))
}

fn unindex<N: Eq + Hash + ?Sized, Id: PartialEq + Copy>(
    index: &mut HashMap<Box<N>, Vec<Id>>,
    name: &N,
    id: Id,
) {
    if let Some(ids) = index.get_mut(name) {
        ids.retain(|other| *other != id);
        if ids.is_empty() {
            index.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Clone, PartialEq, Eq)]
    struct Entry(u8, &'static str);

    impl ListEntry for Entry {
        type Id = u8;

        fn id(&self) -> u8 {
            self.0
        }

        fn given_id(&self) -> &[u8] {
            self.1.as_bytes()
        }

        fn given_label(&self) -> &str {
            self.1
        }

        fn is_permanent(&self) -> bool {
            self.0 < 100
        }
    }

    fn labeled(list: &CachedList<Entry>, label: &str) -> Vec<u8> {
        let filter = Filter::WithLabel(label.to_owned().try_into().unwrap());
        list.matching(&filter).iter().map(|entry| entry.0).collect()
    }

    fn result(entries: &[Entry], revision: u64, total: u64) -> QueryResult<Entry> {
        QueryResult { entries: entries.to_vec(), revision, total }
    }

    #[test]
    fn refreshes_are_incremental_and_rate_limited() {
        let mut list = CachedList::default();
        let start = Instant::now();
        let query = list.refresh_query(start, false).unwrap();
        assert_eq!(query.filter, Filter::All);
        list.apply(&query, result(&[Entry(1, "a"), Entry(2, "a")], 7, 2));
        assert!(list.refresh_query(start + REFRESH_INTERVAL / 2, false).is_none());
        assert!(list.refresh_query(start + REFRESH_INTERVAL / 2, true).is_some());
        let query = list.refresh_query(start + 2 * REFRESH_INTERVAL, false).unwrap();
        assert_eq!(query.filter, Filter::ChangedSince(7));
        list.apply(&query, result(&[Entry(2, "b")], 9, 2));
        assert_eq!((labeled(&list, "a"), labeled(&list, "b")), (vec![1], vec![2]));
        let query = list.refresh_query(start + 4 * REFRESH_INTERVAL, false).unwrap();
        assert_eq!(query.filter, Filter::ChangedSince(9));
    }

    #[test]
    fn a_remote_deletion_causes_a_full_refresh() {
        let mut list = CachedList::default();
        let start = Instant::now();
        let query = list.refresh_query(start, false).unwrap();
        list.apply(&query, result(&[Entry(1, "a"), Entry(2, "b")], 1, 2));
        list.set(Arc::new(Entry(100, "of a session")));
        let query = list.refresh_query(start, true).unwrap();
        assert!(list.apply(&query, result(&[Entry(3, "c")], 5, 2)).is_empty());
        assert!(!list.is_complete());
        let query = list.refresh_query(start, false).unwrap();
        let deleted = list.apply(&query, result(&[Entry(2, "b"), Entry(3, "c")], 5, 2));
        assert_eq!(deleted, [Arc::new(Entry(1, "a"))]);
        assert!(list.is_complete() && list.get(100).is_some());
    }

    #[test]
    fn a_stale_result_does_not_undo_local_changes() {
        let mut list = CachedList::default();
        let start = Instant::now();
        let query = list.refresh_query(start, false).unwrap();
        list.set(Arc::new(Entry(1, "new")));
        list.set(Arc::new(Entry(2, "made")));
        list.remove(3);
        list.apply(&query, result(&[Entry(1, "old"), Entry(3, "deleted")], 1, 2));
        assert_eq!((labeled(&list, "new"), labeled(&list, "made")), (vec![1], vec![2]));
        assert!(list.get(3).is_none());
        // The result of a later query applies.
        let query = list.refresh_query(start, true).unwrap();
        list.apply(&query, result(&[Entry(1, "newer")], 2, 2));
        assert_eq!(labeled(&list, "newer"), [1]);
        assert!(list.is_complete());
    }
}
