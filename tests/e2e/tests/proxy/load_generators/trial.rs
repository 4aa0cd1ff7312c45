//! Runs one cell's load and disturbance against one server.

use std::io;
use std::thread::sleep;
use std::time::Duration;

use super::cell::{Cell, Connections, Disturbance, Tool};
use super::generator::{Generator, tail};
use super::report::{self, Counts};
use super::server::Server;

const FLOOD_CLIENTS: u32 = 100;

/// The time for which the flood and the load compete.
const FLOOD_OVERLAP: Duration = Duration::from_secs(4);

/// The time after which some clients are connected, while larger loads still have handshakes.
const BEFORE_PAUSE: Duration = Duration::from_millis(300);

const PAUSE: Duration = Duration::from_secs(12);

pub(super) struct Outcome {
    pub(super) counts: Counts,
    /// The last lines of the tool's report and of the server's log.
    pub(super) details: String,
}

/// Fails if the tool's report can't be read, or if it counts no request.
pub(super) fn run(cell: &Cell, server: Server<'_>) -> io::Result<Outcome> {
    let output = disturbed_load(cell, &server)?.finish()?;
    let details = format!("{}\n{}", tail(&output, 15), tail(&server.log(), 5));
    drop(server);
    match report::parse(cell.tool, &output) {
        Some(counts) if counts.served + counts.failed > 0 => Ok(Outcome { counts, details }),
        Some(counts) => Err(io::Error::other(format!("{counts}\n{details}"))),
        None => Err(io::Error::other(format!("the report has an unknown format:\n{output}"))),
    }
}

/// Starts the load, and returns when the disturbance has ended.
fn disturbed_load(cell: &Cell, server: &Server<'_>) -> io::Result<Generator> {
    let url = server.url();
    let start_load = || Generator::start(cell, &url, duration(cell));
    match cell.disturbance {
        Disturbance::None => Ok(start_load()),
        Disturbance::Flood => {
            // The flood starts first, because ab opens one connection until it has a response.
            let ab = Cell::new(Tool::Ab, FLOOD_CLIENTS, Connections::Close, Disturbance::None);
            let mut flood = Generator::start(&ab, &url, Duration::from_secs(120));
            flood.await_clients()?;
            let mut load = start_load();
            load.await_clients()?;
            sleep(FLOOD_OVERLAP);
            flood.check_running()?;
            drop(flood);
            Ok(load)
        }
        Disturbance::Pause => {
            let mut load = start_load();
            load.await_clients()?;
            sleep(BEFORE_PAUSE);
            load.check_running()?;
            server.pause(PAUSE);
            Ok(load)
        }
    }
}

/// Returns the time for which the tool starts requests.
fn duration(cell: &Cell) -> Duration {
    match (cell.disturbance, cell.tool) {
        // wrk may need 15 s for its side of so many handshakes, and sends no request before.
        (_, Tool::Wrk) if cell.clients > 1000 => Duration::from_secs(30),
        (Disturbance::Pause, _) => PAUSE + Duration::from_secs(5),
        (Disturbance::Flood, _) => FLOOD_OVERLAP + Duration::from_secs(7),
        // These abandon their last requests silently, so only a long load shows a late failure.
        (Disturbance::None, Tool::Ab | Tool::Wrk) => Duration::from_secs(12),
        (Disturbance::None, _) => Duration::from_secs(5),
    }
}
