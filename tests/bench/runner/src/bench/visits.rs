//! `cargo xtask bench visits`: compares whole visits, server-sent events and other work that does
//! not keep a server busy on warm connections.

use std::path::Path;

use super::Bench;
use super::client::Client;
use super::cores::Cores;
use super::origin::Origin;
use super::peers::{Settings, Testbed};
use super::scenario::{Driver, Scenario};
use super::traffic;
use super::upstream::Upstream;
use xtask::error::Error;

pub(super) fn run(
    bench: &Bench,
    scenarios: &[&Scenario],
    programs: &Path,
    root: &Path,
    cores: &Cores,
) -> Result<(), Error> {
    let mut results = bench.empty_results(root);
    for scenario in scenarios {
        let comparison = with_settings(scenario, programs, cores, |settings| {
            let client =
                Client::new(programs, settings.scratch, bench.concurrency_or_default(), cores)?;
            bench.comparison(scenario, &client, &mut bench.start_servers(settings)?)
        })?;
        results.comparisons.push(comparison);
    }
    traffic::print_summary(scenarios, &results.comparisons);
    for path in results.write("visits", &bench.report_directory(root))? {
        println!("written: {}", path.display());
    }
    Ok(())
}

/// Calls `measure` with the scenario's settings, on a new testbed with the upstream that it needs.
pub(super) fn with_settings<T>(
    scenario: &Scenario,
    programs: &Path,
    cores: &Cores,
    measure: impl FnOnce(&Settings<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let testbed = Testbed::new(programs, cores)?;
    let settings = testbed.settings().for_traffic(scenario);
    if !matches!(scenario.driver, Driver::Events { .. }) {
        return measure(&settings);
    }
    let origin = cores.pinned_to_client_core(|| Ok(Origin::start()?))?;
    measure(&Settings { upstream: &Upstream::at(origin.address), sends_events: true, ..settings })
}
