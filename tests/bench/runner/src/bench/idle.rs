//! `cargo xtask bench idle`: compares the memory that ten thousand idle TLS connections take in
//! hsm-proxy and in nginx.
//!
//! Each connection has made one request. The memory is the resident memory of all processes of the
//! server: the master and the worker of nginx, and the one process of hsm-proxy. Each measurement
//! starts a new process, because allocators keep freed memory.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use super::Bench;
use super::bench_clients::BenchClients;
use super::cores::{Cores, total_resident_kib};
use super::machine::{self, Machine};
use super::peers::{Peer, Settings, Testbed};
use super::results::{now, write_json};
use xtask::error::Error;

/// Goal for the memory per connection, as a multiple of nginx's.
const MAX_MEMORY_RATIO: f64 = 1.2;

/// Number of warm-up connections.
const WARM_UP_CONNECTIONS: usize = 200;

/// How long a server may take to become idle after a response: hsm-proxy keeps the buffers of a
/// request for two seconds.
const SETTLE_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
struct Results {
    #[serde(rename = "when")]
    timestamp: String,
    machine: Machine,
    connections: usize,
    servers: Vec<Measurement>,
}

#[derive(Debug, Serialize)]
struct Measurement {
    server: &'static str,
    protocol: &'static str,
    before_kib: u64,
    after_kib: u64,
}

pub(super) fn run(
    bench: &Bench,
    connections: usize,
    programs: &Path,
    root: &Path,
    cores: &Cores,
) -> Result<(), Error> {
    // Child processes inherit the limit.
    keycore_files::raise_open_files(u64::MAX);
    let testbed = Testbed::new(programs, cores)?;
    let bench_clients = BenchClients { programs, cores };
    let mut servers = Vec::new();
    for (protocol, directory, arguments) in
        [("HTTP/1.1", "1", &[][..]), ("HTTP/2", "2", &["--http2"][..])]
    {
        let defaults = testbed.settings();
        let scratch = defaults.scratch.join(directory);
        std::fs::create_dir(&scratch).map_err(Error::file(&scratch))?;
        let settings = Settings { scratch: &scratch, many_idle_connections: true, ..defaults };
        for (server, start) in [("hsm-proxy", Peer::ours as fn(&_) -> _), ("nginx", Peer::nginx)] {
            let measurement = measure(
                &bench_clients,
                server,
                protocol,
                start(&settings)?,
                connections,
                arguments,
            )?;
            println!("{}", measurement.row(connections));
            servers.push(measurement);
        }
    }
    println!(
        "\n| server | protocol | resident before | with {connections} | per connection |\n\
         |---|---|---|---|---|"
    );
    servers.iter().for_each(|measurement| println!("{}", measurement.row(connections)));
    for [ours, nginx] in servers.as_chunks().0 {
        let ratio = ours.bytes_per_connection(connections) as f64
            / nginx.bytes_per_connection(connections).max(1) as f64;
        let verdict = if ratio <= MAX_MEMORY_RATIO { "is met" } else { "is NOT met" };
        println!(
            "{}: {ratio:.2} of nginx: the goal of at most {MAX_MEMORY_RATIO} {verdict}",
            ours.protocol
        );
    }
    let results =
        Results { timestamp: now(), machine: machine::describe(root), connections, servers };
    let directory = bench.out.clone().unwrap_or_else(|| root.join("loadtest/results"));
    let name = format!("idle-{}", results.timestamp.replace([':', '-'], ""));
    write_json(&directory, &name, &results)
}

fn measure(
    bench_clients: &BenchClients<'_>,
    server: &'static str,
    protocol: &'static str,
    mut peer: Peer,
    connections: usize,
    arguments: &[&str],
) -> Result<Measurement, Error> {
    let open = |count: usize| {
        let count = count.to_string();
        let mut clients = bench_clients.start_client(
            &peer,
            "idle",
            &[&["--count", &count], arguments].concat(),
        )?;
        clients.read_line()?;
        Ok::<_, Error>(clients)
    };
    drop(open(WARM_UP_CONNECTIONS)?);
    std::thread::sleep(SETTLE_TIME);
    let before_kib = total_resident_kib(peer.pid()?)?;
    let clients = open(connections)?;
    std::thread::sleep(SETTLE_TIME);
    let after_kib = total_resident_kib(peer.pid()?)?;
    drop(clients);
    peer.check()?;
    Ok(Measurement { server, protocol, before_kib, after_kib })
}

impl Measurement {
    /// Returns the memory per connection, in bytes.
    fn bytes_per_connection(&self, connections: usize) -> u64 {
        self.after_kib.saturating_sub(self.before_kib) * 1024 / connections as u64
    }

    fn row(&self, connections: usize) -> String {
        let Self { server, protocol, before_kib, after_kib } = self;
        let per_connection = self.bytes_per_connection(connections);
        format!(
            "| {server} | {protocol} | {before_kib} KiB | {after_kib} KiB | {per_connection} B |"
        )
    }
}
