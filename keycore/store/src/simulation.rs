//! Several machines with one shared store in one process, for tests.
//!
//! Each [`Machine`] has its own copy, and each of its replicas a
//! [`Sharing`](crate::Sharing). The link between them
//! and the shared store loses, delays and repeats what it carries, as [`Faults`] says. Nothing
//! waits and nothing reads a clock: time passes when the test says so. With the same seed,
//! everything happens in the same order, also what [`Simulation::at_once`] runs.
//!
//! ```no_run
//! # use std::path::Path;
//! # use keycore_store::{CommitKey, simulation::Simulation};
//! # let (one, two, key) = (Path::new("one.db"), Path::new("two.db"), CommitKey::new([7; 32].into()));
//! let cluster = Simulation::new(1);
//! let (first, second) = (cluster.machine(one), cluster.machine(two));
//! let (here, there) = (first.sharing(), second.sharing());
//! first.publish(&here).unwrap();
//! second.join(&there).unwrap();
//! here.set_key(Some(key)); // an engine does that when it is unsealed
//! let (store, other) = (first.store(&here), second.store(&there));
//! ```

#![allow(clippy::unwrap_used, reason = "tests alone use this, and a panic fails them")]

mod link;
mod machine;
mod random;
mod server;
#[cfg(test)]
mod tests;
mod turns;

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use keycore_link::{ArchivedRecord, Commit, Head};

pub use machine::Machine;
pub use random::Random;

use link::Contact;
use server::Server;
use turns::Turns;

/// Several machines and their shared store.
pub struct Simulation {
    world: Arc<World>,
}

/// How often the link fails, in percent of what it carries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Faults {
    /// Commits that get lost on their way.
    pub lost: u8,
    /// Commits that arrive, and whose answer gets lost.
    pub unanswered: u8,
    /// Commits that arrive later, when nobody waits for them any more.
    pub late: u8,
    /// Commits that arrive a second time later.
    pub repeated: u8,
}

impl Faults {
    /// Every fault, often.
    pub const MANY: Self = Self { lost: 15, unanswered: 15, late: 15, repeated: 20 };
}

/// Faults of the program that a test has to find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A commit without an answer is said not to be made.
    UnknownIsNotMade,
    /// A commit is said to be made before the shared store has it.
    AcknowledgedEarly,
    /// The answer to a repeated commit is believed without a look at who made the one in its place.
    ConflictWithoutId,
    /// A machine that hears nothing takes its copy for complete.
    SilenceIsContact,
    /// The changes of two commits that come together are applied in the other order.
    OutOfOrder,
}

/// What of the network between a machine and the shared store is cut.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Cut {
    /// Nothing.
    #[default]
    Nothing,
    /// Both directions.
    Everything,
    /// The way back: requests arrive, answers don't.
    Answers,
}

struct World {
    state: Mutex<State>,
    turns: Turns,
}

struct State {
    random: Random,
    now: Duration,
    faults: Faults,
    bug: Option<Bug>,
    server: Server,
    /// Commits that will arrive later.
    late: Vec<Commit>,
    machines: Vec<Contact>,
}

impl World {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Simulation {
    /// No machine and an empty shared store. `seed` decides what happens to messages, and whose
    /// turn it is.
    pub fn new(seed: u64) -> Self {
        let state = State {
            random: Random::new(seed),
            now: Duration::ZERO,
            faults: Faults::default(),
            bug: None,
            server: Server::default(),
            late: Vec::new(),
            machines: Vec::new(),
        };
        let turns = Turns::new(Random::new(!seed));
        Self { world: Arc::new(World { state: Mutex::new(state), turns }) }
    }

    /// Another machine, whose store is in the file `path`. It gets the next free number. In a
    /// directory below `/dev/shm`, commits don't wait for a disk.
    pub fn machine(&self, path: &Path) -> Machine {
        let number = {
            let mut state = self.world.state();
            state.machines.push(Contact::new(path));
            state.machines.len() - 1
        };
        Machine::new(&self.world, number, path)
    }

    /// Sets how often the link fails from now on.
    pub fn set_faults(&self, faults: Faults) {
        self.world.state().faults = faults;
    }

    /// Adds a fault to the program, to see that the test finds it.
    pub fn plant(&self, bug: Bug) {
        self.world.state().bug = Some(bug);
    }

    /// The time since the machines were started, as [`Link::contact`](crate::Link::contact) counts
    /// it.
    pub fn now(&self) -> Duration {
        self.world.state().now
    }

    /// Lets time pass. Late commits may arrive, and each machine that is in contact takes the news.
    pub fn advance(&self, by: Duration) {
        let machines = {
            let mut state = self.world.state();
            state.now += by;
            state.deliver_late(50);
            state.machines.len()
        };
        for machine in 0..machines {
            self.world.state().follow(machine);
        }
    }

    /// The shared store loses its last commits, as after a failover to a server that was behind.
    pub fn forget_commits(&self, number: usize) {
        self.world.state().server.forget(number);
    }

    /// The shared store keeps this many commits at most from now on. Machines that are further
    /// behind copy all records.
    pub fn keep_commits(&self, number: usize) {
        self.world.state().server.keep(number);
    }

    /// Ends all faults, lets everything arrive that is late, and brings all machines up to date.
    pub fn settle(&self) {
        let machines = {
            let mut state = self.world.state();
            state.faults = Faults::default();
            state.deliver_late(100);
            state.machines.iter_mut().for_each(|machine| machine.cut = Cut::Nothing);
            state.machines.len()
        };
        // One machine may bring back what the others need.
        for machine in (0..machines).chain(0..machines) {
            self.world.state().follow(machine);
        }
    }

    /// The shared store's last commit.
    pub fn head(&self) -> Option<Head> {
        self.world.state().server.head()
    }

    /// All records of the shared store, ordered by kind and id.
    pub fn records(&self) -> Vec<ArchivedRecord> {
        self.world.state().server.records()
    }

    /// Runs tasks at the same time, each on its own thread. Only one runs at any moment; another
    /// may go on wherever one speaks to the shared store. Tasks must not wait for each other: give
    /// each engine one task.
    pub fn at_once<'a>(&self, tasks: Vec<Box<dyn FnOnce() + Send + 'a>>) {
        self.world.turns.run(tasks);
    }
}
