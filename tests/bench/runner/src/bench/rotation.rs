//! `cargo xtask bench rotation`: rotates the cluster key of a large store on a disk, and measures
//! signatures meanwhile.
//!
//! The keys are generated in memory as for `scale`, and the store is then copied to a disk, because
//! the rotation syncs every commit.

use std::fs;
use std::path::Path;

use serde::Serialize;
use serde_json::Value;

use super::Bench;
use super::cores::Cores;
use super::engine_process::{EngineSetup, memory_directory};
use super::machine::{self, Machine};
use super::results::{now, write_json};
use xtask::error::Error;

/// Number of keys that provisioning creates.
const PROVISIONED_KEYS: u64 = 2;

#[derive(Debug, Serialize)]
struct Results {
    #[serde(rename = "when")]
    timestamp: String,
    machine: Machine,
    keys: u64,
    store_bytes: u64,
    rotation: Value,
}

pub(super) fn run(
    bench: &Bench,
    keys: u64,
    programs: &Path,
    root: &Path,
    cores: &Cores,
) -> Result<(), Error> {
    let filled = memory_directory()?;
    let disk = tempfile::Builder::new().prefix("hsm-bench-").tempdir()?;
    let setup = EngineSetup::prepare(filled.path(), programs, "")?;
    let mut engine = setup.start(cores)?;
    setup.await_ready(&mut engine, cores)?;
    setup.client(cores, "provision", &[])?;
    setup.client(
        cores,
        "fill",
        &["--from", "0", "--to", &keys.saturating_sub(PROVISIONED_KEYS).to_string()],
    )?;
    drop(engine);
    copy(&filled.path().join("state"), &disk.path().join("state"))?;

    let setup = EngineSetup::prepare(disk.path(), programs, "")?;
    let mut engine = setup.start(cores)?;
    setup.await_ready(&mut engine, cores)?;
    let rotation = setup.client(cores, "rotate", &["--seconds", &bench.seconds.to_string()])?;
    let store_bytes = setup.store_bytes()?;
    drop(engine);
    let records = rotation["records"].as_u64().unwrap_or_default();
    let seconds = rotation["seconds"].as_f64().unwrap_or_default();
    println!("{records} records of {keys} keys resealed in {seconds:.1} s; no signature failed\n");
    print!("{}", table(&rotation));
    write_json(
        &bench.report_directory(root),
        "rotation",
        &Results {
            timestamp: now(),
            machine: machine::describe(root),
            keys,
            store_bytes,
            rotation,
        },
    )
}

fn table(rotation: &Value) -> String {
    let mut text = String::from(
        "| signatures, one at a time | phase | count | median | p99 | longest |\n\
         |---|---|---|---|---|---|\n",
    );
    for (series, label) in [("one_key", "with one key"), ("all_keys", "with all keys in turn")] {
        for phase in ["before", "during"] {
            let value = |field: &str| rotation[series][phase][field].as_f64().unwrap_or_default();
            text += &format!(
                "| {label} | {phase} | {} | {:.0} µs | {:.0} µs | {:.1} ms |\n",
                value("signatures"),
                value("p50_us"),
                value("p99_us"),
                value("most_us") / 1000.0
            );
        }
    }
    text
}

/// Copies a directory with its content.
pub(super) fn copy(from: &Path, to: &Path) -> Result<(), Error> {
    fs::create_dir(to).map_err(Error::file(to))?;
    let permissions = fs::metadata(from).map_err(Error::file(from))?.permissions();
    fs::set_permissions(to, permissions).map_err(Error::file(to))?;
    for entry in fs::read_dir(from).map_err(Error::file(from))? {
        let entry = entry.map_err(Error::file(from))?;
        let path = entry.path();
        let target = to.join(entry.file_name());
        if path.is_dir() {
            copy(&path, &target)?;
        } else {
            fs::copy(&path, &target).map_err(Error::file(&path))?;
        }
    }
    Ok(())
}
