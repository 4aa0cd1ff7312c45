//! The machines of a cluster.

use serde::{Deserialize, Serialize};

use crate::record::{CommitId, Revision};

/// Highest number of a machine.
pub const MAX_MACHINE: u16 = 63;

/// Most replicas of one machine.
pub const REPLICAS_OF_A_MACHINE: u16 = 64;

/// The number of a replica in the whole cluster. Audit logs, their anchors and claims of work have
/// it, so no two machines share one. Those of machine 0 are as they are without a shared store.
pub fn replica_number(machine: u16, index: u16) -> u16 {
    machine * REPLICAS_OF_A_MACHINE + index
}

/// What a machine tells the others about itself, every second and after each change that all its
/// engines have applied. Its `hsm-store-link` writes it, outside of the order of commits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Its number in the cluster.
    pub number: u16,
    /// The random mark that it keeps with its number. Another mark under the same number is another
    /// machine, which was given the number after this one was forgotten.
    pub mark: CommitId,
    /// Its host name.
    pub name: String,
    /// Its zone, if its engines' configuration says so.
    pub zone: Option<String>,
    /// Addresses of its engines for clients on other machines, as `tcp://host:port`.
    pub addresses: Vec<String>,
    /// All its engines have applied the commits up to this one.
    pub applied: Revision,
    /// Number of its engines that are in contact with its link.
    pub engines: u16,
    /// How long its engines go on signing without the shared store, in seconds.
    pub stale_for_secs: u32,
    /// Its clock when this was written, in milliseconds since 1970-01-01T00:00:00Z.
    pub clock: u64,
    /// Counts how often this was written.
    pub beat: u64,
    /// Random id of the process that writes it. Two processes that write the same number are a
    /// machine and its clone.
    pub writer: CommitId,
    /// The machine's boot, so that a restarted link knows its own former entry.
    pub boot: CommitId,
}

impl Machine {
    /// What a machine without records has applied: nobody has to wait for it.
    const NOTHING_MISSING: Revision = Revision(u64::MAX);

    /// The entry that stays when the machine leaves. It keeps the number taken until an admin has
    /// the machine forgotten, because anchors and peer uids in the store still have that number.
    #[must_use]
    pub fn after_leaving(&self) -> Self {
        Self { addresses: Vec::new(), applied: Self::NOTHING_MISSING, engines: 0, ..self.clone() }
    }

    /// Whether the machine has left the cluster.
    pub fn has_left(&self) -> bool {
        self.applied == Self::NOTHING_MISSING
    }
}

/// What is known of a machine here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// What it told last.
    pub machine: Machine,
    /// For how long it has told nothing new, in milliseconds.
    pub silent_millis: u64,
    /// How far its clock is ahead of this machine's, in milliseconds, as far as that can be seen.
    pub ahead_millis: i64,
}
