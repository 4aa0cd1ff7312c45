//! `cargo xtask bench machines`: measures the cost of a shared store, on simulated hosts.
//!
//! All hosts share this machine's cores and its disk.

mod commits;
mod handshakes;
mod hosts;
mod join;
mod revocation;

use std::path::Path;

use serde_json::json;

use super::results::{now, write_json};
use super::{Bench, machine};
use xtask::error::Error;

pub(super) fn run(bench: &Bench, keys: u64, programs: &Path, root: &Path) -> Result<(), Error> {
    let local_store = hosts::boot(programs, 1, 0)?;
    local_store.machine(1).configure_engines("");
    local_store.bootstrap();
    let shared_store = hosts::boot(programs, 3, 3)?;
    revocation::prepare(&shared_store);
    shared_store.start();
    let commits = commits::measure(&local_store, &shared_store, bench.seconds)?;
    let revocation = revocation::measure(&shared_store, 20 * bench.rounds)?;
    let handshakes = handshakes::measure(&local_store, &shared_store, bench)?;
    drop((local_store, shared_store));
    let results = json!({
        "when": now(),
        "machine": machine::describe(root),
        "round_trip_ms": hosts::ROUND_TRIP.as_millis(),
        "commits": commits,
        "revocation": revocation,
        "handshakes": handshakes,
        "join": join::measure(programs, keys)?,
    });
    write_json(&bench.report_directory(root), "machines", &results)
}
