//! One of three machines fails in each way short of a crash. Clients on that machine, in its zone
//! and elsewhere lose no signature, monitoring names the machine, and it serves again afterwards.

use std::fs;
use std::time::{Duration, Instant};

use hsm_e2e::{tool, wait};
use hsm_hosts::{Cluster, Machine};
use serde_json::Value;

use crate::fixture::{self, with_one_etcd};
use clients::Clients;
use disk::Disk;

mod clients;
mod disk;

/// The host that fails. Host 1 has etcd.
const VICTIM: u8 = 3;

/// Longer than any client waits for a signature, or avoids an engine.
const MIN_FAULT_TIME: Duration = Duration::from_secs(12);

#[test]
#[ignore = "variant of outages::any_one_host_may_fail; needs privileged, etcd, nftables, iproute2"]
fn a_full_disk_costs_no_signature() {
    let cluster = fixture::boot(with_one_etcd(3));
    let victim = cluster.machine(VICTIM);
    disk::run(victim, "mkdir state && mount -t tmpfs -o size=64m,mode=700 tmpfs state");
    let clients = start(&cluster);
    disk::run(victim, "! head -c 64M /dev/zero >state/fill");
    endure(&cluster, &clients, "is full");
    disk::run(victim, "rm state/fill");
    await_recovery(&cluster, &clients);
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, etcd, nftables, iproute2"]
fn a_read_only_disk_costs_no_signature() {
    let cluster = fixture::boot(with_one_etcd(3));
    let victim = cluster.machine(VICTIM);
    let disk = Disk::create(victim);
    let clients = start(&cluster);
    disk.make_read_only();
    endure(&cluster, &clients, "the audit log can't be written");
    victim.stop_engines();
    disk.repair();
    victim.start_engines();
    await_recovery(&cluster, &clients);
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, etcd, nftables, iproute2"]
fn a_hanging_disk_costs_no_signature() {
    let cluster = fixture::boot(with_one_etcd(3));
    let disk = Disk::create(cluster.machine(VICTIM));
    let clients = start(&cluster);
    let frozen = disk.freeze();
    endure(&cluster, &clients, "does not respond");
    // The supervisor replaces a replica that it takes for silent after 30 seconds.
    clients.keep_running(2 * MIN_FAULT_TIME);
    drop(frozen);
    await_recovery(&cluster, &clients);
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, etcd, nftables, iproute2, faketime"]
fn a_wrong_clock_costs_no_signature() {
    tool::require("faketime");
    let cluster = fixture::boot(with_one_etcd(3));
    let victim = cluster.machine(VICTIM);
    let clients = start(&cluster);
    // A day exceeds the lifetime of a session, and the age of the clients' certificate.
    for (offset, cause) in [("+15m", "clock"), ("+1d", "clock"), ("-1d", "Certificate")] {
        victim.set_clock(offset);
        restart(victim);
        endure(&cluster, &clients, cause);
        victim.reset_clock();
        restart(victim);
        await_recovery(&cluster, &clients);
    }
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, etcd, nftables, iproute2"]
fn a_lack_of_descriptors_costs_no_signature() {
    let cluster = fixture::boot(with_one_etcd(3));
    let victim = cluster.machine(VICTIM);
    let clients = start(&cluster);
    let limit = |descriptors: u32| {
        for name in ["engines", "run/engine-0", "run/engine-1", "link"] {
            victim.run(&format!("prlimit --nofile={descriptors}: --pid $(cat {name}.pid)"));
        }
    };
    limit(8);
    endure(&cluster, &clients, "descriptors");
    limit(1024);
    await_recovery(&cluster, &clients);
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, etcd, nftables, iproute2"]
fn sealed_engines_cost_no_signature() {
    let cluster = fixture::boot(with_one_etcd(3));
    let victim = cluster.machine(VICTIM);
    let clients = start(&cluster);
    victim.hsm_as("alice", "cluster change-unseal --custodians 2/2 --share-out part").success();
    let settings = fs::read_to_string(victim.path("engine.toml")).unwrap();
    victim.write("engine.toml", &settings.replace("unseal-file", "unseal = \"custodians\"\n#"));
    restart(victim);
    endure(&cluster, &clients, "");
    for share in ["part-1.share", "part-2.share"] {
        victim.hsm(&format!("cluster unseal --share-file {share}")).success();
    }
    await_recovery(&cluster, &clients);
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, etcd, nftables, iproute2"]
fn a_dead_link_costs_no_signature() {
    let cluster = fixture::boot(with_one_etcd(3));
    let victim = cluster.machine(VICTIM);
    victim.configure_engines("[cluster]\nstale-for = \"30s\"\n");
    let clients = start(&cluster);
    victim.stop("link", "KILL");
    endure(&cluster, &clients, "signing stops in");
    endure(&cluster, &clients, "signing has stopped");
    victim.start_link();
    await_recovery(&cluster, &clients);
}

/// The firewall tracks connections from now on, so it knows none of the open ones.
const FORGETFUL_FIREWALL: &str = "nft '
table ip forgetful {
    chain unknown { tcp flags & (syn | ack) != syn ct state { new, invalid } drop; }
    chain output {
        type filter hook output priority 0;
        tcp dport { 2223, 2224, 2379 } jump unknown
        tcp sport { 2223, 2224 } jump unknown
    }
    chain input {
        type filter hook input priority 0;
        tcp sport { 2223, 2224, 2379 } jump unknown
        tcp dport { 2223, 2224 } jump unknown
    }
}'";

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, etcd, nftables, iproute2"]
fn lost_connection_state_costs_no_signature() {
    let cluster = fixture::boot(with_one_etcd(3));
    let victim = cluster.machine(VICTIM);
    let clients = start(&cluster);
    // On the client host, every connection to an engine goes silent.
    for (host, observer) in
        [(victim, cluster.machine(2)), (cluster.client_host(), cluster.client_host())]
    {
        let before = observer.log("proxy").len();
        host.run(FORGETFUL_FIREWALL);
        // The finding lasts only until the connections are replaced, but the log keeps the cause.
        wait::eventually("the proxy logs the machine", || {
            let is_report = |line: &str| {
                line.contains("no answer to a ping") && line.contains(&victim.address().to_string())
            };
            observer.log("proxy")[before..].lines().any(is_report)
        });
        clients.keep_running(MIN_FAULT_TIME);
        await_recovery(&cluster, &clients);
    }
}

/// Starts the cluster and its clients, and waits until there is no finding about the victim.
fn start(cluster: &Cluster) -> Clients<'_> {
    cluster.start();
    let clients = Clients::start(cluster, cluster.machine(VICTIM));
    await_recovery(cluster, &clients);
    clients
}

fn restart(machine: &Machine) {
    machine.stop_engines();
    machine.stop_link();
    machine.restart();
}

/// Checks the clients during a fault, and that another host's proxy reports the victim with `cause`.
#[track_caller]
fn endure(cluster: &Cluster, clients: &Clients<'_>, cause: &str) {
    let started = Instant::now();
    let finding = wait::until("a finding names the machine", wait::DEFAULT_TIMEOUT, || {
        clients.assert_none_failed();
        let findings = findings(cluster.client_host(), cluster.machine(VICTIM));
        findings.into_iter().find(|it| it["cause"].as_str().unwrap().contains(cause))
    });
    println!("after {:.0?}: {finding}", started.elapsed());
    clients.keep_running(MIN_FAULT_TIME.saturating_sub(started.elapsed()));
    let victim = cluster.machine(VICTIM);
    let lasting = findings(cluster.client_host(), victim);
    println!("and then: {}", Value::from(lasting.clone()));
    assert!(!lasting.is_empty(), "the finding lasts as long as the fault");
    assert_eq!(readiness(victim)["ready"], true, "its proxy signs at other machines");
}

/// Waits until the findings are gone, and the victim's own engines sign for its proxy.
#[track_caller]
fn await_recovery(cluster: &Cluster, clients: &Clients<'_>) {
    let victim = cluster.machine(VICTIM);
    victim.await_store();
    wait::eventually("no finding names the machine", || {
        clients.assert_none_failed();
        findings(cluster.client_host(), victim).is_empty()
    });
    let before = local_signatures(victim);
    wait::eventually("the machine signs again", || local_signatures(victim) > before + 10);
    clients.keep_running(Duration::ZERO);
    println!("{clients}");
}

fn readiness(proxy: &Machine) -> Value {
    serde_json::from_str(&proxy.run("curl -sS http://127.0.0.1:9443/readyz")).unwrap()
}

/// Returns a proxy's findings about the engines of another machine.
fn findings(proxy: &Machine, machine: &Machine) -> Vec<Value> {
    let mut findings = readiness(proxy)["findings"].as_array().unwrap().clone();
    findings.retain(|finding| {
        // A busy test machine can make any engine slow.
        machine.addresses().iter().any(|address| finding["subject"] == *address)
            && finding["kind"] != "engine-slow"
    });
    findings
}

/// Counts the successful replies that a machine's proxy has got from its own engines.
fn local_signatures(machine: &Machine) -> u64 {
    let metrics = machine.run("curl -sS http://127.0.0.1:9443/metrics");
    let mut signatures = 0;
    for line in metrics.lines() {
        if line.starts_with("hsm_proxy_engine_timed_answers_total") && line.contains(".sock") {
            signatures += line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
        }
    }
    signatures
}
