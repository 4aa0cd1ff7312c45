//! `cargo xtask bench routes`: counts the instructions of a request to a site with 10 routes and to
//! one with 1,000.

use std::path::Path;

use super::cores::Cores;
use super::instructions;
use super::peers::{Settings, Testbed};
use super::scenario::Site;
use xtask::error::Error;

const ROUTE_COUNTS: [usize; 2] = [10, 1_000];

/// The goal for the ratio of the two counts.
const MAX_RATIO: f64 = 2.0;

/// In the mixed configuration, one in this many routes has a suffix or a pattern.
const PATTERN_INTERVAL: usize = 5;

pub(super) fn run(programs: &Path, cores: &Cores) -> Result<(), Error> {
    let [few, many] = ROUTE_COUNTS;
    println!("| routes | request matches | {few} routes | {many} routes | ratio | goal |");
    println!("|---|---|---|---|---|---|");
    for (name, has_patterns) in [("prefixes", false), ("prefixes and patterns", true)] {
        let few = measure(programs, cores, few, has_patterns)?;
        let many = measure(programs, cores, many, has_patterns)?;
        for ((matched, few), (_, many)) in few.into_iter().zip(many) {
            let ratio = many as f64 / few.max(1) as f64;
            let verdict = if ratio <= MAX_RATIO { "met" } else { "MISSED" };
            println!(
                "| {name} | {matched} | {few} | {many} | {ratio:.2} | {MAX_RATIO}: {verdict} |"
            );
        }
    }
    Ok(())
}

/// Returns the instructions per HTTP/1.1 request for each kind of route that it can match. The
/// requests match the last routes, which is the worst case for a linear search.
fn measure(
    programs: &Path,
    cores: &Cores,
    count: usize,
    has_patterns: bool,
) -> Result<Vec<(&'static str, u64)>, Error> {
    let tables: String = (0..count).map(|index| route_table(index, has_patterns)).collect();
    // The upstream only has `/small`, so each route replaces the requested path by it.
    let mut requests = vec![
        ("a prefix", format!("/services/{:04}/small", count - 2)),
        ("no route", "/small".to_owned()),
    ];
    if has_patterns {
        requests.push(("a pattern", format!("/services/{:04}/small", count - 1)));
    }
    let testbed = Testbed::new(programs, cores)?;
    let settings = Settings { routes: &tables, ..testbed.settings() };
    let (names, paths): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
    Ok(names.into_iter().zip(instructions::per_request(&settings, &paths)?).collect())
}

fn route_table(index: usize, has_patterns: bool) -> String {
    let path = format!("/services/{index:04}");
    let position = index + 1;
    let condition = if !has_patterns || !position.is_multiple_of(PATTERN_INTERVAL) {
        String::new()
    } else if position.is_multiple_of(2 * PATTERN_INTERVAL) {
        format!("pattern = '^{path}/[a-z]+$'\n")
    } else {
        format!("suffix = ['.x{index}']\n")
    };
    let site = Site::P256.host();
    format!("[[route]]\nsite = '{site}'\npath = '{path}'\nstrip-prefix = true\n{condition}")
}
