use serde::{Deserialize, Serialize};

use crate::message::request::Done;
use crate::message::words::{About, Approved, Described, Target, Words, plain};
use crate::names::ZoneName;

/// Most machines of a cluster.
pub const MAX_MACHINES: usize = 64;

/// Most engines of one machine. The engine `index` of a machine has the number
/// `machine * ENGINES_OF_A_MACHINE + index` in the cluster, in audit logs and their anchors, too.
pub const ENGINES_OF_A_MACHINE: u16 = 64;

/// Asks for the machines of the cluster, and how far each has applied the changes. Needs a login.
/// Clients learn the addresses of all engines by it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListMachines;

/// The machines of a cluster, as one engine knows them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineList {
    /// The machine of the answering engine.
    pub own: u16,
    /// The newest change that the answering engine has applied.
    pub revision: u64,
    /// Whether the answering engine learns of changes on other machines.
    pub contact: Contact,
    /// All machines, by number; none if the cluster has no shared store.
    pub machines: Vec<MachineStatus>,
}

/// Whether an engine learns of changes on other machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contact {
    /// There are no others: the store is this machine's own.
    Alone,
    /// It does, within 100 ms.
    InTouch,
    /// It does not. It can't change anything, and goes on signing for some time.
    CutOff {
        /// For how long it has not learned anything, in seconds.
        since_secs: u32,
        /// How long it goes on signing, in seconds; 0 if it does not sign any more.
        signs_for_secs: u32,
    },
    /// The shared store has gone another way than this machine, and a person has to choose. It goes
    /// on signing, and can't change anything.
    Parted {
        /// What happened.
        why: String,
    },
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineStatus {
    /// Its number.
    pub machine: u16,
    /// Its host name.
    pub name: String,
    /// Its zone, if its engines' configuration says so.
    pub zone: Option<ZoneName>,
    /// Addresses of its engines, as `tcp://host:port`.
    pub addresses: Vec<String>,
    /// All its engines have applied the changes up to this one.
    pub applied: u64,
    /// Number of its engines that are in contact with the shared store.
    pub engines: u16,
    /// How far its clock is ahead of that of the answering engine, in milliseconds.
    pub clock_ahead_millis: i64,
    /// For how long nothing has been heard of it, in seconds.
    pub silent_secs: u32,
    /// How long its engines go on signing when they are cut off, in seconds.
    pub stale_for_secs: u32,
}

impl MachineStatus {
    /// Whether it has left the cluster. It is listed until it is forgotten.
    pub const fn has_left(&self) -> bool {
        self.applied == u64::MAX
    }
}

/// Asks for the engine's contact with the shared store. Needs a login.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct StoreHealth;

/// An engine's contact with the shared store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoreStatus {
    /// Seconds until the engine stops using keys, unless it hears from the shared store. `None` if
    /// the store is the machine's own.
    pub signs_for_secs: Option<u32>,
    /// Whether the engine gets updates, so that `signs_for_secs` does not run out.
    pub is_in_contact: bool,
    /// Why the engine gets no updates or can't make changes.
    pub problem: Option<String>,
    /// A problem that will cause an outage later, such as a certificate that expires soon.
    pub warning: Option<String>,
}

/// Forgets a machine that is gone for good: its entry, its uids of users, and the anchors of its
/// audit logs. Needs the role admin. A machine that is in contact can't be forgotten.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ForgetMachine {
    /// Its number.
    pub machine: u16,
}

impl Described for ForgetMachine {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> About<'a> {
        About::of(Target::Nothing).saying(format_args!("machine {}", self.machine))
    }
}

impl Approved for ForgetMachine {
    fn approval<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        words.line("machine", self.machine).line(
            "effect",
            "the machine is forgotten, and with it what its audit logs could be verified against",
        )
    }
}

plain! {
    ListMachines => MachineList;
    StoreHealth => StoreStatus;
}
