//! Measures how long it takes to publish a large store, and for a second machine to join.

use std::fs;
use std::path::Path;
use std::time::Instant;

use hsm_hosts::Cluster;
use serde_json::{Value, json};

use super::{hosts, revocation};
use crate::bench::engine_process::memory_directory;
use crate::bench::rotation::copy;
use xtask::error::Error;
use xtask::process::{HelperProgram, report_of};

/// Keys per run of the client, well within the timeout of a command on a host.
const KEYS_PER_BATCH: u16 = 10_000;

pub(super) fn measure(programs: &Path, keys: u64) -> Result<Value, Error> {
    let cluster = hosts::boot(programs, 3, 3)?;
    fill(&cluster, keys)?;
    cluster.start_etcd();
    let start = Instant::now();
    cluster.machine(1).publish();
    let publish_seconds = start.elapsed().as_secs_f64();
    let start = Instant::now();
    cluster.machine(2).join();
    let join_seconds = start.elapsed().as_secs_f64();
    let client = hosts::client(&cluster, "revocations", &cluster.machine(2).sockets());
    let mut client = HelperProgram::start(client)?;
    let first_signature_ms = revocation::generate(&mut client)?;
    revocation::delete(&mut client)?;
    revocation::stop(client)?;
    println!(
        "{keys} keys: published in {publish_seconds:.1} s; a second machine joins in \
         {join_seconds:.1} s, and signs with a key {first_signature_ms:.0} ms after the first \
         generated it\n"
    );
    Ok(json!({
        "keys": keys, "publish_seconds": publish_seconds, "join_seconds": join_seconds,
        "first_signature_ms": first_signature_ms,
    }))
}

/// Generates the keys on tmpfs, where commits are faster, and then copies the store to the disk.
fn fill(cluster: &Cluster, keys: u64) -> Result<(), Error> {
    let first = cluster.machine(1);
    let memory = memory_directory()?;
    let in_memory = memory.path().join("state");
    let on_disk = first.path("state");
    let settings = fs::read_to_string(first.path("engine.toml"))?;
    first.write(
        "engine.toml",
        &settings.replace(&format!("{on_disk:?}"), &format!("{in_memory:?}")),
    );
    cluster.bootstrap();
    // Start at 1, because the site's key already exists.
    for from in (1..keys).step_by(KEYS_PER_BATCH.into()) {
        let to = keys.min(from + u64::from(KEYS_PER_BATCH));
        report_of(hosts::client(cluster, &format!("fill --from {from} --to {to}"), &[]))?;
    }
    first.stop_engines();
    first.write("engine.toml", &settings);
    copy(&in_memory, &on_disk)
}
