//! `cargo xtask bench memory`: compares the memory that slow peers and many workers take.
//!
//! Sizes are proportional set sizes, so pages that nginx's workers share count once. What clients
//! add is anonymous memory. Each measurement starts a new server, because allocators keep memory.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use super::bench_clients::BenchClients;
use super::cores::{Cores, total_mib};
use super::machine;
use super::origin::Origin;
use super::peers::{Peer, Service, Settings, Testbed};
use super::results::{now, write_json};
use super::upstream::Upstream;
use super::{Bench, select};
use xtask::error::Error;

/// Goal for the memory that slow clients add, as a multiple of the leaner peer's.
const MAX_RATIO: f64 = 1.5;

/// Goal for the proxy and its engines with [`MANY_DOWNLOADS`].
const MAX_TOTAL_MIB: f64 = 350.0;

#[derive(Clone, Copy)]
struct Load {
    title: &'static str,
    kind: &'static str,
    connections: usize,
    streams: usize,
    buffers_responses: bool,
}

const DOWNLOADS: Load = Load {
    title: "200 HTTP/1.1 downloads",
    kind: "download",
    connections: 200,
    streams: 1,
    buffers_responses: false,
};
const FILES: Load = Load {
    title: "4 HTTP/2 clients with 100 files each",
    kind: "http2-downloads",
    connections: 4,
    streams: 100,
    ..DOWNLOADS
};
const MANY_DOWNLOADS: Load = Load { connections: 2000, ..DOWNLOADS };
const PAGES: Load = Load { kind: "page", connections: 150, ..DOWNLOADS };
const SLOW_LOADS: [Load; 7] = [
    DOWNLOADS,
    FILES,
    Load { title: "the same with buffer-responses", buffers_responses: true, ..FILES },
    Load { title: "200 HTTP/1.1 uploads", kind: "trickle", ..DOWNLOADS },
    Load { title: "200 fast uploads to a slow upstream", kind: "upload", ..DOWNLOADS },
    Load {
        title: "the same from 32 HTTP/2 clients with 6 each",
        kind: "http2-uploads",
        connections: 32,
        streams: 6,
        ..DOWNLOADS
    },
    Load { title: "200 WebSocket readers", kind: "websocket", ..DOWNLOADS },
];

/// The sizes of one server, in MiB.
#[derive(Serialize)]
struct Measurement {
    server: &'static str,
    idle: f64,
    added: f64,
    /// Under the load, with any engines.
    total: f64,
    bystander: Value,
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    keycore_files::raise_open_files(u64::MAX);
    let testbed = Testbed::new(programs, cores)?;
    let haproxy = |settings: &Settings<'_>| Peer::haproxy(settings, bench.haproxy.as_deref());
    let compare = |load, workers| {
        Ok::<_, Error>([
            measure(&testbed, &Peer::ours, load, workers)?,
            measure(&testbed, &haproxy, load, workers)?,
            measure(&testbed, &Peer::nginx, load, workers)?,
        ])
    };
    let loads = select(SLOW_LOADS.map(|load| (load.kind, load)).into(), &bench.scenario)?;
    let mut rows = Vec::new();
    let mut row = |title: &str, workers: u16, sizes: [f64; 3], max: Option<f64>| {
        let [ours, haproxy, nginx] = sizes;
        let goal = max.map(|max| verdict(ours, max)).unwrap_or_default();
        println!("| {title} | {workers} | {ours:.1} | {haproxy:.1} | {nginx:.1} | {goal} |");
        rows.push(json!({ "title": title, "workers": workers, "mib": sizes }));
    };
    println!("| MiB | workers | hsm-proxy | HAProxy | nginx | goal |\n|---|---|---|---|---|---|");
    for workers in [1, 64] {
        for &load in &loads {
            let added = compare(load, workers)?.map(|it| it.added);
            row(load.title, workers, added, Some(MAX_RATIO * added[1].min(added[2])));
        }
    }
    if !bench.scenario.is_empty() {
        return Ok(());
    }
    let pages = compare(PAGES, 64)?;
    row("idle", 64, pages.each_ref().map(|it| it.idle), Some(2.0 * pages[1].idle));
    row("after 150 gzip pages", 64, pages.map(|it| it.idle + it.added), None);
    let few = measure(&testbed, &Peer::ours, DOWNLOADS, 1)?;
    let many = measure(&testbed, &Peer::ours, MANY_DOWNLOADS, 1)?;
    println!(
        "\n2,000 downloads add {:.1} MiB: {}",
        many.added,
        verdict(many.added, 10.0 * few.added)
    );
    println!("with the engines, {:.1} MiB: {}", many.total, verdict(many.total, MAX_TOTAL_MIB));
    println!("a fast client beside them: {}", many.bystander);
    let largest = measure(&testbed, &Peer::ours, PAGES, 192)?;
    println!("192 idle workers: {:.1} MiB", largest.idle);
    let when = now();
    let results = json!({
        "when": when,
        "machine": machine::describe(root),
        "rows": rows,
        "2000-downloads": many,
        "192-workers": largest,
    });
    let directory = bench.out.clone().unwrap_or_else(|| root.join("loadtest/results"));
    write_json(&directory, &format!("memory-{}", when.replace([':', '-'], "")), &results)
}

fn verdict(value: f64, max: f64) -> String {
    format!("at most {max:.1} is {}", if value <= max { "met" } else { "NOT met" })
}

fn measure(
    testbed: &Testbed<'_>,
    start: &dyn Fn(&Settings<'_>) -> Result<Peer, Error>,
    load: Load,
    workers: u16,
) -> Result<Measurement, Error> {
    let defaults = testbed.settings();
    let scratch = tempfile::tempdir_in(defaults.scratch)?;
    let origin = Origin::start()?;
    let clients = BenchClients { programs: defaults.programs, cores: defaults.cores };
    let mut peer = start(&Settings {
        scratch: scratch.path(),
        upstream: &Upstream::at(origin.address),
        service: Service::Website { workers, buffers_responses: load.buffers_responses },
        nginx_workers: workers,
        on_all_cores: true,
        ..defaults
    })?;
    let pid = peer.pid()?;
    clients.start_client(&peer, "idle", &["--count", "1"])?.read_line()?;
    settled_size(&peer)?;
    let idle = total_mib(pid, "Pss:")?;
    // A worker's first requests cost memory however fast the client is.
    let warm_up = if load.kind == PAGES.kind { 0 } else { workers.div_ceil(2) };
    for _ in 0..warm_up {
        clients.start_client(&peer, "idle", &["--count", "8"])?.read_line()?;
    }
    let before = settled_size(&peer)?;
    let expected = origin.transfers() + load.connections * load.streams;
    let arguments = ["--kind", load.kind, "--count", &load.connections.to_string()];
    let mut slow = clients.start_client(&peer, "slow", &arguments)?;
    slow.read_line()?;
    sleep(Duration::from_secs(2));
    let added = settled_size(&peer)? - before;
    let missing = expected.saturating_sub(origin.transfers());
    if missing > 0 {
        println!("{}: {missing} transfers have not reached the upstream", peer.name());
    }
    let total = peer.programs().map(|(_, pid)| total_mib(pid, "Pss:")).sum::<Result<_, _>>()?;
    let bystander = if load.connections == MANY_DOWNLOADS.connections {
        clients.client(&peer, "bystander", &["--seconds", "3"])?
    } else {
        Value::Null
    };
    peer.check()?;
    Ok(Measurement { server: peer.name(), idle, added, total, bystander })
}

/// Returns a server's anonymous memory once it has stopped growing.
fn settled_size(peer: &Peer) -> Result<f64, Error> {
    let mut previous = 0.0;
    loop {
        let size = total_mib(peer.pid()?, "Pss_Anon:")?;
        if size < previous + 0.1 {
            return Ok(size);
        }
        previous = size;
        sleep(Duration::from_millis(300));
    }
}
