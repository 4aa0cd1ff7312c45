//! Three hosts are killed, frozen or cut off in turn, during handshakes and changes. No handshake
//! may fail, and no acknowledged change may be lost.
//!
//! `HSM_OUTAGE_SECONDS=3600` sets a minimum duration.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use hsm_e2e::writers::{AuditRecords, History, Rng, Writer};
use hsm_e2e::{run, sample_or_full, tool, wait};
use hsm_hosts::{Cluster, ClusterOptions, Machine, PASSWORD, Partition, TLS_NAME};
use keycore_client::{Endpoint, TlsFiles};

use crate::fixture;
use contention::Contention;

mod connection;
mod contention;
mod handshakes;
mod label;

/// An outage lasts longer than engines, links and proxies wait for any answer.
const OUTAGE: Duration = Duration::from_secs(11);
/// A writer's pause after each change. Every fifth change hashes a password.
const PAUSE: Duration = Duration::from_secs(1);
/// The hosts that run a proxy as well as engines.
const PROXIES: [u8; 2] = [1, 2];

#[derive(Debug, Clone, Copy)]
enum Outage {
    Killed,
    Frozen,
    Partitioned(Partition),
}

const OUTAGES: [Outage; 5] = [
    Outage::Killed,
    Outage::Frozen,
    Outage::Partitioned(Partition::BothWays),
    Outage::Partitioned(Partition::Sent),
    Outage::Partitioned(Partition::Received),
];

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2, sqlite3"]
fn any_one_host_may_fail_and_no_handshake_or_change_is_lost() {
    let seconds = std::env::var("HSM_OUTAGE_SECONDS").map_or(0, |value| value.parse().unwrap());
    // The sample lacks the partitions in one direction.
    let min_rounds = sample_or_full(3, OUTAGES.len());
    let cluster = &start();
    let contention = &Contention::new(cluster);
    let stop = &AtomicBool::new(false);
    let (loads, histories) = thread::scope(|scope| {
        let stopper = StopOnDrop(stop);
        let writers = start_writers(scope, cluster, stop);
        let contenders: Vec<_> = (cluster.machines().iter())
            .flat_map(|machine| [(machine, 0), (machine, 1)])
            .map(|(machine, index)| {
                scope.spawn(move || contention.run_client(machine, index, stop))
            })
            .collect();
        let colocated = PROXIES.map(|host| cluster.machine(host)).to_vec();
        let loads = [colocated, vec![cluster.client_host()]]
            .map(|proxies| scope.spawn(move || handshakes::run_until(cluster, &proxies, stop)));

        // With five outage kinds and three hosts, fifteen rounds cover every combination.
        let first = usize::try_from(Rng::new().below(3)).unwrap();
        let rounds = OUTAGES.iter().cycle().zip(cluster.machines().iter().cycle().skip(first));
        let started = Instant::now();
        for (round, (&outage, victim)) in rounds.enumerate() {
            let second = started.elapsed().as_secs();
            if round >= min_rounds && second >= seconds {
                println!("{round} outages in {second} s");
                break;
            }
            println!("{second:>5} s: host {} is {outage:?}", victim.number());
            run_outage(cluster, contention, victim, outage);
            assert!(!writers.iter().any(ScopedJoinHandle::is_finished), "a writer has failed");
            assert!(!contenders.iter().any(ScopedJoinHandle::is_finished), "a client has failed");
        }
        drop(stopper);
        let histories: Vec<_> = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
        (loads.map(|load| load.join().unwrap()), histories)
    });
    println!("proxies beside engines: {}\nthe proxy without engines: {}", loads[0], loads[1]);
    await_equal_copies(cluster);
    check_changes(cluster, &histories);
    contention.check(cluster.machine(1));
    check_audit(cluster, &histories);
    assert!(loads.iter().all(handshakes::Tally::all_succeeded), "handshakes have failed");
}

fn start() -> Cluster {
    tool::require("sqlite3");
    let cluster = fixture::boot(ClusterOptions::default());
    for machine in cluster.machines() {
        machine.configure_engines("max-users = 65536\n[cluster]\n");
    }
    cluster.start();
    for machine in PROXIES.map(|host| cluster.machine(host)) {
        machine.enable_members_file();
        machine.start_proxy();
    }
    // This proxy survives every outage, so its clients need no other. Only one engine is
    // configured.
    let client_host = cluster.client_host();
    client_host.configure_proxy(&cluster.machine(1).addresses()[..1], "");
    client_host.start_proxy();
    await_all_engines(client_host);
    cluster
}

/// Waits until a proxy uses all six engines.
fn await_all_engines(proxy: &Machine) {
    wait::eventually("the proxy uses all engines", || {
        let is_up = |line: &&str| line.starts_with("hsm_proxy_engine_up") && line.ends_with(" 1");
        proxy.curl(proxy, "/metrics").stdout.lines().filter(is_up).count() == 6
    });
}

/// Starts a writer on each machine, and one that uses them all. Returns once they are logged in.
fn start_writers<'a>(
    scope: &'a thread::Scope<'a, '_>,
    cluster: &'a Cluster,
    stop: &'a AtomicBool,
) -> Vec<ScopedJoinHandle<'a, History>> {
    let local =
        cluster.machines().iter().map(|machine| (machine, fixture::endpoints(machine).to_vec()));
    let start = |(machine, endpoints): (&'a Machine, Vec<Endpoint>)| {
        let new = scope.spawn(move || {
            machine.enter_network();
            Writer::new(&format!("writer-{}", machine.number()), "alice", PASSWORD, &endpoints)
        });
        let writer = new.join().unwrap().with_shared_store(PAUSE);
        scope.spawn(move || {
            machine.enter_network();
            writer.write_until(stop)
        })
    };
    local.chain([(cluster.client_host(), remote_endpoints(cluster))]).map(start).collect()
}

fn remote_endpoints(cluster: &Cluster) -> Vec<Endpoint> {
    let [ca, certificate, key] =
        ["ca.crt", "client.crt", "client.key"].map(|name| Some(cluster.path(name)));
    let addresses = cluster.machines().iter().flat_map(Machine::addresses);
    let addresses = addresses.map(|address| address.parse().unwrap()).collect();
    let name = TLS_NAME.parse().unwrap();
    TlsFiles { ca, certificate, key }.endpoints_with_server_name(Some(&name), addresses).unwrap()
}

/// Causes one outage, and waits for full recovery.
fn run_outage(cluster: &Cluster, contention: &Contention, victim: &Machine, outage: Outage) {
    let has_proxy = PROXIES.contains(&victim.number());
    let others: Vec<_> =
        cluster.machines().iter().filter(|machine| machine.number() != victim.number()).collect();
    match outage {
        Outage::Killed => victim.kill(),
        Outage::Frozen => victim.freeze(),
        Outage::Partitioned(cut) => cluster.network().cut(victim.number(), cut),
    }
    let started = Instant::now();
    contention.await_changes(&others);
    let resumed = started.elapsed();
    thread::sleep(OUTAGE.saturating_sub(resumed));
    wait::eventually("etcd is compacted", || cluster.etcd().compact(others[0]));
    if has_proxy && matches!(outage, Outage::Partitioned(_)) {
        // Clients in its own zone are still served.
        victim.curl(victim, "/readyz").success();
    }

    let recovery_start = Instant::now();
    match outage {
        Outage::Killed => victim.restart(),
        Outage::Frozen => victim.thaw(),
        Outage::Partitioned(_) => cluster.network().heal(),
    }
    if has_proxy {
        // As after a reboot, its local engines are not connected to the shared store yet.
        victim.start_proxy();
    }
    contention.await_changes(&[victim]);
    let recovery_time = recovery_start.elapsed();
    cluster.etcd().await_member(victim);
    await_all_engines(cluster.client_host());
    println!(
        "         changes resumed after {resumed:.1?}; on this host {recovery_time:.1?} after \
         its return"
    );
}

/// Waits until all copies are equal. Audit anchors are still being committed, so this only holds
/// between two commits.
fn await_equal_copies(cluster: &Cluster) {
    const DIGEST: &str = "SELECT 'revision ' || revision || ', SHA-3 ' || hex(sha3_query('
        SELECT * FROM records ORDER BY kind, id;
        SELECT * FROM tags ORDER BY kind, tag')) FROM state";
    let digest = |host| {
        let copy = cluster.machine(host).path("state/store.db");
        let mut sqlite = Command::new("sqlite3");
        run(sqlite.args(["-readonly", "-cmd", ".timeout 30000"]).arg(copy).arg(DIGEST)).success()
    };
    wait::eventually("all copies are equal", || {
        let first = digest(1);
        first == digest(2) && first == digest(3)
    });
    print!("all copies are equal: {}", digest(1));
}

fn check_changes(cluster: &Cluster, histories: &[History]) {
    for machine in cluster.machines() {
        let mut admin = fixture::client(machine, "alice");
        histories
            .iter()
            .for_each(|history| history.check(&mut admin, &fixture::endpoints(machine)));
    }
    let counts: Vec<_> = histories.iter().map(History::acknowledged).collect();
    assert!(!counts.contains(&0), "a writer has changed nothing: {counts:?}");
    println!("acknowledged changes of the writers, all on every machine: {counts:?}");
}

fn check_audit(cluster: &Cluster, histories: &[History]) {
    let mut recorded = AuditRecords::default();
    for machine in cluster.machines() {
        // A login takes a commit, and on a busy machine etcd may be briefly unresponsive.
        wait::eventually("alice logs in", || machine.hsm_as("alice", "login").code == Some(0));
        machine.hsm("audit verify --dir state/audit --live").success();
    }
    for machine in cluster.machines() {
        machine.stop_engines();
        let changes =
            ["GenerateKey", "DeleteKey", "UserCreate", "UserDelete", "UserChangePassword"];
        let changes = changes.join(" --operation ");
        // Query each user separately, because the last 100,000 records of all users don't cover
        // hours.
        let writers =
            [machine, cluster.client_host()].map(|machine| format!("writer-{}", machine.number()));
        for user in ["alice", &writers[0], &writers[1]] {
            let tail = "audit tail --dir state/audit --count 100000 --output json";
            recorded
                .add(&machine.hsm(&format!("{tail} --user {user} --operation {changes}")).json());
        }
    }
    histories.iter().for_each(|history| history.check_audit(&recorded));
    println!("all audit logs verify, and have these changes");
}

/// Stops the clients' threads, even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
