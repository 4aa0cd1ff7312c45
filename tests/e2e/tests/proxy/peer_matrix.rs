//! The peer matrix: transfers between real HTTP clients and upstreams, through the proxy.
//!
//! `peer_matrix/table.toml` defines the cells. `docs/internals/testing.md` says how to select them.

mod bodies;
mod driver;
mod front;
mod round;
mod table;
mod world;

use std::io;
use std::time::Instant;

use hsm_e2e::{sample_or_full, tool};

use crate::testbed::matrix;
use front::{Front, Proxy};
use round::Round;
use table::{Cell, Table};
use world::{Lane, World};

/// Each round needs its own ports, and a proxy listens on all of them from its start.
const MAX_ROUNDS_PER_PROCESS: usize = 10;

/// The control repeats a race at least this often, so that it rarely passes by luck.
const MIN_CONTROL_ROUNDS: usize = 10;

/// The most rounds of a cell without `HSM_TEST_FULL`.
const MAX_SAMPLE_ROUNDS: usize = 8;

#[test]
#[ignore = "needs privileged, iproute2, nftables, java, java-http, go, node, chromium"]
fn the_cells_of_known_faults_pass() {
    let table = Table::read();
    let mut cells = table.cells();
    cells.retain(|cell| cell.scenario.ci);
    let is_sample = sample_or_full(true, false);
    if is_sample {
        // The first peer of each scenario stands for the others.
        cells.dedup_by(|cell, previous| cell.scenario.name == previous.scenario.name);
    }
    assert_cells(&table, cells.into_iter(), |world, lane, cell| {
        let rounds = if is_sample { rounds(cell).min(MAX_SAMPLE_ROUNDS) } else { rounds(cell) };
        run(world, lane, cell, Proxy::Ours, rounds)
    });
}

#[test]
#[ignore = "manual: takes minutes; needs privileged, iproute2, nftables, java, java-http, go, \
            go-h2c, node, chromium, firefox, nss, dotnet, python-http, pypi, django, caddy, \
            ffmpeg"]
fn no_cell_fails_that_the_control_passes() {
    let table = Table::read();
    assert_cells(&table, table.cells().into_iter(), |world, lane, cell| {
        let mut rounds = rounds(cell);
        if run(world, lane, cell, Proxy::Ours, rounds) {
            return true;
        }
        if cell.scenario.rounds.is_some() {
            rounds = rounds.max(MIN_CONTROL_ROUNDS);
        }
        !run(world, lane, cell, Proxy::Caddy, rounds) && cell.scenario.control_may_fail
    });
}

/// Checks the selected cells concurrently, because most of them wait for a link or a reader.
fn assert_cells<'a>(
    table: &'a Table,
    cells: impl Iterator<Item = Cell<'a>>,
    is_acceptable: impl Fn(&World, &Lane, &Cell) -> bool + Sync,
) {
    tool::require_privileged();
    tool::require_all(["ip", "nft", "java", "go", "node", "chromium"]);
    let cells = matrix::select(cells);
    let world = World::start(table, matrix::lanes(8, &cells));
    matrix::assert_all(&world.lanes, &cells, |lane, cell| is_acceptable(&world, lane, cell));
}

/// Repeats a cell until a round fails, and prints the result. Returns whether all rounds passed.
fn run(world: &World, lane: &Lane, cell: &Cell, proxy: Proxy, rounds: usize) -> bool {
    let client = world.client(cell.client);
    let route = world.route(lane, cell);
    let per_process = if cell.scenario.event.is_some() { 1 } else { MAX_ROUNDS_PER_PROCESS };
    let connections = cell.transfers().count();
    let started_at = Instant::now();
    let mut passed = 0;
    let mut outcome: io::Result<()> = Ok(());
    let mut log = String::new();
    while passed < rounds && outcome.is_ok() {
        let ports = world.ports(per_process.min(rounds - passed) * connections);
        let front = Front::start(proxy, world, &route, cell, &ports);
        let round = Round { world, cell, client, front: &front };
        outcome = ports.chunks(connections).try_for_each(|ports| {
            round.run(ports)?;
            passed += 1;
            Ok(())
        });
        log = front.log();
    }
    let seconds = started_at.elapsed().as_secs();
    let summary = format!("{proxy:?} {cell}: {passed} of {rounds} rounds, {seconds} s");
    match &outcome {
        Ok(()) => println!("pass {summary}"),
        Err(error) => {
            let lines: Vec<_> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(5)..].join("\n    ");
            println!("FAIL {summary}: {error}\n    {tail}");
        }
    }
    outcome.is_ok()
}

fn rounds(cell: &Cell) -> usize {
    let repeated = cell.scenario.rounds.filter(|_| cell.link.is_none());
    matrix::number("HSM_TEST_COUNT").or(repeated).unwrap_or(1)
}
