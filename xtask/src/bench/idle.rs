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
use super::cores::{Cores, resident_kib_of_all};
use super::figures::{now, write_json};
use super::machine::{self, Machine};
use super::peers::{Peer, Setting, Stage};
use super::visitors::Visitors;
use crate::error::Error;

/// The most memory for a connection, as a multiple of nginx's.
const GOAL: f64 = 1.2;

/// Connections before the measurement.
const WARM_UP: usize = 200;

/// How long a server may take to become idle after a response: hsm-proxy keeps the buffers of a
/// request for two seconds.
const SETTLE_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
struct Results {
    when: String,
    machine: Machine,
    connections: usize,
    servers: Vec<Figure>,
}

#[derive(Debug, Serialize)]
struct Figure {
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
    // Also for all that it starts.
    keycore_files::raise_open_files(u64::MAX);
    let (stage, visitors) = (Stage::set(programs, cores)?, Visitors { programs, cores });
    let mut servers = Vec::new();
    for (protocol, directory, arguments) in
        [("HTTP/1.1", "1", &[][..]), ("HTTP/2", "2", &["--http2"][..])]
    {
        let usual = stage.setting();
        let scratch = usual.scratch.join(directory);
        std::fs::create_dir(&scratch).map_err(Error::file(&scratch))?;
        let setting = Setting { scratch: &scratch, patient: true, ..usual };
        for (server, start) in [("hsm-proxy", Peer::ours as fn(&_) -> _), ("nginx", Peer::nginx)] {
            let figure =
                measured(&visitors, server, protocol, start(&setting)?, connections, arguments)?;
            println!("{}", figure.row(connections));
            servers.push(figure);
        }
    }
    println!(
        "\n| server | protocol | resident before | with {connections} | per connection |\n\
         |---|---|---|---|---|"
    );
    servers.iter().for_each(|figure| println!("{}", figure.row(connections)));
    for [ours, nginx] in servers.as_chunks().0 {
        let ratio = ours.each(connections) as f64 / nginx.each(connections).max(1) as f64;
        let verdict = if ratio <= GOAL { "is met" } else { "is NOT met" };
        println!("{}: {ratio:.2} of nginx: the goal of at most {GOAL} {verdict}", ours.protocol);
    }
    let results = Results { when: now(), machine: machine::describe(root), connections, servers };
    let directory = bench.out.clone().unwrap_or_else(|| root.join("loadtest/results"));
    let name = format!("idle-{}", results.when.replace([':', '-'], ""));
    write_json(&directory, &name, &results)
}

fn measured(
    visitors: &Visitors<'_>,
    server: &'static str,
    protocol: &'static str,
    mut peer: Peer,
    connections: usize,
    arguments: &[&str],
) -> Result<Figure, Error> {
    let held = |count: usize| {
        let count = count.to_string();
        let mut clients =
            visitors.start_client(&peer, "idle", &[&["--count", &count], arguments].concat())?;
        clients.line()?;
        Ok::<_, Error>(clients)
    };
    drop(held(WARM_UP)?);
    std::thread::sleep(SETTLE_TIME);
    let before_kib = resident_kib_of_all(peer.pid()?)?;
    let clients = held(connections)?;
    std::thread::sleep(SETTLE_TIME);
    let after_kib = resident_kib_of_all(peer.pid()?)?;
    drop(clients);
    peer.check()?;
    Ok(Figure { server, protocol, before_kib, after_kib })
}

impl Figure {
    /// Bytes for each connection.
    fn each(&self, connections: usize) -> u64 {
        self.after_kib.saturating_sub(self.before_kib) * 1024 / connections as u64
    }

    fn row(&self, connections: usize) -> String {
        let Self { server, protocol, before_kib, after_kib } = self;
        let each = self.each(connections);
        format!("| {server} | {protocol} | {before_kib} KiB | {after_kib} KiB | {each} B |")
    }
}
