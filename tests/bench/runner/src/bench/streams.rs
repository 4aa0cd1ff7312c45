//! `cargo xtask bench streams`: compares TCP streams with HAProxy, nginx and stunnel, and plain
//! HTTP with nginx.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use super::Bench;
use super::bench_clients::BenchClients;
use super::client::Client;
use super::cores::{self, Cores, total_resident_kib};
use super::interval::Interval;
use super::peers::{Kind, Peer, Service, Settings, Testbed};
use super::results::{median, write_json};
use super::scenario::{Scenario, Unit};
use xtask::error::Error;

/// The default of both HAProxy and nginx. Larger buffers would cost them more for each connection.
pub(super) const DEFAULT_BUFFERS: Service = Service::Stream { buffer_len: 16 * 1024 };

/// For bulk transfer, HAProxy and nginx get the size of this proxy's buffer.
const LARGE_BUFFERS: Service = Service::Stream { buffer_len: 128 * 1024 };

/// The idle streams that each server gets in a round.
const IDLE_BATCH: u32 = 400;

/// Six rounds are the fewest whose range is a 95% interval. The streams of all rounds stay open.
const MAX_IDLE_ROUNDS: u16 = 6;

/// How long a server may take to release the buffers of a stream.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Goal for the memory of an idle stream, as a multiple of nginx's.
const MAX_MEMORY_RATIO: f64 = 1.0;

/// The growth of a server's resident memory in each round.
#[derive(Debug, Serialize)]
struct IdleMemory {
    kind: Kind,
    bytes_per_stream: Vec<f64>,
}

pub(super) fn run(
    bench: &Bench,
    scenarios: &[&Scenario],
    programs: &Path,
    root: &Path,
    cores: &Cores,
) -> Result<(), Error> {
    cores::check_cpu_time_accounting()?;
    let testbed = Testbed::new(programs, cores)?;
    let client =
        Client::new(programs, testbed.settings().scratch, bench.concurrency_or_default(), cores)?;
    let start = |name: &str, service: Service| {
        let defaults = testbed.settings();
        let scratch = defaults.scratch.join(name);
        std::fs::create_dir(&scratch).map_err(Error::file(&scratch))?;
        let many_idle_connections = name == "idle";
        let settings = Settings { scratch: &scratch, service, many_idle_connections, ..defaults };
        match service {
            Service::Stream { .. } => Peer::start_for_streams(&settings, bench.haproxy.as_deref()),
            _ => Ok(vec![Peer::ours(&settings)?, Peer::nginx(&settings)?]),
        }
    };

    let mut results = bench.empty_results(root);
    for scenario in scenarios {
        let service = match scenario.unit {
            _ if scenario.is_plain() => Service::PlainHttp,
            Unit::Megabytes => LARGE_BUFFERS,
            _ => DEFAULT_BUFFERS,
        };
        let mut peers = start(scenario.name, service)?;
        results.comparisons.push(bench.comparison(scenario, &client, &mut peers)?);
    }
    let directory = bench.report_directory(root);
    for path in results.write("streams", &directory)? {
        println!("written: {}", path.display());
    }
    if !bench.scenario.is_empty() {
        return Ok(());
    }

    // These are new processes, because allocators keep freed memory.
    let peers = start("idle", DEFAULT_BUFFERS)?;
    let rounds = bench.rounds.min(MAX_IDLE_ROUNDS);
    let memory = measure_idle(&BenchClients { programs, cores }, &peers, rounds)?;
    println!("\n{}", idle_table(&memory));
    let name = format!("streams-idle-{}", results.timestamp.replace([':', '-'], ""));
    write_json(&directory, &name, &memory)
}

/// Opens further streams in each round, with one message each way.
fn measure_idle(
    bench_clients: &BenchClients<'_>,
    peers: &[Peer],
    rounds: u16,
) -> Result<Vec<IdleMemory>, Error> {
    let mut clients = Vec::new();
    let mut open_batch = || -> Result<Vec<u64>, Error> {
        for peer in peers {
            let arguments = ["--count", &IDLE_BATCH.to_string()];
            let mut client = bench_clients.start_client(peer, "idle", &arguments)?;
            client.read_line()?;
            clients.push(client);
        }
        std::thread::sleep(SETTLE_TIME);
        peers.iter().map(|peer| total_resident_kib(peer.pid()?)).collect()
    };
    let mut memory: Vec<_> = peers
        .iter()
        .map(|peer| IdleMemory { kind: peer.kind(), bytes_per_stream: Vec::new() })
        .collect();
    // The first batch is not counted: it also loads code and fills caches.
    let mut before = open_batch()?;
    for _ in 0..rounds {
        let after = open_batch()?;
        for (server, (before, after)) in memory.iter_mut().zip(before.iter().zip(&after)) {
            let growth = after.saturating_sub(*before) * 1024;
            server.bytes_per_stream.push(growth as f64 / f64::from(IDLE_BATCH));
        }
        before = after;
    }
    Ok(memory)
}

/// Formats a table for the terminal. The first server is ours.
fn idle_table(memory: &[IdleMemory]) -> String {
    let mut text = "Resident memory of an idle stream, without kernel buffers\n".to_owned();
    for IdleMemory { kind, bytes_per_stream } in memory {
        let interval = Interval::of_median(bytes_per_stream.clone());
        let bytes = median(bytes_per_stream.clone());
        text += &format!("{:<28} {bytes:>8.0} bytes ({interval:.0})\n", kind.name());
    }
    let Some((ours, others)) = memory.split_first() else { return text };
    for other in others {
        let per_round: Vec<f64> = std::iter::zip(&ours.bytes_per_stream, &other.bytes_per_stream)
            .map(|(ours, theirs)| ours / theirs.max(1.0))
            .collect();
        let interval = Interval::of_median(per_round.clone());
        let ratio = median(per_round);
        text += &format!("{ratio:.2} times {} ({interval})", other.kind.name());
        if other.kind == Kind::Nginx {
            let verdict = if ratio <= MAX_MEMORY_RATIO { "is met" } else { "is MISSED" };
            text += &format!(": the goal of at most {MAX_MEMORY_RATIO:.2} {verdict}");
        }
        text.push('\n');
    }
    text
}
