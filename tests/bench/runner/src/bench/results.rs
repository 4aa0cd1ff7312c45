//! The results of all rounds, their medians and ratios, and the files in which they are stored.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use time::OffsetDateTime;
use time::macros::format_description;

use super::client::LoadResult;
use super::html;
use super::interval::Interval;
use super::machine::Machine;
use super::peers::{Kind, Peer};
use super::scenario::Scenario;
use super::tail::Tail;
use xtask::error::Error;

/// The shortest round whose p99 is compared. wrk delays its first requests by some 20 ms while it
/// completes its other handshakes, which must be well below 1 % of the round.
const MIN_P99_SECONDS: u16 = 10;

/// The results of one run of the benchmark.
#[derive(Debug, Serialize)]
pub(crate) struct Results {
    #[serde(rename = "when")]
    pub(crate) timestamp: String,
    pub(crate) machine: Machine,
    pub(crate) rounds: u16,
    pub(crate) seconds: u16,
    /// Maximum number of concurrent handshakes.
    pub(crate) concurrency: u16,
    pub(crate) comparisons: Vec<Comparison>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tail: Option<Tail>,
}

/// The results of one scenario.
#[derive(Debug, Serialize)]
pub(crate) struct Comparison {
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) servers: Vec<ServerResults>,
    pub(crate) ratios: Vec<Ratio>,
}

/// The results of one server in each round.
#[derive(Debug, Serialize)]
pub(crate) struct ServerResults {
    pub(crate) kind: Kind,
    pub(crate) name: &'static str,
    pub(crate) version: String,
    pub(crate) processes: usize,
    pub(crate) threads: usize,
    /// The length of the response body, if the scenario compresses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) compressed_bytes: Option<usize>,
    pub(crate) rounds: Vec<Measurement>,
}

/// The result of one server in one round.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Measurement {
    /// The number of handshakes, requests or megabytes, depending on the scenario's unit.
    #[serde(rename = "done")]
    pub(crate) completed: f64,
    pub(crate) per_second: f64,
    pub(crate) cpu_seconds: f64,
    pub(crate) per_cpu_second: f64,
    /// `cpu_seconds`, broken down by program.
    pub(crate) parts: Vec<ProgramCpuTime>,
    pub(crate) latency: Option<Latency>,
}

/// The CPU time of one program of a server.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ProgramCpuTime {
    pub(crate) program: &'static str,
    pub(crate) cpu_seconds: f64,
}

/// Latencies in milliseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Latency {
    pub(crate) p50_ms: f64,
    pub(crate) p90_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) p999_ms: f64,
}

/// Our work per CPU-second divided by that of another server in the same round.
#[derive(Debug, Serialize)]
pub(crate) struct Ratio {
    /// The name of the other server.
    pub(crate) to: &'static str,
    pub(crate) goal: Option<f64>,
    pub(crate) median: f64,
    pub(crate) interval: Interval,
    #[serde(rename = "least")]
    pub(crate) min: f64,
    #[serde(rename = "most")]
    pub(crate) max: f64,
}

impl Measurement {
    /// Creates a measurement from two results of [`Peer::cpu_times`].
    pub(crate) fn between(
        load: &LoadResult,
        before: &[(&'static str, Duration)],
        after: &[(&'static str, Duration)],
    ) -> Self {
        let parts = std::iter::zip(before, after)
            .map(|(&(name, before), (_, after))| (name, after.saturating_sub(before)));
        Self::new(load, parts.collect())
    }

    pub(crate) fn new(load: &LoadResult, parts: Vec<(&'static str, Duration)>) -> Self {
        let cpu_seconds = parts.iter().map(|(_, cpu)| cpu.as_secs_f64()).sum::<f64>();
        let rate = |seconds: f64| if seconds > 0.0 { load.completed / seconds } else { 0.0 };
        Self {
            completed: round(load.completed, 1),
            per_second: round(rate(load.seconds), 1),
            cpu_seconds: round(cpu_seconds, 4),
            per_cpu_second: round(rate(cpu_seconds), 1),
            parts: parts
                .into_iter()
                .map(|(program, cpu)| ProgramCpuTime {
                    program,
                    cpu_seconds: round(cpu.as_secs_f64(), 4),
                })
                .collect(),
            latency: load.latency,
        }
    }
}

impl ServerResults {
    /// Compares within each round, where both servers ran under the same conditions.
    pub(crate) fn ratios_to(&self, other: &Self) -> Vec<f64> {
        std::iter::zip(&self.rounds, &other.rounds)
            .filter(|(_, theirs)| theirs.per_cpu_second > 0.0)
            .map(|(ours, theirs)| ours.per_cpu_second / theirs.per_cpu_second)
            .collect()
    }

    pub(crate) fn per_cpu_second(&self) -> f64 {
        self.median_of(|measurement| Some(measurement.per_cpu_second)).unwrap_or_default()
    }

    /// `None` if no round has this value.
    pub(crate) fn median_of(&self, select: impl Fn(&Measurement) -> Option<f64>) -> Option<f64> {
        let values: Vec<f64> = self.rounds.iter().filter_map(select).collect();
        (!values.is_empty()).then(|| median(values))
    }

    /// Returns each program's CPU-microseconds per unit of work.
    pub(crate) fn costs(&self) -> Vec<(&'static str, f64)> {
        let Some(first) = self.rounds.first() else { return Vec::new() };
        (0..first.parts.len())
            .map(|index| {
                let cost = |measurement: &Measurement| {
                    measurement
                        .parts
                        .get(index)
                        .filter(|_| measurement.completed > 0.0)
                        .map(|part| part.cpu_seconds * 1e6 / measurement.completed)
                };
                (first.parts[index].program, self.median_of(cost).unwrap_or_default())
            })
            .collect()
    }
}

impl Comparison {
    pub(crate) fn new<'a>(scenario: &Scenario, peers: impl Iterator<Item = &'a Peer>) -> Self {
        let servers = peers
            .map(|peer| {
                let (processes, threads) = peer.count_processes().unwrap_or_default();
                let kind = peer.kind();
                let name = peer.name();
                let version = peer.version().to_owned();
                ServerResults {
                    kind,
                    name,
                    version,
                    processes,
                    threads,
                    compressed_bytes: None,
                    rounds: Vec::new(),
                }
            })
            .collect();
        let name = scenario.name;
        let title = scenario.title;
        let unit = scenario.unit.name();
        Self { name, title, unit, servers, ratios: Vec::new() }
    }

    /// Adds a server's result for one round, and updates the ratios.
    pub(crate) fn add(&mut self, scenario: &Scenario, kind: Kind, measurement: Measurement) {
        if let Some(server) = self.servers.iter_mut().find(|server| server.kind == kind) {
            server.rounds.push(measurement);
        }
        self.ratios = ratios(scenario, &self.servers);
    }

    /// Formats a table for the terminal.
    pub(crate) fn table(&self) -> String {
        let mut text = format!(
            "{}\n{:<28} {:>14} {:>18} {:>10} {:>12} {:>12}\n",
            self.title, self.unit, "per CPU-second", "95% interval", "per second", "p50", "p99"
        );
        for server in &self.servers {
            let latency = |select: fn(&Latency) -> f64| {
                let median =
                    server.median_of(|measurement| measurement.latency.as_ref().map(select));
                median.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.2} ms"))
            };
            let rates = server.rounds.iter().map(|measurement| measurement.per_cpu_second);
            let _ = writeln!(
                text,
                "{:<28} {:>14.0} {:>18} {:>10.0} {:>12} {:>12}",
                server.name,
                server.per_cpu_second(),
                format!("{:.0}", Interval::of_median(rates.collect())),
                server.median_of(|measurement| Some(measurement.per_second)).unwrap_or_default(),
                latency(|latency| latency.p50_ms),
                latency(|latency| latency.p99_ms)
            );
            let costs = server.costs();
            if costs.len() > 1 {
                for (program, micros) in costs {
                    let _ = writeln!(text, "  {program}: {micros:.0} µs of CPU time each");
                }
            }
            if let Some(bytes) = server.compressed_bytes {
                let _ = writeln!(text, "  compresses to {bytes} bytes");
            }
        }
        for Ratio { to, goal, median, interval, .. } in &self.ratios {
            let _ = write!(text, "{median:.2} times {to} ({interval})");
            let verdict = match goal {
                Some(goal) if median >= goal => format!(": the goal of {goal:.2} is met"),
                Some(goal) => format!(": BELOW the goal of {goal:.2}"),
                None => String::new(),
            };
            text.push_str(&verdict);
            text.push('\n');
        }
        if let [_, baseline, peers @ ..] = &self.servers[..]
            && baseline.kind == Kind::Baseline
        {
            for peer in peers {
                let ratios = baseline.ratios_to(peer);
                let interval = Interval::of_median(ratios.clone());
                let ratio = median(ratios);
                let _ = writeln!(text, "baseline: {ratio:.2} times {} ({interval})", peer.name);
            }
        }
        text
    }

    /// Compares our p99 with nginx's in the same rounds of `seconds` each. `goal` is the maximum
    /// ratio.
    pub(crate) fn p99_verdict(&self, goal: f64, seconds: u16) -> Option<String> {
        if seconds < MIN_P99_SECONDS {
            return Some(format!(
                "p99 is not compared, because it includes the handshakes: use --seconds \
                 {MIN_P99_SECONDS}"
            ));
        }
        let [ours, nginx] = [Kind::Ours, Kind::Nginx]
            .map(|kind| self.servers.iter().find(|server| server.kind == kind));
        let per_round: Vec<f64> = std::iter::zip(&ours?.rounds, &nginx?.rounds)
            .map(|(ours, nginx)| Some(ours.latency?.p99_ms / nginx.latency?.p99_ms))
            .collect::<Option<_>>()?;
        let interval = Interval::of_median(per_round.clone());
        let ratio = median(per_round);
        let verdict = if ratio <= goal { "is met" } else { "is MISSED" };
        Some(format!(
            "p99: {ratio:.2} times nginx's ({interval}): the goal of at most {goal:.2} {verdict}"
        ))
    }
}

impl Results {
    /// Writes the results as a timestamped JSON file and as an HTML page. Returns both paths.
    pub(crate) fn write(&self, benchmark: &str, directory: &Path) -> Result<[PathBuf; 2], Error> {
        std::fs::create_dir_all(directory).map_err(Error::file(directory))?;
        let json =
            directory.join(format!("{benchmark}-{}.json", self.timestamp.replace([':', '-'], "")));
        let page = directory.join(format!("{benchmark}.html"));
        let mut text = serde_json::to_string_pretty(self).map_err(std::io::Error::from)?;
        text.push('\n');
        std::fs::write(&json, text).map_err(Error::file(&json))?;
        std::fs::write(&page, html::page(self, benchmark)).map_err(Error::file(&page))?;
        Ok([json, page])
    }
}

/// Writes the results of a benchmark that has no HTML page.
pub(super) fn write_json(
    directory: &Path,
    name: &str,
    report: &impl Serialize,
) -> Result<(), Error> {
    std::fs::create_dir_all(directory).map_err(Error::file(directory))?;
    let file = directory.join(format!("{name}.json"));
    let text = serde_json::to_string_pretty(report).map_err(std::io::Error::from)?;
    std::fs::write(&file, text + "\n").map_err(Error::file(&file))?;
    println!("written: {}", file.display());
    Ok(())
}

fn ratios(scenario: &Scenario, servers: &[ServerResults]) -> Vec<Ratio> {
    let Some((ours, others)) = servers.split_first() else { return Vec::new() };
    others
        .iter()
        .filter_map(|other| {
            let per_round = ours.ratios_to(other);
            let min = per_round.iter().copied().reduce(f64::min)?;
            let max = per_round.iter().copied().reduce(f64::max)?;
            Some(Ratio {
                to: other.name,
                goal: scenario.goal(other.kind),
                interval: Interval::of_median(per_round.clone()),
                median: round(median(per_round), 3),
                min: round(min, 3),
                max: round(max, 3),
            })
        })
        .collect()
}

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => 0.0,
        length if length % 2 == 1 => values[length / 2],
        length => f64::midpoint(values[length / 2 - 1], values[length / 2]),
    }
}

pub(super) fn round(value: f64, digits: i32) -> f64 {
    let scale = 10_f64.powi(digits);
    (value * scale).round() / scale
}

pub(super) fn now() -> String {
    let format = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second]Z");
    OffsetDateTime::now_utc().format(format).unwrap_or_default()
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::Value;

    use super::super::scenario::HANDSHAKES;
    use super::*;

    pub(crate) fn sample() -> Results {
        let measurement = |per_cpu_second: f64| Measurement {
            completed: 100.0,
            per_second: per_cpu_second,
            cpu_seconds: 1.0,
            per_cpu_second,
            parts: vec![
                ProgramCpuTime { program: "proxy", cpu_seconds: 0.75 },
                ProgramCpuTime { program: "engine", cpu_seconds: 0.25 },
            ],
            latency: Some(Latency { p50_ms: 3.0, p90_ms: 5.0, p99_ms: 9.0, p999_ms: 12.0 }),
        };
        let server = |kind: Kind, rates: [f64; 3]| ServerResults {
            kind,
            name: kind.name(),
            version: "1 <2>".to_owned(),
            processes: 1,
            threads: 1,
            compressed_bytes: None,
            rounds: rates.map(measurement).to_vec(),
        };
        let servers = vec![
            server(Kind::Ours, [4500.0, 4600.0, 4400.0]),
            server(Kind::InProcess, [5000.0, 5000.0, 5000.0]),
            server(Kind::Nginx, [2500.0, 2000.0, 2200.0]),
        ];
        let scenario = &HANDSHAKES[0];
        Results {
            timestamp: "2026-01-02T03:04:05Z".to_owned(),
            machine: super::super::machine::describe(Path::new("/")),
            rounds: 3,
            seconds: 1,
            concurrency: 16,
            comparisons: vec![Comparison {
                name: scenario.name,
                title: scenario.title,
                unit: scenario.unit.name(),
                ratios: ratios(scenario, &servers),
                servers,
            }],
            tail: None,
        }
    }

    #[test]
    fn ratios_compare_results_of_the_same_round() {
        let results = sample();
        let comparison = &results.comparisons[0];
        let [in_process, nginx] = &comparison.ratios[..] else { panic!("two others") };
        assert_eq!((in_process.min, in_process.median, in_process.max), (0.88, 0.9, 0.92));
        assert_eq!((nginx.min, nginx.median, nginx.max), (1.8, 2.0, 2.3));
        let table = comparison.table();
        assert!(
            table.contains(
                "0.90 times the same, key in process (0.88 to 0.92): BELOW the goal of 1.00"
            ),
            "{table}"
        );
    }

    #[test]
    fn the_baseline_is_compared_directly_with_each_peer() {
        let mut comparison = sample().comparisons.remove(0);
        assert!(!comparison.table().contains("baseline:"));
        comparison.servers[1].kind = Kind::Baseline;
        let table = comparison.table();
        let expected = format!("baseline: 2.27 times {} (2.00 to 2.50)", Kind::Nginx.name());
        assert!(table.contains(&expected), "{table}");
        assert!(table.contains("  engine: 2500 µs"), "{table}");
    }

    #[test]
    fn the_p99_is_compared_only_for_long_rounds() {
        let mut comparison = sample().comparisons.remove(0);
        for (round, p99_ms) in comparison.servers[0].rounds.iter_mut().zip([9.0, 27.0, 18.0]) {
            round.latency.as_mut().unwrap().p99_ms = p99_ms;
        }
        let verdict = |goal, seconds| comparison.p99_verdict(goal, seconds).unwrap();
        assert_eq!(
            verdict(1.5, 10),
            "p99: 2.00 times nginx's (1.00 to 3.00): the goal of at most 1.50 is MISSED"
        );
        assert!(verdict(2.0, 10).ends_with("is met"));
        assert!(verdict(2.0, 1).ends_with("use --seconds 10"));
    }

    #[test]
    fn costs_are_per_unit_of_work() {
        let costs = sample().comparisons[0].servers[0].costs();
        assert_eq!(costs, [("proxy", 7500.0), ("engine", 2500.0)]);
    }

    #[test]
    fn results_are_written_as_json_and_html() {
        let directory = tempfile::tempdir().unwrap();
        let [json, page] = sample().write("handshakes", directory.path()).unwrap();
        assert!(json.ends_with("handshakes-20260102T030405Z.json"));
        let saved: Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
        assert_eq!(saved["comparisons"][0]["servers"][2]["rounds"][1]["per_cpu_second"], 2000.0);
        assert!(page.exists());
    }

    #[test]
    fn median_of_zero_one_and_two_values() {
        assert_eq!((median(vec![]), median(vec![2.0]), median(vec![3.0, 1.0])), (0.0, 2.0, 2.0));
    }
}
