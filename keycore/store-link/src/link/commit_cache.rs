//! The last commits, kept in memory, so that several engines cost one question to the shared store.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use keycore_link::{Change, Commit, Content, Head, Revision};
use tokio::sync::{Mutex, MutexGuard};

/// Most bytes that are kept.
const KEPT: usize = 32 << 20;

/// Most bytes of one message to an engine, unless a single commit is larger.
const MESSAGE: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Recent {
    kept: RefCell<Kept>,
    /// Held by whoever asks the shared store for commits.
    asking: Mutex<()>,
}

/// A part of the chain, perhaps with gaps.
#[derive(Default)]
struct Kept {
    commits: BTreeMap<Revision, Rc<Commit>>,
    bytes: usize,
}

impl Recent {
    /// The commits that follow `after`, as many as fit into a message; empty if the next one is not
    /// kept.
    pub(super) fn after(&self, after: Revision) -> Vec<Rc<Commit>> {
        let kept = self.kept.borrow();
        let following = kept.commits.range(after.next()..).zip(after.0 + 1..);
        first_of(following.map_while(|((revision, commit), expected)| {
            (revision.0 == expected).then(|| Rc::clone(commit))
        }))
    }

    /// Waits until nobody else asks the shared store for commits.
    pub(super) async fn ask(&self) -> MutexGuard<'_, ()> {
        self.asking.lock().await
    }

    /// Keeps commits that follow each other, and drops the oldest ones if they are too many.
    pub(super) fn keep(&self, commits: impl IntoIterator<Item = Rc<Commit>>) {
        let mut kept = self.kept.borrow_mut();
        for commit in commits {
            let revision = commit.head.revision;
            let before = kept.commits.range(..revision).next_back();
            let is_of_another_chain = before.is_some_and(|(before, known)| {
                before.next() == revision && known.head.id != commit.before
            });
            if is_of_another_chain {
                *kept = Kept::default();
            }
            kept.bytes += size(&commit);
            if let Some(replaced) = kept.commits.insert(revision, commit) {
                kept.bytes -= size(&replaced);
            }
        }
        while kept.bytes > KEPT
            && let Some((_, oldest)) = kept.commits.pop_first()
        {
            kept.bytes -= size(&oldest);
        }
    }

    /// Forgets everything if the shared store has gone back, or another way.
    pub(super) fn follow(&self, head: Option<Head>) {
        let mut kept = self.kept.borrow_mut();
        let goes_on = match (kept.commits.last_key_value(), head) {
            (None, _) => true,
            (Some(_), None) => false,
            // A commit of this machine may be newer than the look.
            (Some(_), Some(head)) => {
                kept.commits.get(&head.revision).is_none_or(|commit| commit.head.id == head.id)
            }
        };
        if !goes_on {
            *kept = Kept::default();
        }
    }
}

/// The first commits that fit into a message; one at least.
pub(super) fn first_of(commits: impl Iterator<Item = Rc<Commit>>) -> Vec<Rc<Commit>> {
    let mut bytes = 0;
    commits
        .take_while(|commit| {
            let is_first = bytes == 0;
            bytes += size(commit);
            is_first || bytes <= MESSAGE
        })
        .collect()
}

/// About as many bytes as a commit takes.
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

    fn commit(revision: u64, way: u8) -> Rc<Commit> {
        let id = |revision: u64| CommitId([way; 16].map(|byte| byte ^ revision as u8));
        Rc::new(Commit {
            before: id(revision - 1),
            head: Head { revision: Revision(revision), id: id(revision) },
            machine: 0,
            content: Content::Erasure,
            mac: [0; 32],
        })
    }

    fn revisions(recent: &Recent, after: u64) -> Vec<u64> {
        recent.after(Revision(after)).iter().map(|commit| commit.head.revision.0).collect()
    }

    #[test]
    fn what_follows_is_without_a_gap() {
        let recent = Recent::default();
        recent.keep([3, 4, 6].map(|revision| commit(revision, 0)));
        assert_eq!(revisions(&recent, 2), [3, 4]);
        assert_eq!(revisions(&recent, 3), [4]);
        assert_eq!(revisions(&recent, 5), [6]);
        assert!(revisions(&recent, 1).is_empty() && revisions(&recent, 6).is_empty());
    }

    #[test]
    fn commits_of_a_store_that_went_another_way_are_forgotten() {
        let recent = Recent::default();
        recent.keep([3, 4].map(|revision| commit(revision, 0)));
        recent.follow(Some(commit(4, 0).head));
        // An answer that is older than a commit of this machine.
        recent.follow(Some(commit(3, 0).head));
        assert_eq!(revisions(&recent, 2), [3, 4]);
        recent.keep([commit(5, 1)]);
        assert_eq!((revisions(&recent, 2), revisions(&recent, 4)), (vec![], vec![5]));
        recent.follow(Some(commit(5, 0).head));
        assert!(revisions(&recent, 4).is_empty());
        recent.keep([commit(5, 1)]);
        recent.follow(None);
        assert!(revisions(&recent, 4).is_empty());
    }

    #[test]
    fn the_oldest_go_when_they_are_too_many() {
        let recent = Recent::default();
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
        recent.keep((1..=20).map(large));
        assert!(revisions(&recent, 0).is_empty());
        // Two would be too much for one message.
        assert_eq!(revisions(&recent, 15), [16]);
    }
}
