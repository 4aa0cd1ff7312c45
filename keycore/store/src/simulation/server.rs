//! The simulated shared store: a chain of commits, and the records.

use std::collections::{BTreeMap, VecDeque};

use keycore_link::{
    ArchivedRecord, Change, Commit, CommitId, Content, Head, Kind, RecordId, Revision,
};

type Records = BTreeMap<(Kind, RecordId), ArchivedRecord>;

#[derive(Default)]
pub(super) struct Server {
    /// The retained commits.
    commits: VecDeque<Commit>,
    /// The records as of the first retained commit.
    records: Records,
    max_commits: Option<usize>,
}

impl Server {
    pub(super) fn initialize(&mut self, records: Vec<ArchivedRecord>, commit: Commit) {
        self.records =
            records.into_iter().map(|record| ((record.kind, record.id), record)).collect();
        self.commits = [commit].into();
    }

    pub(super) fn head(&self) -> Option<Head> {
        self.commits.back().map(|commit| commit.head)
    }

    /// Appends a commit if its base is the current head. Returns whether it was appended.
    pub(super) fn commit(&mut self, commit: &Commit) -> bool {
        if self.head() != Some(commit.base()) {
            return false;
        }
        self.commits.push_back(commit.clone());
        if let Some(max_commits) = self.max_commits {
            self.set_retention(max_commits);
        }
        true
    }

    pub(super) fn has(&self, id: CommitId) -> bool {
        self.commits.iter().any(|commit| commit.head.id == id)
    }

    /// Returns the retained commits after a revision.
    pub(super) fn after(&self, after: Revision) -> Vec<Commit> {
        self.commits.iter().filter(|commit| commit.head.revision > after).cloned().collect()
    }

    /// Drops the latest commits, but never the first retained one.
    pub(super) fn drop_latest(&mut self, number: usize) {
        let retained = self.commits.len().saturating_sub(number).max(1);
        self.commits.truncate(retained);
    }

    pub(super) fn set_retention(&mut self, max_commits: usize) {
        self.max_commits = Some(max_commits);
        while self.commits.len() > max_commits.max(1) {
            self.commits.pop_front();
            apply(&mut self.records, &self.commits[0]);
        }
    }

    pub(super) fn records(&self) -> Vec<ArchivedRecord> {
        let mut records = self.records.clone();
        self.commits.iter().skip(1).for_each(|commit| apply(&mut records, commit));
        records.into_values().collect()
    }

    pub(super) fn last(&self) -> Option<&Commit> {
        self.commits.back()
    }
}

fn apply(records: &mut Records, commit: &Commit) {
    let Content::Changes(changes) = &commit.content else { return records.clear() };
    let version = commit.head.revision;
    for change in changes.clone() {
        let key = change.record();
        match change {
            Change::Put { kind, id, sealed, index, group, .. } => {
                records.insert(key, ArchivedRecord { kind, id, version, index, group, sealed });
            }
            Change::Reseal { sealed, .. } => {
                let record = records.get_mut(&key).unwrap();
                (record.version, record.sealed) = (version, sealed);
            }
            Change::Delete { .. } => drop(records.remove(&key)),
        }
    }
}
