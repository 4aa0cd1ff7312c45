//! Measures key revocation: the time from a deletion request to the key's last signature on any
//! engine.

use std::time::{Duration, Instant};

use hsm_hosts::{Cluster, Machine, Partition};
use serde_json::{Value, json};

use super::hosts::{client, number, quantiles};
use xtask::error::Error;
use xtask::process::HelperProgram;

/// The host that is partitioned.
const PARTITIONED_HOST: u8 = 3;
/// That host's `stale-for` in seconds: the minimum that engines accept.
const STALE_FOR_SECONDS: u64 = 30;

/// Configures a cluster that has not started yet.
pub(super) fn prepare(cluster: &Cluster) {
    cluster
        .machine(PARTITIONED_HOST)
        .configure_engines(&format!("[cluster]\nstale-for = '{STALE_FOR_SECONDS}s'\n"));
}

pub(super) fn measure(cluster: &Cluster, keys: u16) -> Result<Value, Error> {
    let other_sockets: Vec<_> =
        cluster.machines().iter().flat_map(Machine::sockets).skip(1).collect();
    let start = || HelperProgram::start(client(cluster, "revocations", &other_sockets));
    let mut client = start()?;
    let mut millis = Vec::new();
    for key in 0..keys {
        generate(&mut client)?;
        // The first signature made each link poll. Spread the deletions over the polling interval.
        std::thread::sleep(Duration::from_millis(u64::from(key) * 7 % 25));
        millis.push(delete(&mut client)?);
    }
    let [p50, p99, max] = quantiles(millis);
    println!(
        "from the request to delete a key to its last signature on 5 other engines, {keys} keys: \
         median {p50:.0} ms, p99 {p99:.0} ms, longest {max:.0} ms"
    );
    stop(client)?;

    let mut client = start()?;
    generate(&mut client)?;
    cluster.network().cut(PARTITIONED_HOST, Partition::BothWays);
    let partitioned_at = Instant::now();
    // etcd may have lost its leader.
    [1, 2].iter().for_each(|&host| cluster.machine(host).await_store());
    let seconds = partitioned_at.elapsed().as_secs_f64() + delete(&mut client)? / 1e3;
    println!(
        "on a host that is cut off, stale-for {STALE_FOR_SECONDS} s: {seconds:.2} s after the cut\n"
    );
    stop(client)?;
    cluster.network().heal();
    cluster.machine(PARTITIONED_HOST).await_store();
    Ok(json!({
        "keys": keys, "p50_ms": p50, "p99_ms": p99, "most_ms": max,
        "stale_for_seconds": STALE_FOR_SECONDS, "cut_off_seconds": seconds,
    }))
}

/// Generates a key. Returns the milliseconds until the other engines have signed with it.
pub(super) fn generate(client: &mut HelperProgram) -> Result<f64, Error> {
    client.send_line("make")?;
    number(&client.report()?, "first_signature_ms")
}

/// Deletes that key. Returns the milliseconds until its last signature.
pub(super) fn delete(client: &mut HelperProgram) -> Result<f64, Error> {
    client.send_line("delete")?;
    number(&client.report()?, "last_signature_ms")
}

/// Asks the client to exit. Dropping it would only kill the wrapper that started it on the host.
pub(super) fn stop(mut client: HelperProgram) -> Result<(), Error> {
    client.send_line("end")?;
    client.read_line().map(drop)
}
