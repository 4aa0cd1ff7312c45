//! Measures the CPU time of a full handshake: with a local store, and with etcd up and down.

use std::time::Duration;

use hsm_hosts::{Cluster, Machine, SITE};
use rustix::process::Pid;
use serde_json::{Value, json};

use super::hosts::number;
use crate::bench::results::median;
use crate::bench::{Bench, cores};
use xtask::error::Error;

const CASES: [&str; 4] = [
    "own store",
    "shared store, etcd up",
    "shared store, etcd down",
    "etcd up, and four far engines",
];

pub(super) fn measure(
    local_store: &Cluster,
    shared_store: &Cluster,
    bench: &Bench,
) -> Result<Value, Error> {
    cores::check_cpu_time_accounting()?;
    let load = |cluster, seconds| load(cluster, seconds, bench.concurrency_or_default());
    for cluster in [local_store, shared_store] {
        cluster.machine(1).start_proxy();
        load(cluster, 1)?;
    }
    // A saturated proxy also uses remote engines, over TLS. Measure that once and then stop them,
    // so that the other cases differ only in their store.
    let remote = load(shared_store, bench.seconds)?;
    for machine in &shared_store.machines()[1..] {
        machine.stop_engines();
        machine.stop_link();
    }
    let mut rounds = Vec::new();
    for _ in 0..bench.rounds {
        shared_store.start_etcd();
        shared_store.machine(1).await_store();
        let etcd_up = load(shared_store, bench.seconds)?;
        shared_store.stop_etcd();
        rounds.push([
            load(local_store, bench.seconds)?,
            etcd_up,
            load(shared_store, bench.seconds)?,
            remote,
        ]);
    }
    println!("| full handshakes, P-256 | per second | CPU of proxy and engines | to own store |");
    println!("|---|---|---|---|");
    let rows = CASES.iter().enumerate().map(|(case, label)| {
        let rate = median(rounds.iter().map(|round| round[case].rate).collect());
        let costs: Vec<_> = rounds.iter().map(|round| round[case].micros).collect();
        let ratio =
            median(rounds.iter().map(|round| round[case].micros / round[0].micros).collect());
        println!("| {label} | {rate:.0} | {:.0} µs | {ratio:.2} |", median(costs.clone()));
        json!({ "what": label, "per_second": rate, "cpu_us": costs, "to_own_store": ratio })
    });
    let rows = rows.collect();
    println!();
    Ok(rows)
}

#[derive(Clone, Copy)]
struct Round {
    rate: f64,
    /// CPU time of each handshake.
    micros: f64,
}

fn load(cluster: &Cluster, seconds: u16, concurrency: u16) -> Result<Round, Error> {
    let line = format!(
        "handshakes --connect {}:443 --server-name {SITE} --ca ../ca.crt --key-exchange x25519 \
         --duration {seconds}s --concurrency {concurrency} --json report.json",
        cluster.machine(1).address()
    );
    let before = cpu_time(cluster)?;
    hsm_hosts::run(&mut cluster.client_host().command("hsm-loadtest", &line)).success();
    let micros = cpu_time(cluster)?.saturating_sub(before).as_secs_f64() * 1e6;
    let report = std::fs::read(cluster.client_host().path("report.json"))?;
    let report = serde_json::from_slice(&report).map_err(std::io::Error::from)?;
    Ok(Round { rate: number(&report, "rate")?, micros: micros / number(&report, "handshakes")? })
}

/// Returns the CPU time of the proxy and of the engines of all machines.
fn cpu_time(cluster: &Cluster) -> Result<Duration, Error> {
    let programs = |machine: &Machine| ["proxy", "engines"].map(|name| machine.process(name));
    let processes = cluster.machines().iter().flat_map(programs).flatten();
    processes.filter_map(Pid::from_raw).map(cores::cpu_time).sum()
}
