//! `cargo xtask bench scale`: measures stores of 10³, 10⁴, 10⁵ and 10⁶ keys: how quickly an engine
//! starts with them, and how much memory a key takes.
//!
//! The keys are generated through the socket with one commit for each, as in normal operation. The
//! directory is in memory if possible, so that a million commits don't wait for a million syncs.
//! Nothing that is measured syncs.

use std::path::Path;
use std::time::Instant;

use rustix::process::Pid;
use serde::Serialize;

use super::Bench;
use super::cores::Cores;
use super::engine_process::{EngineSetup, memory_directory};
use super::machine::{self, Machine};
use super::results::{median, now, write_json};
use xtask::error::Error;

const SIZES: [u64; 4] = [1_000, 10_000, 100_000, 1_000_000];

/// A replica with this many keys must make its first signature within [`GOAL_SECONDS`].
const GOAL_KEYS: u64 = 100_000;
const GOAL_SECONDS: f64 = 1.0;

/// Number of keys that provisioning creates, one per algorithm. They count towards the limit of
/// 1,000,000 keys.
pub(super) const PROVISIONED_KEYS: u64 = 2;

/// A cache that holds all keys, to measure the memory per key.
const SETTINGS: &str = "key-cache = 2000000";

#[derive(Debug, Serialize)]
struct Results {
    #[serde(rename = "when")]
    timestamp: String,
    machine: Machine,
    sizes: Vec<SizeResult>,
}

/// The results for one number of keys.
#[derive(Debug, Serialize)]
struct SizeResult {
    keys: u64,
    store_bytes: u64,
    /// From the start of the supervisor to the first signature, once for each round.
    first_signature_ms: Vec<f64>,
    /// Resident memory of the replica after the first signature.
    resident_kib: u64,
    /// Resident memory after one signature with every key.
    all_unsealed_kib: u64,
}

pub(super) fn run(
    bench: &Bench,
    largest: u64,
    programs: &Path,
    root: &Path,
    cores: &Cores,
) -> Result<(), Error> {
    let scratch = memory_directory()?;
    let setup = EngineSetup::prepare(scratch.path(), programs, SETTINGS)?;
    let mut engine = setup.start(cores)?;
    setup.await_ready(&mut engine, cores)?;
    setup.client(cores, "provision", &[])?;

    let mut results =
        Results { timestamp: now(), machine: machine::describe(root), sizes: Vec::new() };
    let mut filled = 0;
    for keys in SIZES.into_iter().filter(|keys| *keys <= largest) {
        let numbered = keys - PROVISIONED_KEYS;
        setup.client(
            cores,
            "fill",
            &["--from", &filled.to_string(), "--to", &numbered.to_string()],
        )?;
        filled = numbered;
        let mut first_signature_ms = Vec::new();
        for _ in 0..bench.rounds {
            drop(engine);
            let start = Instant::now();
            engine = setup.start(cores)?;
            setup.client(cores, "first", &["--number", &(numbered / 2).to_string()])?;
            first_signature_ms.push(start.elapsed().as_secs_f64() * 1000.0);
        }
        cores.move_to_server(engine.pid())?;
        let replica = setup.replica(0)?;
        let resident_kib = resident_kib(replica)?;
        setup.client(cores, "touch", &["--keys", &numbered.to_string()])?;
        let all_unsealed_kib = self::resident_kib(replica)?;
        let store_bytes = setup.store_bytes()?;
        println!(
            "{keys} keys: first signature after {:.0} ms, {resident_kib} KiB, all unsealed \
             {all_unsealed_kib} KiB",
            median(first_signature_ms.clone())
        );
        results.sizes.push(SizeResult {
            keys,
            store_bytes,
            first_signature_ms,
            resident_kib,
            all_unsealed_kib,
        });
    }
    drop(engine);
    print!("\n{}", table(&results.sizes));
    write_json(&bench.report_directory(root), "scale", &results)
}

/// Resident memory of one process.
pub(super) fn resident_kib(pid: Pid) -> Result<u64, Error> {
    let path = format!("/proc/{}/status", pid.as_raw_nonzero());
    let status = std::fs::read_to_string(&path).map_err(Error::file(&path))?;
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse().ok());
    value.ok_or_else(|| Error::LoadReport(format!("no VmRSS in {path}")))
}

fn table(sizes: &[SizeResult]) -> String {
    let mut text = String::from(
        "| keys | store | start to first signature, median (max) | resident then | resident with \
         every key unsealed | per key |\n",
    );
    text += &format!("|{}\n", "---|".repeat(6));
    for size in sizes {
        let median_ms = median(size.first_signature_ms.clone());
        let max = size.first_signature_ms.iter().copied().fold(0.0, f64::max);
        let verdict = match size.keys {
            GOAL_KEYS if median_ms / 1000.0 < GOAL_SECONDS => "; goal 1 s: met",
            GOAL_KEYS => "; goal 1 s: **not met**",
            _ => "",
        };
        let per_key = size.all_unsealed_kib.saturating_sub(size.resident_kib) * 1024 / size.keys;
        text += &format!(
            "| {} | {} MB | {median_ms:.0} ms ({max:.0} ms){verdict} | {} KiB | {} KiB | \
             {per_key} B |\n",
            size.keys,
            size.store_bytes / 1_000_000,
            size.resident_kib,
            size.all_unsealed_kib
        );
    }
    text
}
