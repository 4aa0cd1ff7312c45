//! A shared store in memory, and a network to it that can fail.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use keycore_link::{ArchivedRecord, Commit, CommitId, Head, Machine, Revision};
use tokio::sync::{Notify, mpsc};

use crate::shared::{Decided, Look, SharedStore, Unreachable};

/// The shared store.
#[derive(Default)]
pub(super) struct Memory {
    pub(super) commits: RefCell<BTreeMap<Revision, Commit>>,
    pub(super) machines: RefCell<BTreeMap<u16, Machine>>,
    pub(super) records: RefCell<Vec<ArchivedRecord>>,
    publication: Cell<Option<CommitId>>,
}

impl Memory {
    pub(super) fn head(&self) -> Option<Head> {
        self.commits.borrow().last_key_value().map(|(_, commit)| commit.head)
    }

    /// Makes a commit at once, as a machine without a network would.
    pub(super) fn make(&self, commit: &Commit) -> Decided {
        if self.commits.borrow().get(&commit.head.revision) == Some(commit) {
            return Decided::Made;
        }
        if self.head() != Some(commit.base()) {
            return Decided::Conflict(self.head());
        }
        self.commits.borrow_mut().insert(commit.head.revision, commit.clone());
        Decided::Made
    }
}

/// A machine's way to the shared store.
#[derive(Default)]
pub(super) struct Network {
    pub(super) memory: Rc<Memory>,
    /// Nothing arrives, and nothing is answered.
    pub(super) is_cut: Cell<bool>,
    /// So many commits are made and not answered.
    pub(super) lost_answers: Cell<u32>,
    /// So many commits are lost on their way, and not answered.
    pub(super) lost_commits: Cell<u32>,
    /// Answers to looks wait until they are let go.
    pub(super) holds_looks: Cell<bool>,
    pub(super) let_go: Notify,
    pub(super) held: Notify,
    pub(super) looks: Cell<u64>,
    pub(super) fetches: Cell<u64>,
    pub(super) pages: Cell<usize>,
    pub(super) copy_given_up: Notify,
}

impl Network {
    pub(super) fn to(memory: &Rc<Memory>) -> Rc<Self> {
        Rc::new(Self { memory: Rc::clone(memory), ..Self::default() })
    }

    async fn pass(&self) -> Result<(), Unreachable> {
        tokio::task::yield_now().await;
        if self.is_cut.get() { self.give_up().await } else { Ok(()) }
    }

    async fn give_up(&self) -> Result<(), Unreachable> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Err(Unreachable("no answer".to_owned()))
    }
}

fn takes_one(count: &Cell<u32>) -> bool {
    let left = count.get();
    count.set(left.saturating_sub(1));
    left > 0
}

impl SharedStore for Rc<Network> {
    async fn look(&self) -> Result<Look, Unreachable> {
        self.pass().await?;
        self.looks.set(self.looks.get() + 1);
        let machines = self.memory.machines.borrow().values().cloned().collect();
        let look = Look { head: self.memory.head(), machines };
        if self.holds_looks.get() {
            self.held.notify_one();
            self.let_go.notified().await;
        }
        Ok(look)
    }

    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable> {
        self.pass().await?;
        self.fetches.set(self.fetches.get() + 1);
        let commits = self.memory.commits.borrow();
        Ok(commits.range(after.next()..=last).map(|(_, commit)| commit.clone()).collect())
    }

    async fn commit(&self, commit: &Commit) -> Result<Decided, Unreachable> {
        self.pass().await?;
        if takes_one(&self.lost_commits) {
            self.give_up().await?;
        }
        let decided = self.memory.make(commit);
        if takes_one(&self.lost_answers) {
            return Err(Unreachable("the answer was lost".to_owned()));
        }
        Ok(decided)
    }

    async fn write_machine(
        &self,
        before: Option<&Machine>,
        machine: &Machine,
    ) -> Result<bool, Unreachable> {
        self.pass().await?;
        let mut machines = self.memory.machines.borrow_mut();
        let is_as_expected = machines.get(&machine.number) == before;
        if is_as_expected {
            machines.insert(machine.number, machine.clone());
        }
        Ok(is_as_expected)
    }

    async fn remove_machine(&self, number: u16) -> Result<(), Unreachable> {
        self.pass().await?;
        self.memory.machines.borrow_mut().remove(&number);
        Ok(())
    }

    async fn records(
        &self,
        pages: mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<Option<Commit>, Unreachable> {
        self.pass().await?;
        let records = self.memory.records.borrow().clone();
        for record in records {
            if pages.send(vec![record]).await.is_err() {
                self.copy_given_up.notify_one();
                return Ok(None);
            }
            self.pages.set(self.pages.get() + 1);
        }
        Ok(self.memory.commits.borrow().last_key_value().map(|(_, commit)| commit.clone()))
    }

    async fn begin_publication(&self, publication: CommitId) -> Result<Decided, Unreachable> {
        self.pass().await?;
        if let Some(head) = self.memory.head() {
            return Ok(Decided::Conflict(Some(head)));
        }
        self.memory.records.borrow_mut().clear();
        self.memory.publication.set(Some(publication));
        Ok(Decided::Made)
    }

    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<Decided, Unreachable> {
        self.pass().await?;
        if self.memory.publication.get() != Some(publication) {
            return Ok(Decided::Conflict(self.memory.head()));
        }
        self.memory.records.borrow_mut().extend_from_slice(records);
        Ok(Decided::Made)
    }

    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<Decided, Unreachable> {
        self.pass().await?;
        if self.memory.publication.get() != Some(publication) {
            return Ok(Decided::Conflict(self.memory.head()));
        }
        self.memory.publication.set(None);
        self.memory.commits.borrow_mut().insert(commit.head.revision, commit.clone());
        if takes_one(&self.lost_answers) {
            return Err(Unreachable("the answer was lost".to_owned()));
        }
        Ok(Decided::Made)
    }

    async fn clear(&self, head: Head) -> Result<Decided, Unreachable> {
        self.pass().await?;
        if self.memory.head() != Some(head) {
            return Ok(Decided::Conflict(self.memory.head()));
        }
        self.memory.commits.borrow_mut().clear();
        self.memory.machines.borrow_mut().clear();
        self.memory.records.borrow_mut().clear();
        Ok(Decided::Made)
    }
}
