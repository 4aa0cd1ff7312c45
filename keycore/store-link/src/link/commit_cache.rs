//! Caches recent commits, so that all engines of the machine share one fetch from the shared store.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use keycore_link::{Change, Commit, Content, Head, Revision};
use tokio::sync::{Mutex, MutexGuard};

/// Maximum size of the cache, in bytes.
const MAX_CACHE_SIZE: usize = 32 << 20;

/// Maximum size of one message to an engine, unless a single commit is larger.
const MAX_BATCH_SIZE: usize = 4 << 20;

#[derive(Default)]
pub(super) struct CommitCache {
    entries: RefCell<Entries>,
    /// Held while commits are fetched from the shared store.
    fetch_lock: Mutex<()>,
}

/// The cached commits by revision. There may be gaps.
#[derive(Default)]
struct Entries {
    commits: BTreeMap<Revision, Rc<Commit>>,
    bytes: usize,
}

impl CommitCache {
    /// Returns the commits after `after` that fit into one message, or none if the next one is not
    /// cached.
    pub(super) fn after(&self, after: Revision) -> Vec<Rc<Commit>> {
        let entries = self.entries.borrow();
        let following = entries.commits.range(after.next()..).zip(after.0 + 1..);
        first_batch(following.map_while(|((revision, commit), expected)| {
            (revision.0 == expected).then(|| Rc::clone(commit))
        }))
    }

    /// Waits until no other task is fetching commits.
    pub(super) async fn lock_fetch(&self) -> MutexGuard<'_, ()> {
        self.fetch_lock.lock().await
    }

    /// Inserts consecutive commits, and evicts the oldest ones if the cache is full.
    pub(super) fn insert(&self, commits: impl IntoIterator<Item = Rc<Commit>>) {
        let mut entries = self.entries.borrow_mut();
        for commit in commits {
            let revision = commit.head.revision;
            let before = entries.commits.range(..revision).next_back();
            let has_diverged = before.is_some_and(|(before, known)| {
                before.next() == revision && known.head.id != commit.before
            });
            if has_diverged {
                *entries = Entries::default();
            }
            entries.bytes += size(&commit);
            if let Some(replaced) = entries.commits.insert(revision, commit) {
                entries.bytes -= size(&replaced);
            }
        }
        while entries.bytes > MAX_CACHE_SIZE
            && let Some((_, oldest)) = entries.commits.pop_first()
        {
            entries.bytes -= size(&oldest);
        }
    }

    /// Clears the cache if the shared store has no head, or one that contradicts a cached commit.
    pub(super) fn invalidate_if_diverged(&self, head: Option<Head>) {
        let mut entries = self.entries.borrow_mut();
        let is_consistent = match (entries.commits.last_key_value(), head) {
            (None, _) => true,
            (Some(_), None) => false,
            // A commit of this machine may be newer than the poll.
            (Some(_), Some(head)) => {
                entries.commits.get(&head.revision).is_none_or(|commit| commit.head.id == head.id)
            }
        };
        if !is_consistent {
            *entries = Entries::default();
        }
    }
}

/// Returns the leading commits that fit into one message, and at least one.
pub(super) fn first_batch(commits: impl Iterator<Item = Rc<Commit>>) -> Vec<Rc<Commit>> {
    let mut bytes = 0;
    commits
        .take_while(|commit| {
            let is_first = bytes == 0;
            bytes += size(commit);
            is_first || bytes <= MAX_BATCH_SIZE
        })
        .collect()
}

/// Estimates the encoded size of a commit.
fn size(commit: &Commit) -> usize {
    let changes = match &commit.content {
        Content::Changes(changes) => &changes[..],
        Content::Erasure => &[],
    };
    let sealed = |change: &Change| match change {
        Change::Put { sealed, index, .. } => sealed.len() + 32 * index.len(),
        Change::Reseal { sealed, .. } => sealed.len(),
        Change::Delete { .. } => 0,
    };
    changes.iter().map(|change| 128 + sealed(change)).sum::<usize>() + 128
}

#[cfg(test)]
mod tests {
    use keycore_link::CommitId;

    use super::*;

    fn commit(revision: u64, branch: u8) -> Rc<Commit> {
        let id = |revision: u64| CommitId([branch; 16].map(|byte| byte ^ revision as u8));
        Rc::new(Commit {
            before: id(revision - 1),
            head: Head { revision: Revision(revision), id: id(revision) },
            machine: 0,
            content: Content::Erasure,
            mac: [0; 32],
        })
    }

    fn revisions(commit_cache: &CommitCache, after: u64) -> Vec<u64> {
        commit_cache.after(Revision(after)).iter().map(|commit| commit.head.revision.0).collect()
    }

    #[test]
    fn returned_commits_have_no_gap() {
        let commit_cache = CommitCache::default();
        commit_cache.insert([3, 4, 6].map(|revision| commit(revision, 0)));
        assert_eq!(revisions(&commit_cache, 2), [3, 4]);
        assert_eq!(revisions(&commit_cache, 3), [4]);
        assert_eq!(revisions(&commit_cache, 5), [6]);
        assert!(revisions(&commit_cache, 1).is_empty() && revisions(&commit_cache, 6).is_empty());
    }

    #[test]
    fn commits_of_a_diverged_store_are_dropped() {
        let commit_cache = CommitCache::default();
        commit_cache.insert([3, 4].map(|revision| commit(revision, 0)));
        commit_cache.invalidate_if_diverged(Some(commit(4, 0).head));
        // A poll result that is older than one of this machine's commits.
        commit_cache.invalidate_if_diverged(Some(commit(3, 0).head));
        assert_eq!(revisions(&commit_cache, 2), [3, 4]);
        commit_cache.insert([commit(5, 1)]);
        assert_eq!((revisions(&commit_cache, 2), revisions(&commit_cache, 4)), (vec![], vec![5]));
        commit_cache.invalidate_if_diverged(Some(commit(5, 0).head));
        assert!(revisions(&commit_cache, 4).is_empty());
        commit_cache.insert([commit(5, 1)]);
        commit_cache.invalidate_if_diverged(None);
        assert!(revisions(&commit_cache, 4).is_empty());
    }

    #[test]
    fn the_oldest_commits_are_evicted() {
        let commit_cache = CommitCache::default();
        let large = |revision| {
            let mut commit = Rc::unwrap_or_clone(commit(revision, 0));
            commit.content = Content::Changes(vec![Change::Reseal {
                kind: keycore_link::Kind(1),
                id: keycore_link::RecordId([0; 16]),
                expect: Revision(1),
                sealed: vec![0; 3 << 20],
            }]);
            Rc::new(commit)
        };
        commit_cache.insert((1..=20).map(large));
        assert!(revisions(&commit_cache, 0).is_empty());
        // Two would be too much for one message.
        assert_eq!(revisions(&commit_cache, 15), [16]);
    }
}
