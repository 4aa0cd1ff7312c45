//! Engines on simulated machines, each with its own copy of the store.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use keycore_engine::{OpenError, Options};
use keycore_link::replica_number;
use keycore_store::Sharing;
use keycore_store::simulation::{Machine, Simulation};
use keycore_wire::{ActivateCluster, InitializeCluster, Role};
use tempfile::TempDir;

use crate::harness::{COST, PASSWORD, Replica, World, name, secret};

pub(super) const STALE_FOR: Duration = Duration::from_secs(30);
pub(super) const UNSEAL_SECRET: &[u8] = &[7; 32];

/// Three machines with one engine each.
pub(super) struct Cluster {
    pub(super) network: Simulation,
    pub(super) machines: Vec<Machine>,
    pub(super) links: Vec<Arc<Sharing>>,
    pub(super) engines: Vec<Replica>,
    /// The `session_lifetime` of engines that are opened from now on.
    pub(super) session_lifetime: Duration,
    world: World,
    directory: TempDir,
}

impl Cluster {
    /// Returns machines with empty, unshared stores.
    pub(super) fn unshared(seed: u64) -> Self {
        // In memory, commits don't wait for a disk.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let world = World::new();
        let network = Simulation::new(seed);
        network.advance(world.now().mono);
        let (machines, links, engines) = Default::default();
        let session_lifetime = Duration::from_hours(30 * 24);
        let mut cluster =
            Self { network, machines, links, engines, session_lifetime, world, directory };
        for number in 0..3 {
            let machine = cluster.network.machine(&cluster.file(number));
            cluster.links.push(machine.sharing());
            cluster.machines.push(machine);
            let engine = cluster.open(number, 0, &cluster.links[number], Some(UNSEAL_SECRET));
            cluster.engines.push(engine.unwrap());
        }
        cluster
    }

    /// A cluster with the admin `root` and the crypto user `web`, which began on machine 0.
    pub(super) fn active(seed: u64) -> Self {
        let cluster = Self::unshared(seed);
        cluster.engines[0].client().call(&InitializeCluster).unwrap();
        cluster.activate(0);
        cluster.share();
        cluster
    }

    pub(super) fn activate(&self, machine: usize) {
        let activate = ActivateCluster { admin: name("root"), password: secret(PASSWORD) };
        self.engines[machine].client().call(&activate).unwrap();
        self.engines[machine].client_of("root").create_user("web", Role::CryptoUser).unwrap();
    }

    /// Machine 0 publishes its store, and the others join.
    pub(super) fn share(&self) {
        self.machines[0].publish(&self.links[0]).unwrap();
        for number in 1..3 {
            self.machines[number].join(&self.links[number]).unwrap();
        }
        self.advance(Duration::ZERO);
    }

    /// Starts another engine on a machine.
    pub(super) fn open(
        &self,
        machine: usize,
        index: u16,
        link: &Arc<Sharing>,
        unseal: Option<&[u8]>,
    ) -> Result<Replica, OpenError> {
        let machine = &self.machines[machine];
        let options = Options {
            password_cost: COST,
            unseal_cost: COST,
            stale_for: STALE_FOR,
            session_lifetime: self.session_lifetime,
            ..Options::new(replica_number(machine.number(), index), 100)
        };
        let store = || Box::new(machine.store(link));
        self.world.open_with_options(store(), store(), unseal, options)
    }

    /// Returns the path of a machine's copy.
    pub(super) fn file(&self, machine: usize) -> PathBuf {
        self.directory.path().join(format!("{machine}.db"))
    }

    /// Advances the clock. Connected machines receive updates, and their engines follow.
    pub(super) fn advance(&self, time: Duration) {
        self.world.advance(time);
        self.network.advance(time);
        for engine in &self.engines {
            engine.follow();
        }
    }
}
