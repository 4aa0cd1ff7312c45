//! Measures the rate of completed RSA handshakes while more are offered than the proxy can serve.
//! The client's core could not offer three times the rate of P-256 handshakes.

use std::path::Path;

use serde::Serialize;

use crate::bench::Bench;
use crate::bench::client::Client;
use crate::bench::cores::Cores;
use crate::bench::interval::Interval;
use crate::bench::peers::{Cluster, Kind, Peer, Testbed};
use crate::bench::results::{median, write_json};
use crate::bench::scenario::HANDSHAKES;
use crate::bench::tail::find_peer;
use xtask::error::Error;

/// The offered rates, as multiples of the proxy's peak.
const FACTORS: [f64; 2] = [1.2, 3.0];

/// Duration of the closed loop that measures the peak, in seconds.
const PEAK_SECONDS: u16 = 2;

/// The goals: the share of the peak that remains, and the maximum share of duplicate signatures.
const PEAK_GOAL: f64 = 0.95;
const DUPLICATES_GOAL: f64 = 0.01;

/// One round at one factor.
#[derive(Serialize)]
struct Round {
    factor: f64,
    peak_per_second: f64,
    ours: Outcome,
    haproxy: Outcome,
}

#[derive(Serialize)]
struct Outcome {
    /// Completed handshakes per second, from the first offered to the last finished.
    per_second: f64,
    failed: f64,
    p50_ms: f64,
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    let scenario = &HANDSHAKES[1];
    let testbed = Testbed::new(programs, cores)?;
    let settings = testbed.settings();
    let mut peers = Peer::start_all(&settings, bench.haproxy.as_deref())?;
    let haproxy = if bench.haproxy.is_some() { Kind::GivenHaproxy } else { Kind::Haproxy };
    let client = Client::new(programs, settings.scratch, bench.concurrency_or_default(), cores)?;
    let mut rounds = Vec::new();
    for number in 1..=bench.rounds {
        for factor in FACTORS {
            let ours = find_peer(&mut peers, Kind::Ours)?;
            let peak_per_second = client.measure(scenario, ours, PEAK_SECONDS)?.per_second;
            let mut offer = |kind| {
                let peer = find_peer(&mut peers, kind)?;
                let (load, failed) =
                    client.overload(scenario, peer, factor * peak_per_second, bench.seconds)?;
                let per_second = load.completed / load.seconds;
                let p50_ms = load.latency.map_or(0.0, |latency| latency.p50_ms);
                println!(
                    "round {number}  {factor} × {peak_per_second:.0}  {:<20} {per_second:>6.0} per \
                     second, {failed:.0} failed, median {p50_ms:.0} ms",
                    peer.name()
                );
                Ok::<_, Error>(Outcome { per_second, failed, p50_ms })
            };
            let ours = offer(Kind::Ours)?;
            rounds.push(Round { factor, peak_per_second, ours, haproxy: offer(haproxy)? });
        }
    }
    for factor in FACTORS {
        let report = |name: &str, goal: f64, other: fn(&Round) -> f64| {
            let selected = rounds.iter().filter(|round| round.factor == factor);
            let ratios: Vec<_> =
                selected.map(|round| round.ours.per_second / other(round)).collect();
            let interval = Interval::of_median(ratios.clone());
            let ratio = median(ratios);
            let verdict = verdict(ratio >= goal);
            println!(
                "at {factor} times capacity: {ratio:.2} of {name} ({interval}); {goal}: {verdict}"
            );
        };
        report("the proxy's peak", PEAK_GOAL, |round| round.peak_per_second);
        report(haproxy.name(), 1.0, |round| round.haproxy.per_second);
    }
    let duplicates = duplicate_share(&Cluster::from_settings(&settings))?;
    let verdict = verdict(duplicates < DUPLICATES_GOAL);
    println!("duplicate signatures: {:.2}%; under 1%: {verdict}", duplicates * 100.0);
    let report = serde_json::json!({ "rounds": rounds, "duplicates": duplicates });
    write_json(&bench.report_directory(root), "overload-patient", &report)
}

/// Returns the share of signatures that were requested from a second engine.
fn duplicate_share(cluster: &Cluster) -> Result<f64, Error> {
    let counter = |name: &str| cluster.proxy_metric(&format!("{name}_total"));
    Ok((counter("hedges")? + counter("failovers")?) / counter("signatures")?)
}

fn verdict(is_met: bool) -> &'static str {
    if is_met { "met" } else { "NOT met" }
}
