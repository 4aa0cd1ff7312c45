//! The clusters of these tests, and their clients.

use hsm_e2e::{binaries, tool, writers};
use hsm_hosts::{Cluster, ClusterOptions, Machine, PASSWORD};
use keycore_client::Endpoint;
use keycore_client::blocking::Client;

/// Only the first machine has etcd, which saves processes.
pub(crate) fn with_one_etcd(machines: u8) -> ClusterOptions {
    ClusterOptions { machines, etcd_members: 1, ..ClusterOptions::default() }
}

/// Boots the hosts without starting any program.
pub(crate) fn boot(options: ClusterOptions) -> Cluster {
    tool::require_all(["etcd", "etcdctl", "nft", "ip", "openssl", "curl"]);
    tool::require_privileged();
    Cluster::boot(&binaries(), options)
}

/// A cluster that all its machines have joined, without proxies.
pub(crate) fn start(options: ClusterOptions) -> Cluster {
    let cluster = boot(options);
    cluster.start();
    cluster
}

/// The sockets of a machine's engines.
pub(crate) fn endpoints(machine: &Machine) -> [Endpoint; 2] {
    machine.sockets().map(Endpoint::Unix)
}

/// Returns a logged-in client of one machine's engines.
#[track_caller]
pub(crate) fn client(machine: &Machine, user: &str) -> Client {
    writers::log_in(user, PASSWORD, &endpoints(machine))
}
