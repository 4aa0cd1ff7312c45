//! `cargo xtask bench traffic`: compares the requests that browsers send with the faster peer.
//!
//! Each server has its own client, which is suspended while another server has its turn. So the
//! turns can be short, and contain no handshakes, which would favor this proxy. The upstream counts
//! the requests of each turn, and the clients report failures at the end.

use std::iter::zip;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::Bench;
use super::bench_clients::BenchClients;
use super::client::{self, Client, LoadResult};
use super::cores::Cores;
use super::interval::Interval;
use super::peers::{Kind, Peer, Testbed};
use super::results::{Comparison, Measurement, ServerResults, median};
use super::scenario::Scenario;
use super::upstream::Upstream;
use xtask::error::Error;
use xtask::process::{HelperProgram, output_of};

const TURN: Duration = Duration::from_millis(250);

/// A server that uses less than a tenth of this interval has finished its requests.
const IDLE_INTERVAL: Duration = Duration::from_millis(10);
const MAX_IDLE_POLLS: usize = 100;

const WARM_UP: Duration = Duration::from_millis(400);
const WARM_UP_PER_CONNECTION: Duration = Duration::from_millis(3);

const PEERS: &[Kind] = &[Kind::Nginx, Kind::Haproxy, Kind::GivenHaproxy];

pub(super) fn run(
    bench: &Bench,
    scenarios: &[&Scenario],
    programs: &Path,
    root: &Path,
    cores: &Cores,
) -> Result<(), Error> {
    // Child processes inherit the limit.
    keycore_files::raise_open_files(u64::MAX);
    let mut results = bench.empty_results(root);
    for scenario in scenarios {
        // A new testbed for each scenario also keeps the access logs small.
        let testbed = Testbed::new(programs, cores)?;
        let settings = testbed.settings().for_traffic(scenario);
        let client =
            Client::new(programs, settings.scratch, bench.concurrency_or_default(), cores)?;
        let mut peers = bench.start_servers(&settings)?;
        let _idle = open_idle_connections(scenario, &peers, &BenchClients { programs, cores })?;
        let time = Duration::from_secs(bench.seconds.into()) * bench.rounds.into();
        let mut comparison = compare(scenario, &client, &mut peers, settings.upstream, time)?;
        if scenario.is_compressed() {
            for (server, peer) in zip(&mut comparison.servers, &peers) {
                server.compressed_bytes = Some(compressed_len(scenario, peer, settings.scratch)?);
            }
        }
        println!("{}", comparison.table());
        results.comparisons.push(comparison);
    }
    print_summary(scenarios, &results.comparisons);
    for path in results.write("traffic", &bench.report_directory(root))? {
        println!("written: {}", path.display());
    }
    Ok(())
}

/// Opens the scenario's idle connections to each server. Dropping the result closes them.
fn open_idle_connections(
    scenario: &Scenario,
    peers: &[Peer],
    clients: &BenchClients<'_>,
) -> Result<Vec<HelperProgram>, Error> {
    let mut holders = Vec::new();
    if scenario.idle_connections() == 0 {
        return Ok(holders);
    }
    let count = scenario.idle_connections().to_string();
    for peer in peers {
        let mut holder = clients.start_client(peer, "idle", &["--count", &count])?;
        holder.read_line()?;
        holders.push(holder);
    }
    Ok(holders)
}

/// Measures each server for about `time` in total.
fn compare(
    scenario: &Scenario,
    client: &Client<'_>,
    peers: &mut [Peer],
    upstream: &Upstream,
    time: Duration,
) -> Result<Comparison, Error> {
    let mut comparison = Comparison::new(scenario, peers.iter());
    let warm_up = WARM_UP + WARM_UP_PER_CONNECTION * scenario.connections().into();
    let deadline = Instant::now() + (warm_up + TURN + time) * peers.len() as u32;
    let mut turns = Vec::new();
    for peer in peers {
        let seconds = deadline.saturating_duration_since(Instant::now()).as_secs() + 1;
        let load = client.start_requests(scenario, peer, seconds)?;
        sleep(warm_up);
        load.signal(Signal::STOP)?;
        turns.push((peer, load));
    }
    // The order is fixed, so that all servers pause equally long.
    'rounds: for number in 0_u32.. {
        let mut round = Vec::new();
        for (peer, load) in &turns {
            if Instant::now() + TURN > deadline {
                break 'rounds;
            }
            let before = peer.cpu_times()?;
            let first = upstream.requests()?;
            load.signal(Signal::CONT)?;
            sleep(TURN);
            load.signal(Signal::STOP)?;
            let after = cpu_times_when_idle(peer)?;
            // The upstream also counts the request for its count.
            let completed = (upstream.requests()? - first - 1) as f64;
            let result = LoadResult { completed, seconds: TURN.as_secs_f64(), latency: None };
            round.push((peer.kind(), Measurement::between(&result, &before, &after)));
        }
        // The first round wakes up connections that were idle during the other servers' warm-up.
        if number > 0 {
            for (kind, measurement) in round {
                comparison.add(scenario, kind, measurement);
            }
        }
    }
    for (peer, load) in turns {
        load.signal(Signal::CONT)?;
        client::requests(scenario, peer, &load.output()?, time.as_secs_f64())?;
        peer.check()?;
    }
    if comparison.ratios.is_empty() {
        return Err(Error::LoadReport("no round was completed; raise --rounds".to_owned()));
    }
    Ok(comparison)
}

fn cpu_times_when_idle(peer: &Peer) -> Result<Vec<(&'static str, Duration)>, Error> {
    let total = |times: &[(&str, Duration)]| times.iter().map(|(_, time)| time).sum::<Duration>();
    let mut times = peer.cpu_times()?;
    for _ in 0..MAX_IDLE_POLLS {
        let before = total(&times);
        sleep(IDLE_INTERVAL);
        times = peer.cpu_times()?;
        if total(&times) < before + IDLE_INTERVAL / 10 {
            break;
        }
    }
    Ok(times)
}

/// Returns the length of the scenario's response body. Fails if it is not in the gzip format.
fn compressed_len(scenario: &Scenario, peer: &Peer, scratch: &Path) -> Result<usize, Error> {
    let file = scratch.join("response");
    let mut curl = Command::new("curl");
    curl.args(["-sSf", "--http1.1", "--noproxy", "*", "--cacert"]).arg(peer.ca());
    curl.arg("-o").arg(&file).args(client::request_arguments(scenario, peer));
    output_of(curl)?;
    let body = std::fs::read(&file).map_err(Error::file(&file))?;
    if !body.starts_with(&[0x1f, 0x8b]) {
        return Err(Error::LoadReport(format!("{} did not compress its response", peer.name())));
    }
    Ok(body.len())
}

pub(super) fn print_summary(scenarios: &[&Scenario], comparisons: &[Comparison]) {
    for kinds in [PEERS, &[Kind::Baseline]] {
        println!("{}", summary(scenarios, comparisons, kinds));
    }
}

/// Lists the ratios to the fastest server of these kinds, and their geometric mean.
fn summary(scenarios: &[&Scenario], comparisons: &[Comparison], kinds: &[Kind]) -> String {
    let mut text = String::new();
    let mut tls_rows = Vec::new();
    for (scenario, Comparison { name, servers, .. }) in zip(scenarios, comparisons) {
        let others = servers.iter().filter(|server| kinds.contains(&server.kind));
        let ratio = |other: &ServerResults| median(servers[0].ratios_to(other));
        let Some(fastest) = others.min_by(|a, b| ratio(a).total_cmp(&ratio(b))) else { continue };
        let ratios = servers[0].ratios_to(fastest);
        let interval = Interval::of_median(ratios.clone());
        text += &format!("{name:<20} {:.2} ({interval}) times {}\n", ratio(fastest), fastest.name);
        if !scenario.is_plain() {
            tls_rows.push(ratios);
        }
    }
    let Some(rounds) = tls_rows.iter().map(Vec::len).min() else { return text };
    let mean = |select: &dyn Fn(&[f64]) -> f64| {
        (tls_rows.iter().map(|row| select(row).ln()).sum::<f64>() / tls_rows.len() as f64).exp()
    };
    let per_round: Vec<_> = (0..rounds).map(|round| mean(&|row| row[round])).collect();
    format!(
        "{text}geometric mean of the TLS rows: {:.2}; median of {rounds} rounds: {:.2} ({})\n",
        mean(&|row| median(row.to_vec())),
        median(per_round.clone()),
        Interval::of_median(per_round),
    )
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::sample;
    use super::super::scenario::{PLAIN, REQUESTS};
    use super::*;

    #[test]
    fn the_mean_uses_the_faster_peer_of_each_tls_row() {
        let mut rows = [(); 3].map(|()| sample().comparisons.remove(0));
        rows[1].servers[1].kind = Kind::Haproxy;
        let scenarios = [&REQUESTS[0], &REQUESTS[1], &PLAIN[0]];
        let text = summary(&scenarios, &rows, PEERS);
        assert!(text.contains("2.00 (1.80 to 2.30) times nginx"), "{text}");
        // The square root of 2.0 times 0.9.
        assert!(text.contains("TLS rows: 1.34;"), "{text}");
        assert_eq!(summary(&scenarios, &rows, &[Kind::Baseline]), "");
    }
}
