//! Two machines share a store in PostgreSQL. The servers run outside the hosts, which reach them
//! over Unix sockets.

use hsm_e2e::{PostgresServer, wait};
use hsm_hosts::{ClusterOptions, Machine};

use crate::fixture;

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2, postgresql"]
fn keys_sign_everywhere_and_survive_a_standby_that_was_behind() {
    let mut primary = PostgresServer::primary();
    let mut standby = primary.standby();
    let options = ClusterOptions { machines: 2, etcd_members: 0, ..ClusterOptions::default() };
    let cluster = fixture::boot(options);
    let hosts = [standby.socket(), primary.socket()];
    for machine in cluster.machines() {
        machine.configure_link(&format!("[postgres]\nhosts = {hosts:?}\n"));
    }
    cluster.start();
    let [one, other] = [1, 2].map(|host| cluster.machine(host));
    generate(one, "before");
    sign(other, "before");

    // Neither the standby nor the other machine receives this key.
    standby.catch_up(&primary);
    standby.stop();
    other.stop_link();
    generate(one, "lost");
    let [records, revision] = ["count(*) FROM hsm_records", "revision FROM hsm_head"]
        .map(|what| primary.sql(&format!("SELECT {what}")));
    primary.stop();
    standby.start();
    assert_eq!(standby.sql(&format!("SELECT count(*) < {records} FROM hsm_records")), "t");

    standby.promote();
    standby.await_true(&format!("SELECT revision >= {revision} FROM hsm_head"));
    one.await_contact();
    other.start_link();
    sign(other, "lost");
    generate(other, "after");
    sign(one, "after");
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
