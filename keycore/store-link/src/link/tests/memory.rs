//! A shared store in memory, and a network to it that can fail.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use keycore_link::{ArchivedRecord, Commit, CommitId, Head, Machine, Revision};
use tokio::sync::{Notify, mpsc};

use crate::shared::{PollResult, SharedStore, Unreachable, WriteOutcome};

/// The shared store.
#[derive(Default)]
pub(super) struct MemoryStore {
    pub(super) commits: RefCell<BTreeMap<Revision, Commit>>,
    pub(super) machines: RefCell<BTreeMap<u16, Machine>>,
    pub(super) records: RefCell<Vec<ArchivedRecord>>,
    publication: Cell<Option<CommitId>>,
}

impl MemoryStore {
    pub(super) fn head(&self) -> Option<Head> {
        self.commits.borrow().last_key_value().map(|(_, commit)| commit.head)
    }

    /// Applies a commit directly, bypassing the network.
    pub(super) fn apply(&self, commit: &Commit) -> WriteOutcome {
        if self.commits.borrow().get(&commit.head.revision) == Some(commit) {
            return WriteOutcome::Made;
        }
        if self.head() != Some(commit.base()) {
            return WriteOutcome::Conflict(self.head());
        }
        self.commits.borrow_mut().insert(commit.head.revision, commit.clone());
        WriteOutcome::Made
    }
}

/// A machine's network path to the shared store.
#[derive(Default)]
pub(super) struct Network {
    pub(super) memory: Rc<MemoryStore>,
    /// Nothing arrives, and nothing is answered.
    pub(super) is_partitioned: Cell<bool>,
    /// Number of upcoming commits that are applied, but whose response is lost.
    pub(super) lost_answers: Cell<u32>,
    /// Number of upcoming commits that are lost before they reach the store.
    pub(super) lost_commits: Cell<u32>,
    /// Delays the responses to polls until `released` is notified.
    pub(super) holds_polls: Cell<bool>,
    pub(super) released: Notify,
    /// Notified when the response to a poll is being delayed.
    pub(super) held: Notify,
    pub(super) polls: Cell<u64>,
    pub(super) fetches: Cell<u64>,
    pub(super) pages: Cell<usize>,
    pub(super) copy_cancelled: Notify,
}

impl Network {
    pub(super) fn new(memory: &Rc<MemoryStore>) -> Rc<Self> {
        Rc::new(Self { memory: Rc::clone(memory), ..Self::default() })
    }

    async fn transmit(&self) -> Result<(), Unreachable> {
        tokio::task::yield_now().await;
        if self.is_partitioned.get() { self.time_out().await } else { Ok(()) }
    }

    async fn time_out(&self) -> Result<(), Unreachable> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Err(Unreachable("no answer".to_owned()))
    }
}

/// Decrements `count`, and returns whether it was above zero.
fn decrement(count: &Cell<u32>) -> bool {
    let remaining = count.get();
    count.set(remaining.saturating_sub(1));
    remaining > 0
}

impl SharedStore for Rc<Network> {
    async fn look(&self) -> Result<PollResult, Unreachable> {
        self.transmit().await?;
        self.polls.set(self.polls.get() + 1);
        let machines = self.memory.machines.borrow().values().cloned().collect();
        let result = PollResult { head: self.memory.head(), machines };
        if self.holds_polls.get() {
            self.held.notify_one();
            self.released.notified().await;
        }
        Ok(result)
    }

    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable> {
        self.transmit().await?;
        self.fetches.set(self.fetches.get() + 1);
        let commits = self.memory.commits.borrow();
        Ok(commits.range(after.next()..=last).map(|(_, commit)| commit.clone()).collect())
    }

    async fn commit(&self, commit: &Commit) -> Result<WriteOutcome, Unreachable> {
        self.transmit().await?;
        if decrement(&self.lost_commits) {
            self.time_out().await?;
        }
        let outcome = self.memory.apply(commit);
        if decrement(&self.lost_answers) {
            return Err(Unreachable("the answer was lost".to_owned()));
        }
        Ok(outcome)
    }

    async fn write_machine(
        &self,
        before: Option<&Machine>,
        machine: &Machine,
    ) -> Result<bool, Unreachable> {
        self.transmit().await?;
        let mut machines = self.memory.machines.borrow_mut();
        let is_as_expected = machines.get(&machine.number) == before;
        if is_as_expected {
            machines.insert(machine.number, machine.clone());
        }
        Ok(is_as_expected)
    }

    async fn remove_machine(&self, number: u16) -> Result<(), Unreachable> {
        self.transmit().await?;
        self.memory.machines.borrow_mut().remove(&number);
        Ok(())
    }

    async fn records(
        &self,
        pages: mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<Option<Commit>, Unreachable> {
        self.transmit().await?;
        let records = self.memory.records.borrow().clone();
        for record in records {
            if pages.send(vec![record]).await.is_err() {
                self.copy_cancelled.notify_one();
                return Ok(None);
            }
            self.pages.set(self.pages.get() + 1);
        }
        Ok(self.memory.commits.borrow().last_key_value().map(|(_, commit)| commit.clone()))
    }

    async fn begin_publication(&self, publication: CommitId) -> Result<WriteOutcome, Unreachable> {
        self.transmit().await?;
        if let Some(head) = self.memory.head() {
            return Ok(WriteOutcome::Conflict(Some(head)));
        }
        self.memory.records.borrow_mut().clear();
        self.memory.publication.set(Some(publication));
        Ok(WriteOutcome::Made)
    }

    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<WriteOutcome, Unreachable> {
        self.transmit().await?;
        if self.memory.publication.get() != Some(publication) {
            return Ok(WriteOutcome::Conflict(self.memory.head()));
        }
        self.memory.records.borrow_mut().extend_from_slice(records);
        Ok(WriteOutcome::Made)
    }

    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<WriteOutcome, Unreachable> {
        self.transmit().await?;
        if self.memory.publication.get() != Some(publication) {
            return Ok(WriteOutcome::Conflict(self.memory.head()));
        }
        self.memory.publication.set(None);
        self.memory.commits.borrow_mut().insert(commit.head.revision, commit.clone());
        if decrement(&self.lost_answers) {
            return Err(Unreachable("the answer was lost".to_owned()));
        }
        Ok(WriteOutcome::Made)
    }

    async fn clear(&self, head: Head) -> Result<WriteOutcome, Unreachable> {
        self.transmit().await?;
        if self.memory.head() != Some(head) {
            return Ok(WriteOutcome::Conflict(self.memory.head()));
        }
        self.memory.commits.borrow_mut().clear();
        self.memory.machines.borrow_mut().clear();
        self.memory.records.borrow_mut().clear();
        Ok(WriteOutcome::Made)
    }
}
