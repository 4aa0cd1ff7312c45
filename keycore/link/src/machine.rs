//! The machines of a cluster.

use serde::{Deserialize, Serialize};

use crate::record::{CommitId, Revision};

/// The highest machine number.
pub const MAX_MACHINE: u16 = 63;

/// The maximum number of replicas per machine.
pub const MAX_REPLICAS_PER_MACHINE: u16 = 64;

/// Returns the cluster-wide number of a replica. Audit logs, their anchors and work claims use it,
/// so it is unique across machines. The replicas of machine 0 have the same numbers as without a
/// shared store.
pub fn replica_number(machine: u16, index: u16) -> u16 {
    machine * MAX_REPLICAS_PER_MACHINE + index
}

/// The entry that a machine publishes about itself, every second and after each change that all its
/// engines have applied. Its `hsm-store-link` writes it, independently of the commit chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Its number in the cluster.
    pub number: u16,
    /// A random instance id, which the machine stores with its number. A different mark under the
    /// same number means that the number was reassigned after this machine was forgotten.
    pub mark: CommitId,
    /// Its host name.
    pub name: String,
    /// Its zone, if its engines' configuration sets one.
    pub zone: Option<String>,
    /// Addresses of its engines for clients on other machines, as `tcp://host:port`.
    pub addresses: Vec<String>,
    /// All its engines have applied the commits up to this one.
    pub applied: Revision,
    /// Number of its engines that are in contact with its link.
    pub engines: u16,
    /// How long its engines keep signing without the shared store, in seconds.
    pub stale_for_secs: u32,
    /// Its clock when this was written, in milliseconds since 1970-01-01T00:00:00Z.
    pub clock: u64,
    /// A heartbeat counter, incremented with each write.
    pub beat: u64,
    /// Random id of the process that writes it. Two processes that write the same number are a
    /// machine and its clone.
    pub writer: CommitId,
    /// The machine's boot id.
    pub boot: CommitId,
}

impl Machine {
    /// The value of `applied` for a machine that has left, so that nobody waits for it.
    const LEFT_REVISION: Revision = Revision(u64::MAX);

    /// Returns the entry that remains after the machine leaves. It reserves the number until an
    /// admin runs `hsm cluster forget`, because anchors and peer uids in the store still use it.
    #[must_use]
    pub fn after_leaving(&self) -> Self {
        Self { addresses: Vec::new(), applied: Self::LEFT_REVISION, engines: 0, ..self.clone() }
    }

    /// Whether the machine has left the cluster.
    pub fn has_left(&self) -> bool {
        self.applied == Self::LEFT_REVISION
    }
}

/// A machine's entry, with local observations about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedMachine {
    /// Its latest entry.
    pub machine: Machine,
    /// Time since its entry last changed, in milliseconds.
    pub silent_millis: u64,
    /// An estimate of how far its clock is ahead of this machine's, in milliseconds.
    pub ahead_millis: i64,
}
