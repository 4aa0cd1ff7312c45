//! A token that makes ten signatures a second, while clients ask for thirty.

use std::thread::sleep;
use std::time::Duration;

use super::goals::{Goal, Row};
use super::{Contender, Context, LoadReport};
use crate::bench::bench_clients::BenchClients;
use crate::bench::client::Client;
use crate::bench::peers::Kind;
use crate::bench::scenario::HANDSHAKES;
use xtask::error::Error;

const TOKEN: &str = "100 ms, one at a time; 30 offered a second";
const OFFERED_RATE: f64 = 30.0;

/// Handshakes per second with the other site, whose key is in the engines.
const SOFTWARE_RATE: f64 = 20.0;

/// The load is long, because the queue takes a moment to fill and to drain.
const SECONDS: u16 = 20;

/// Time for the client with the open connection to complete its handshake before the load begins.
const HEAD_START: Duration = Duration::from_secs(1);

struct Outcome {
    load: LoadReport,
    signatures_per_handshake: f64,
    open_connection_p99_ms: Option<f64>,
    software_key_p99_ms: Option<f64>,
}

pub(super) fn measure(context: &Context<'_>) -> Result<Vec<Row>, Error> {
    let testbed = context.testbed()?;
    let settings = testbed.settings();
    let client = context.client(&settings)?;
    let ours = overload(context, &client, Contender::ours(1, 1, &settings)?)?;
    let nginx = overload(context, &client, Contender::nginx(&settings)?)?;
    let row = |measurement, select: fn(&Outcome) -> Option<f64>, goal| {
        Row::new(TOKEN, measurement, select(&ours), select(&nginx)).with_goal(goal)
    };
    Ok(vec![
        row("handshakes a second", |outcome| Some(outcome.load.rate), Goal::AtLeast(9.5)),
        row(
            "signatures per handshake",
            |outcome| Some(outcome.signatures_per_handshake),
            Goal::AtMost(1.02),
        ),
        // No goal: the excess clients are not refused, and wait until they give up.
        Row::new(
            TOKEN,
            "slowest failure, ms",
            Some(ours.load.slowest_failure_ms),
            Some(nginx.load.slowest_failure_ms),
        ),
        row(
            "p99 on an open connection, ms",
            |outcome| outcome.open_connection_p99_ms,
            Goal::AtMost(5.0),
        ),
        row(
            "p99 with a software key, ms",
            |outcome| outcome.software_key_p99_ms,
            Goal::AtMost(5.0),
        ),
    ])
}

fn overload(
    context: &Context<'_>,
    client: &Client<'_>,
    mut server: Contender,
) -> Result<Outcome, Error> {
    let [device_site, software_site, _] = &HANDSHAKES;
    server.set_faults("C_Sign delay 100\nC_Sign concurrency 1");
    let clients = BenchClients { programs: context.programs, cores: context.cores };
    let arguments = ["--seconds", &SECONDS.to_string(), "--per-second", "50"];
    let mut bystander = clients.start_client(&server.peer, "bystander", &arguments)?;
    sleep(HEAD_START);

    let signatures_before = server.tokens[0].device.calls("C_Sign");
    let load = client.start_at_rate(device_site, &mut server.peer, OFFERED_RATE, SECONDS)?;
    // nginx has only the token's site.
    let software = (server.peer.kind() == Kind::Ours)
        .then(|| client.start_at_rate(software_site, &mut server.peer, SOFTWARE_RATE, SECONDS))
        .transpose()?;
    let load = LoadReport::await_end(load)?;
    let signatures = server.tokens[0].device.calls("C_Sign") - signatures_before;
    let signatures = f64::from(u32::try_from(signatures).unwrap_or(u32::MAX));
    let software = software.map(LoadReport::await_end).transpose()?;

    // A client that loses requests, or gives up, has no meaningful percentile.
    server.set_faults("");
    let bystander = bystander.report().ok().filter(|report| report["failed"] == 0);
    Ok(Outcome {
        signatures_per_handshake: signatures / load.handshakes.max(1.0),
        load,
        open_connection_p99_ms: bystander.and_then(|report| report["p99-ms"].as_f64()),
        software_key_p99_ms: software
            .filter(|load| load.failed == 0.0)
            .map(|load| load.latency_ms.p99),
    })
}
