//! `cargo xtask bench abuse`: measures how one HTTP/2 attacker affects another client and the
//! proxy's memory.
//!
//! Rounds with and without the attack alternate. The other client's normal latency is the 99th
//! percentile in the rounds without an attack. The attacker reconnects whenever the proxy closes
//! its connection, so each attack is also a handshake flood; `connect` measures that alone. Each
//! attack uses its own source address, because the proxy limits addresses that have attacked
//! before.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use rustix::process::Pid;
use serde::Serialize;
use serde_json::Value;

use super::Bench;
use super::bench_clients::BenchClients;
use super::cores::Cores;
use super::machine::{self, Machine};
use super::peers::{Peer, Testbed};
use super::results::{median, now, write_json};
use super::scale::resident_kib;
use xtask::error::Error;

const ATTACKS: [&str; 8] = [
    "rapid-reset",
    "continuation",
    "empty-data",
    "made-you-reset",
    "ping",
    "settings",
    "window-update",
    "connect",
];

/// Goal for the growth of the proxy's memory during an attack.
const MAX_GROWTH_KIB: u64 = 64 * 1024;

/// Goal for the factor by which the other client's 99th percentile increases.
const MAX_SLOWDOWN: f64 = 2.0;

#[derive(Debug, Serialize)]
struct Results {
    #[serde(rename = "when")]
    timestamp: String,
    machine: Machine,
    rounds: u16,
    seconds: u16,
    attacks: Vec<Attack>,
}

#[derive(Debug, Serialize)]
struct Attack {
    kind: &'static str,
    /// Connections of the attacker, in all rounds.
    connections: u64,
    /// Bytes of the frames that it sent.
    bytes: u64,
    /// The other client's 99th percentile in each round, without and with the attack.
    #[serde(rename = "calm_p99_ms")]
    baseline_p99_ms: Vec<f64>,
    attacked_p99_ms: Vec<f64>,
    /// Requests of the other client that failed.
    failed: u64,
    /// Resident memory of the proxy before the first round, and its peak during an attack.
    before_kib: u64,
    #[serde(rename = "most_kib")]
    peak_kib: u64,
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    let testbed = Testbed::new(programs, cores)?;
    let settings = testbed.settings();
    let mut proxy = Peer::ours(&settings)?;
    let bench_clients = BenchClients { programs, cores };
    let seconds = bench.seconds.to_string();
    // This also warms up caches, allocators and the connections to the engines.
    bystander(&bench_clients, &proxy, "3")?;
    let mut results = Results {
        timestamp: now(),
        machine: machine::describe(root),
        rounds: bench.rounds,
        seconds: bench.seconds,
        attacks: Vec::new(),
    };
    for (index, kind) in ATTACKS.into_iter().enumerate() {
        let source_address = format!("127.0.1.{}", index + 1);
        let before_kib = resident_kib(proxy.pid()?)?;
        let mut attack = Attack {
            kind,
            connections: 0,
            bytes: 0,
            baseline_p99_ms: Vec::new(),
            attacked_p99_ms: Vec::new(),
            failed: 0,
            before_kib,
            peak_kib: before_kib,
        };
        for _ in 0..bench.rounds {
            let baseline = bystander(&bench_clients, &proxy, &seconds)?;
            attack.baseline_p99_ms.push(number(&baseline, "p99-ms")?);
            let arguments = ["--kind", kind, "--from", &source_address, "--seconds", &seconds];
            let mut attacker = bench_clients.start_client(&proxy, "flood", &arguments)?;
            let (attacked, peak) =
                with_peak_memory(proxy.pid()?, || bystander(&bench_clients, &proxy, &seconds))?;
            attack.attacked_p99_ms.push(number(&attacked, "p99-ms")?);
            attack.failed += count(&baseline, "failed")? + count(&attacked, "failed")?;
            attack.peak_kib = attack.peak_kib.max(peak);
            let report = attacker.report()?;
            attack.connections += count(&report, "connections")?;
            attack.bytes += count(&report, "bytes")?;
            proxy.check()?;
        }
        println!("{}", attack.row());
        results.attacks.push(attack);
    }
    println!("\n{HEADING}");
    results.attacks.iter().for_each(|attack| println!("{}", attack.row()));
    let directory = bench.out.clone().unwrap_or_else(|| root.join("loadtest/results"));
    let name = format!("abuse-{}", results.timestamp.replace([':', '-'], ""));
    write_json(&directory, &name, &results)
}

const HEADING: &str = "| attack | connections | sent | resident before, peak | growth \
                       | p99 baseline | p99 attacked | ratio | failed |\n\
                       |---|---|---|---|---|---|---|---|---|";

impl Attack {
    fn row(&self) -> String {
        let baseline = median(self.baseline_p99_ms.clone());
        let attacked = median(self.attacked_p99_ms.clone());
        let growth = self.peak_kib.saturating_sub(self.before_kib);
        let ratio = attacked / baseline;
        let verdict = |met: bool| if met { "met" } else { "**not met**" };
        format!(
            "| {} | {} | {} KB | {}, {} KiB | {growth} KiB; goal 64 MiB: {} | {baseline:.2} ms | \
             {attacked:.2} ms | {ratio:.2}; goal 2: {} | {} |",
            self.kind,
            self.connections,
            self.bytes / 1000,
            self.before_kib,
            self.peak_kib,
            verdict(growth < MAX_GROWTH_KIB),
            verdict(ratio < MAX_SLOWDOWN),
            self.failed,
        )
    }
}

fn bystander(
    bench_clients: &BenchClients<'_>,
    proxy: &Peer,
    seconds: &str,
) -> Result<Value, Error> {
    bench_clients.client(proxy, "bystander", &["--seconds", seconds])
}

/// Runs `operation`, and also returns the process's peak resident memory during it.
fn with_peak_memory<T>(
    pid: Pid,
    operation: impl FnOnce() -> Result<T, Error>,
) -> Result<(T, u64), Error> {
    let done = AtomicBool::new(false);
    let peak = AtomicU64::new(0);
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Relaxed) {
                peak.fetch_max(resident_kib(pid).unwrap_or(0), Relaxed);
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        let result = operation();
        done.store(true, Relaxed);
        result
    });
    Ok((result?, peak.into_inner()))
}

fn count(report: &Value, name: &str) -> Result<u64, Error> {
    report[name].as_u64().ok_or_else(|| Error::LoadReport(format!("no {name} in {report}")))
}

fn number(report: &Value, name: &str) -> Result<f64, Error> {
    report[name].as_f64().ok_or_else(|| Error::LoadReport(format!("no {name} in {report}")))
}
