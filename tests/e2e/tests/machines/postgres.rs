//! Two machines share a store in PostgreSQL. The servers run outside the hosts, which reach them
//! over Unix sockets.

use hsm_e2e::{PostgresServer, wait};
use hsm_hosts::{ClusterOptions, Machine};

use crate::fixture;

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2, postgresql"]
fn keys_sign_on_all_machines_and_survive_failover_to_a_lagging_standby() {
    let mut primary = PostgresServer::primary();
    let mut standby = primary.standby();
    let options = ClusterOptions { machines: 2, etcd_members: 0, ..ClusterOptions::default() };
    let cluster = fixture::boot(options);
    let hosts = [standby.socket(), primary.socket()];
    for machine in cluster.machines() {
        machine.configure_link(&format!("[postgres]\nhosts = {hosts:?}\n"));
    }
    cluster.start();
    let [first, second] = [1, 2].map(|host| cluster.machine(host));
    generate(first, "before");
    sign(second, "before");

    // Neither the standby nor the other machine receives this key.
    standby.catch_up(&primary);
    standby.stop();
    second.stop_link();
    generate(first, "lost");
    let [records, revision] = ["count(*) FROM hsm_records", "revision FROM hsm_head"]
        .map(|expression| primary.sql(&format!("SELECT {expression}")));
    primary.stop();
    standby.start();
    assert_eq!(standby.sql(&format!("SELECT count(*) < {records} FROM hsm_records")), "t");

    standby.promote();
    standby.await_true(&format!("SELECT revision >= {revision} FROM hsm_head"));
    first.await_store();
    second.start_link();
    sign(second, "lost");
    generate(second, "after");
    sign(first, "after");
}

/// Generates a key. On a busy machine the store may time out, leaving the outcome unknown.
fn generate(machine: &Machine, label: &str) {
    let line =
        format!("key generate-asymmetric-pair ec --curve p256 --label {label} --usage tls-server");
    wait::eventually("the key is generated", || {
        machine.hsm_as("web", &line).code == Some(0)
            || machine.hsm_as("web", &format!("key info {label}")).code == Some(0)
    });
}

/// Signs a certificate request, which openssl verifies.
fn sign(machine: &Machine, label: &str) {
    let line = format!("cert csr --key {label} --dns {label}.hsm.test --out {label}.csr");
    wait::eventually("the key signs", || machine.hsm_as("web", &line).code == Some(0));
    let verified = machine.run(&format!("openssl req -in {label}.csr -verify -noout 2>&1"));
    assert!(verified.contains("verify OK"), "{verified}");
}
