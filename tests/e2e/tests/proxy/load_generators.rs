//! Real load generators, which must report no failure that they would not report with nginx.
//!
//! `docs/internals/testing.md` describes the cells, and says how to select them.

mod cell;
mod engines;
mod generator;
mod report;
mod server;
mod trial;

use std::io;
use std::time::{Duration, Instant};

use hsm_e2e::tool;
use hsm_hosts::CpuQuota;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::testbed::matrix;
use cell::{Cell, Connections, Disturbance, Key, Tool};
use engines::Engines;
use report::Counts;
use server::Server;

/// The servers then use 0.75 cores, which leaves the clients enough on a machine with two.
const LANES: usize = 3;

/// The number of runs that show the spread of nginx.
const MAX_CONTROL_RUNS: usize = 3;

#[test]
#[ignore = "needs hey, ab"]
fn hey_loses_no_request_after_a_flood() {
    assert_no_failure(Cell::new(Tool::Hey, 200, Connections::Close, Disturbance::Flood));
}

#[test]
#[ignore = "variant of hey_loses_no_request_after_a_flood; needs h2load"]
fn h2load_loses_no_request_in_a_long_queue() {
    assert_no_failure(Cell::new(Tool::H2load, 2500, Connections::KeepAlive, Disturbance::None));
}

#[test]
#[ignore = "variant of hey_loses_no_request_after_a_flood; needs h2load"]
fn h2load_loses_no_request_in_a_pause() {
    assert_no_failure(Cell::new(Tool::H2load, 200, Connections::KeepAlive, Disturbance::Pause));
}

#[test]
#[ignore = "manual: takes 20 minutes; needs privileged, nginx, ab, h2load, hey, k6, oha, wrk"]
fn no_cell_has_more_failures_than_nginx() {
    tool::require_privileged();
    raise_open_files();
    let cells = matrix::select(Cell::all().into_iter());
    let lanes: Vec<_> = (0..matrix::lanes(LANES, &cells)).map(|_| Lane::start()).collect();
    matrix::assert_all(&lanes, &cells, |lane, cell| {
        let started_at = Instant::now();
        let verdict = lane.check(cell);
        let seconds = started_at.elapsed().as_secs();
        match &verdict {
            Ok(summary) => println!("pass {cell} ({seconds} s): {summary}"),
            Err(error) => println!("FAIL {cell} ({seconds} s): {error}"),
        }
        verdict.is_ok()
    });
}

#[test]
fn the_spread_of_the_control_is_tolerated() {
    assert_eq!(tolerated_failures(&[]), 0);
    assert_eq!(tolerated_failures(&[7]), 7);
    assert_eq!(tolerated_failures(&[7, 10, 8]), 13);
}

#[test]
fn only_two_cells_are_judged_by_share() {
    let ours = Counts { served: 9000, failed: 300 };
    let control = Counts { served: 2000, failed: 200 };
    let mut cells = Cell::all();
    cells.retain(|cell| failures(cell, ours) <= failures(cell, control));
    let names: Vec<_> = cells.iter().map(Cell::to_string).collect();
    assert_eq!(names, ["oha 2500 keep-alive rsa steady", "oha 2500 close rsa steady"]);
}

/// The engines and the CPU quota for one cell at a time.
struct Lane {
    // The engines must exit before their cgroup can be removed.
    engines: Engines,
    quota: CpuQuota,
}

impl Lane {
    fn start() -> Self {
        let quota = CpuQuota::create();
        Self { engines: Engines::start(Some(&quota)), quota }
    }

    /// Runs the cell with the proxy, and with nginx until that explains the proxy's failures.
    /// Returns a summary if the cell passes.
    fn check(&self, cell: &Cell) -> io::Result<String> {
        // The proxy chooses the same defaults as with less than one core, and logs in sooner.
        self.quota.set_percent(100);
        let proxy = Server::proxy(&self.engines, cell.key, &self.quota);
        self.quota.set_percent(25);
        let ours = trial::run(cell, proxy)?;

        let mut summary = ours.counts.to_string();
        if ours.counts.served == 0 {
            return Err(io::Error::other(format!("{summary}\n{}", ours.details)));
        }
        let mut control = Vec::new();
        while failures(cell, ours.counts) > tolerated_failures(&control) {
            if control.len() == MAX_CONTROL_RUNS {
                return Err(io::Error::other(format!("{summary}\n{}", ours.details)));
            }
            let nginx = Server::nginx(&self.engines, cell.key, &self.quota);
            let counts = trial::run(cell, nginx)
                .map_err(|error| io::Error::other(format!("{summary}; nginx: {error}")))?
                .counts;
            summary += &format!("; nginx {counts}");
            control.push(failures(cell, counts));
        }
        if control.is_empty() {
            summary += "; nginx not needed";
        }
        Ok(summary)
    }
}

/// Returns the figure by which the servers are compared: the failed requests, or their number in
/// a million requests.
fn failures(cell: &Cell, counts: Counts) -> u64 {
    if cell.is_judged_by_share() {
        (counts.failed * 1_000_000).div_ceil(counts.served + counts.failed)
    } else {
        counts.failed
    }
}

/// Returns the most failures of the control's runs, plus their spread. A further run can only
/// raise this number.
fn tolerated_failures(control: &[u64]) -> u64 {
    match (control.iter().min(), control.iter().max()) {
        (Some(least), Some(most)) => most + (most - least),
        _ => 0,
    }
}

/// Runs a cell in which a delay limits the signatures per second. Unlike a CPU quota, that needs
/// no privileges, and gives a similar queue with any build on any machine.
fn assert_no_failure(cell: Cell) {
    // At most 133 a second. So 200 clients wait for 1.5 s each, and the last of 2,500 for 19 s.
    const SLOTS: u32 = 8;
    const DELAY: Duration = Duration::from_millis(60);
    raise_open_files();
    let engines = Engines::start(None);
    let proxy = Server::proxy_with_delay(&engines, Key::P256, SLOTS, DELAY);
    let outcome = trial::run(&cell, proxy).unwrap_or_else(|error| panic!("{cell}: {error}"));
    println!("{cell}: {}", outcome.counts);
    assert_eq!(outcome.counts.failed, 0, "{cell}:\n{}", outcome.details);
}

/// The load generators and nginx inherit the limit, and most of them don't raise it.
pub(crate) fn raise_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
}
