//! `cargo xtask bench latency`: compares the p99 of servers or builds at the same rate.

use std::iter::zip;
use std::path::Path;

use super::Bench;
use super::client::Client;
use super::cores::Cores;
use super::interval::Interval;
use super::peers::Testbed;
use super::results::median;
use super::scenario::Scenario;
use xtask::error::Error;

/// Fraction of the slowest server's maximum rate at which all are compared.
const LOAD_FRACTION: f64 = 0.6;

pub(super) fn run(
    bench: &Bench,
    scenarios: &[&Scenario],
    programs: &Path,
    cores: &Cores,
) -> Result<(), Error> {
    for scenario in scenarios {
        let testbed = Testbed::new(programs, cores)?;
        let settings = testbed.settings().for_traffic(scenario);
        let client =
            Client::new(programs, settings.scratch, bench.concurrency_or_default(), cores)?;
        let mut servers = Vec::new();
        let mut rate = f64::INFINITY;
        for mut peer in bench.start_servers(&settings)? {
            client.warm_up(scenario, &mut peer)?;
            let maximum = client.measure(scenario, &mut peer, bench.seconds)?.per_second;
            rate = rate.min(maximum * LOAD_FRACTION);
            servers.push((peer, Vec::new()));
        }
        let mut order: Vec<_> = servers.iter_mut().collect();
        for _ in 0..bench.rounds {
            for (peer, p99s) in &mut order {
                p99s.push(client.p99_ms_at_rate(scenario, peer, rate, bench.seconds)?);
            }
            order.reverse();
        }
        let ours = &servers[0].1;
        println!("{} at {rate:.0} a second: p99 {:.2} ms", scenario.name, median(ours.clone()));
        for (peer, theirs) in &servers[1..] {
            let ratios: Vec<_> = zip(ours, theirs).map(|(ours, theirs)| ours / theirs).collect();
            let interval = Interval::of_median(ratios.clone());
            println!("  {:.2} ({interval}) times the p99 of {}", median(ratios), peer.name());
        }
    }
    Ok(())
}
