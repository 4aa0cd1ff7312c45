//! A simulated machine and its copy of the store.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use keycore_link::{ArchivedRecord, CommitId};

use super::link::SimulatedLink;
use super::{Partition, World};
use crate::archive::Archive;
use crate::error::StoreError;
use crate::sharing::Sharing;
use crate::sqlite::{SharedCopy, SharedStore, SqliteStore};

/// A machine of a [`Simulation`](super::Simulation).
pub struct Machine {
    world: Arc<World>,
    number: usize,
    path: PathBuf,
}

impl Machine {
    pub(super) fn new(world: &Arc<World>, number: usize, path: &Path) -> Self {
        Self { world: Arc::clone(world), number, path: path.to_owned() }
    }

    /// Returns the machine's number in the cluster.
    pub fn number(&self) -> u16 {
        u16::try_from(self.number).unwrap()
    }

    /// Starts a replica and returns its [`Sharing`]. The replica runs until that is dropped.
    pub fn sharing(&self) -> Arc<Sharing> {
        let link = SimulatedLink { world: Arc::clone(&self.world), machine: self.number };
        let sharing = Sharing::new(Box::new(link));
        let mut state = self.world.state();
        let replicas = &mut state.machines[self.number].replicas;
        replicas.retain(|replica| replica.strong_count() > 0);
        replicas.push(Arc::downgrade(&sharing));
        sharing
    }

    /// Opens a store handle for a replica.
    pub fn store(&self, sharing: &Arc<Sharing>) -> SharedStore {
        SharedStore::open(&self.path, Arc::clone(sharing)).unwrap()
    }

    /// Publishes this machine's store as the shared store.
    ///
    /// # Errors
    ///
    /// [`StoreError::Sealed`] if the store has records and the replica has no key.
    pub fn publish(&self, sharing: &Arc<Sharing>) -> Result<(), StoreError> {
        let mut copy = SharedCopy::open(&self.path, Arc::clone(sharing))?;
        copy.begin_publish(self.number(), self.mark())?;
        let commit = copy.founding_commit()?;
        let records = copy.records(None, usize::MAX)?;
        let mut state = self.world.state();
        state.server.initialize(records, commit.clone());
        copy.end_publish(&commit)?;
        state.follow(self.number);
        Ok(())
    }

    /// Copies the shared store, which a machine must have published.
    ///
    /// # Errors
    ///
    /// [`StoreError::Occupied`] if its store has records.
    pub fn join(&self, sharing: &Arc<Sharing>) -> Result<(), StoreError> {
        let mut copy = SharedCopy::open(&self.path, Arc::clone(sharing))?;
        let mut state = self.world.state();
        state.replace(&mut copy, self.number(), self.mark())?;
        state.follow(self.number);
        Ok(())
    }

    /// Partitions the machine from the shared store, or reconnects it.
    pub fn partition(&self, partition: Partition) {
        self.world.state().machines[self.number].partition = partition;
    }

    /// Sets how far the machine's clock is ahead, as other machines see it.
    pub fn set_clock_offset(&self, millis: i64) {
        self.world.state().machines[self.number].ahead_millis = millis;
    }

    /// Fetches updates now. Returns whether the copy is up to date.
    pub fn follow(&self) -> bool {
        self.world.state().follow(self.number)
    }

    /// Returns all records of the machine's copy, ordered by kind and id.
    pub fn records(&self) -> Vec<ArchivedRecord> {
        let mut store = SqliteStore::open(&self.path).unwrap();
        store.export(None, usize::MAX).unwrap()
    }

    fn mark(&self) -> CommitId {
        CommitId([u8::try_from(self.number).unwrap(); 16])
    }
}
