//! `cargo xtask bench instructions`: counts the instructions per operation in the proxy and the
//! engine with callgrind, and compares them with the baseline. Unlike times, the counts hardly vary
//! on a shared machine.
//!
//! Each operation is measured as the difference between a long and a short load, which excludes
//! one-time costs such as start-up and closing connections. Kernel instructions and waiting are not
//! counted either. callgrind doesn't support AVX-512, so on processors that have it, signatures
//! take another code path than usual.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hsm_hosts::tool::find;
use rustix::process::Pid;
use serde::{Deserialize, Serialize};

use super::client::{Client, h2load_command};
use super::cores::{Cores, version_of};
use super::peers::{Peer, Settings, Testbed};
use super::scenario::{
    self, BASIC_BROWSER, Driver, HYBRID_GROUP, PLAIN, Protocol, REQUESTS, Scenario, Site, VISITS,
};
use super::{Bench, select, visits};
use xtask::error::Error;
use xtask::process::output_of;
use xtask::tools;

/// Allowed change from the baseline. Scheduling and hash seeds cause less variation than this. A
/// large gain must be recorded, or its later loss would go unnoticed.
const TOLERANCE: RangeInclusive<f64> = -0.10..=0.05;

/// The path of the baseline in the repository.
const BASELINE: &str = "loadtest/instructions.json";

/// The operation that repeats the scenario `requests` with a `deny-file` of 100,000 networks.
const NETWORKS: &str = "requests-networks";

/// An operation, and the load that measures it.
struct Operation<'a> {
    name: &'static str,
    load: Load<'a>,
    /// Number of operations in the short load and in the long one.
    lengths: [u32; 2],
}

enum Load<'a> {
    Handshakes {
        site: Site,
        group: &'static str,
        resume: bool,
    },
    Requests {
        options: &'static [&'static str],
        path: &'a str,
    },
    /// The requests of a scenario of `traffic`, on one connection.
    Traffic(&'a Scenario),
    /// The visits or events of a scenario of `visits`.
    Browser(&'a Scenario),
}

static VISITS_ALONE: [Scenario; 2] = [
    Scenario {
        driver: scenario::visits(scenario::PAGE, Protocol::Http2, 1),
        site: Site::P256,
        ..VISITS[0]
    },
    Scenario { driver: Driver::Events { protocol: Protocol::Http2, connections: 4 }, ..VISITS[1] },
];

/// The options of h2load for HTTP/1.1.
const HTTP1: &[&str] = &["--h1", "-c", "1"];

/// The operations with default settings, and their names for `--scenario`.
const OPERATIONS: [(&str, Operation<'static>); 6] = [
    (
        "handshakes-hybrid",
        Operation {
            name: "full handshake, P-256, X25519MLKEM768",
            load: Load::Handshakes { site: Site::P256, group: HYBRID_GROUP, resume: false },
            lengths: [100, 400],
        },
    ),
    ("handshakes", Operation::handshakes("full handshake, P-256", Site::P256, false, [100, 400])),
    (
        "handshakes-rsa",
        Operation::handshakes("full handshake, RSA-2048", Site::Rsa2048, false, [20, 80]),
    ),
    ("resumed", Operation::handshakes("resumed handshake", Site::P256, true, [100, 400])),
    ("combined-log", Operation::requests("HTTP/1.1 request", HTTP1, "/small")),
    (
        "combined-log-http2",
        Operation::requests("HTTP/2 request, 32 streams", &["-c", "1", "-m", "32"], "/small"),
    ),
];

impl<'a> Operation<'a> {
    const fn handshakes(name: &'static str, site: Site, resume: bool, lengths: [u32; 2]) -> Self {
        Self { name, load: Load::Handshakes { site, group: "x25519", resume }, lengths }
    }

    const fn requests(name: &'static str, options: &'static [&'static str], path: &'a str) -> Self {
        Self { name, load: Load::Requests { options, path }, lengths: [200, 4200] }
    }

    fn traffic(scenario: &'a Scenario) -> Self {
        Self { name: scenario.name, load: Load::Traffic(scenario), lengths: [200, 2200] }
    }

    fn browser(scenario: &'a Scenario, lengths: [u32; 2]) -> Self {
        Self { name: scenario.name, load: Load::Browser(scenario), lengths }
    }

    /// Whether the same proxy can serve both operations.
    fn has_settings_of(&self, other: &Self) -> bool {
        match (&self.load, &other.load) {
            _ if [self.name, other.name].contains(&NETWORKS) => false,
            (Load::Traffic(a), Load::Traffic(b)) => {
                a.is_browser() == b.is_browser() && a.is_plain() == b.is_plain()
            }
            (Load::Traffic(_) | Load::Browser(_), _) | (_, Load::Traffic(_) | Load::Browser(_)) => {
                false
            }
            _ => true,
        }
    }
}

/// Instructions for each operation and program.
type InstructionCounts = BTreeMap<String, BTreeMap<String, u64>>;

/// The baseline, and the versions that it depends on.
#[derive(Debug, Serialize, Deserialize)]
struct Baseline {
    valgrind: String,
    compiler: String,
    operations: InstructionCounts,
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    let valgrind = tools::valgrind()?;
    let traffic = BASIC_BROWSER.iter().chain(&REQUESTS).chain(&PLAIN);
    let traffic = traffic.map(|scenario| (scenario.name, Operation::traffic(scenario)));
    let traffic = traffic
        .chain([(NETWORKS, Operation { name: NETWORKS, ..Operation::traffic(&REQUESTS[0]) })]);
    // With one client at a time, the counts don't depend on how the proxy batches work.
    let [visit, events] = VISITS_ALONE.each_ref();
    let browser = [Operation::browser(visit, [50, 250]), Operation::browser(events, [100, 2100])];
    let browser = browser.map(|operation| (operation.name, operation));
    let operations = OPERATIONS.into_iter().chain(traffic).chain(browser);
    let operations = select(operations.collect(), &bench.scenario)?;
    let instruction_counts = count_all(&operations, programs, cores)?;
    if let Some(baseline) = &bench.baseline {
        let before = count_all(&operations, baseline, cores)?;
        print!("\n{}", table(&before, &instruction_counts));
        return Ok(());
    }
    let path = root.join(BASELINE);
    let now = Baseline {
        valgrind: version_of(&valgrind, "--version"),
        compiler: version_of(Path::new("rustc"), "--version"),
        operations: instruction_counts,
    };
    if bench.accept {
        let text = serde_json::to_string_pretty(&now).map_err(std::io::Error::from)?;
        fs::write(&path, text + "\n").map_err(Error::file(&path))?;
        println!("written: {}", path.display());
        return Ok(());
    }
    let text = fs::read_to_string(&path).map_err(Error::file(&path))?;
    let before: Baseline = serde_json::from_str(&text).map_err(std::io::Error::from)?;
    print!("\n{}", table(&before.operations, &now.operations));
    if (&before.valgrind, &before.compiler) != (&now.valgrind, &now.compiler) {
        println!("\nthe baseline was measured with {} and {}", before.valgrind, before.compiler);
    }
    let regressions = regressions(&before.operations, &now.operations);
    if regressions.is_empty() {
        return Ok(());
    }
    Err(Error::Regression { baseline: path, regressions: regressions.join("; ") })
}

/// Measures the operations with the programs of one build.
fn count_all(
    operations: &[Operation<'_>],
    programs: &Path,
    cores: &Cores,
) -> Result<InstructionCounts, Error> {
    println!("{}", programs.display());
    // valgrind runs in another directory.
    let programs = &std::path::absolute(programs)?;
    let mut instruction_counts = InstructionCounts::new();
    let mut record = |name: &str, per_operation: BTreeMap<String, u64>| {
        let text: Vec<_> =
            per_operation.iter().map(|(program, count)| format!("{program} {count}")).collect();
        println!("{name}: {}", text.join(", "));
        instruction_counts.insert(name.to_owned(), per_operation);
    };
    for group in operations.chunk_by(Operation::has_settings_of) {
        if let [operation @ Operation { load: Load::Browser(scenario), .. }] = group {
            let per_operation = visits::with_settings(scenario, programs, cores, |settings| {
                Instrumented::start(settings, tools::valgrind()?)?.measure(operation, cores)
            })?;
            record(operation.name, per_operation);
            continue;
        }
        let testbed = Testbed::new(programs, cores)?;
        let settings = match group[0].load {
            Load::Traffic(scenario) => testbed.settings().for_traffic(scenario),
            _ => testbed.settings(),
        };
        let list = (group[0].name == NETWORKS).then(|| deny_list(&settings)).transpose()?;
        let settings = Settings { routes: list.as_deref().unwrap_or(settings.routes), ..settings };
        let mut instrumented = Instrumented::start(&settings, tools::valgrind()?)?;
        for operation in group {
            record(operation.name, instrumented.measure(operation, cores)?);
        }
    }
    Ok(instruction_counts)
}

/// Writes 100,000 networks around the client's address, and returns a table that denies them.
fn deny_list(settings: &Settings<'_>) -> Result<String, Error> {
    let path = settings.scratch.join("networks");
    let network = |index: u32| format!("{}/24\n", std::net::Ipv4Addr::from((index << 15) + 256));
    fs::write(&path, (0..100_000).map(network).collect::<String>()).map_err(Error::file(&path))?;
    Ok(format!("[site-defaults]\ndeny-file = {path:?}\n"))
}

/// Starts a proxy, and returns its instructions per HTTP/1.1 request for each of `paths`.
pub(super) fn per_request(settings: &Settings<'_>, paths: &[String]) -> Result<Vec<u64>, Error> {
    let cores = settings.cores;
    let mut instrumented = Instrumented::start(settings, tools::valgrind()?)?;
    let measure = |path: &String| {
        let counts = instrumented.measure(&Operation::requests("request", HTTP1, path), cores)?;
        Ok(counts.get("hsm-proxy").copied().unwrap_or_default())
    };
    paths.iter().map(measure).collect()
}

/// A proxy and an engine that run under callgrind.
struct Instrumented<'a> {
    peer: Peer,
    directory: PathBuf,
    programs: &'a Path,
}

impl<'a> Instrumented<'a> {
    fn start(settings: &Settings<'a>, valgrind: PathBuf) -> Result<Self, Error> {
        let settings =
            Settings { many_idle_connections: true, valgrind: Some(valgrind), ..*settings };
        let directory = settings.scratch.join("ours");
        Ok(Self { peer: Peer::ours(&settings)?, directory, programs: settings.programs })
    }

    /// Returns each program's instructions per operation.
    fn measure(
        &mut self,
        operation: &Operation<'_>,
        cores: &Cores,
    ) -> Result<BTreeMap<String, u64>, Error> {
        let [short, long] = operation.lengths;
        // The first run fills caches and pools.
        self.run_load(operation, short, cores)?;
        self.counts()?;
        self.run_load(operation, short, cores)?;
        let short_counts = self.counts()?;
        self.run_load(operation, long, cores)?;
        let long_counts = self.counts()?;
        self.peer.check()?;
        let per_operation = |(program, short_counts): (String, u64)| {
            let long_counts = long_counts.get(&program).copied().unwrap_or_default();
            (program, long_counts.saturating_sub(short_counts) / u64::from(long - short))
        };
        Ok(short_counts.into_iter().map(per_operation).collect())
    }

    fn run_load(&self, operation: &Operation<'_>, count: u32, cores: &Cores) -> Result<(), Error> {
        if let Load::Browser(scenario) = operation.load {
            let client = Client::new(self.programs, &self.directory, 1, cores)?;
            return match scenario.driver {
                Driver::Events { .. } => {
                    client.receive_events(scenario, &self.peer, count, || Ok(())).map(drop)
                }
                _ => client.visit(scenario, &self.peer, &format!("--count={count}")).map(drop),
            };
        }
        let count = count.to_string();
        let address = self.peer.address();
        let command = match operation.load {
            Load::Handshakes { site, group, resume } => {
                let mut command = Command::new(self.programs.join("hsm-loadtest"));
                command.args([
                    "handshakes",
                    "--key-exchange",
                    group,
                    "--tls",
                    "1.3",
                    "--concurrency",
                    "1",
                ]);
                command.args(["--count", &count, "--connect", &address.to_string(), "--json", "-"]);
                command
                    .args(["--timeout", "60s", "--server-name", site.host(), "--ca"])
                    .arg(self.peer.ca());
                command.args(resume.then_some("--resume"));
                command
            }
            Load::Traffic(scenario) | Load::Browser(scenario) => {
                let mut command = h2load_command(scenario, &self.peer, &self.directory)?;
                command.args(["-n", &count]);
                command
            }
            Load::Requests { options, path } => {
                let mut command =
                    Command::new(find("h2load").ok_or(Error::MissingTool("nghttp2-client"))?);
                command.args(["-n", &count]).args(options);
                command.arg(format!("https://{}:{}{path}", Site::P256.host(), address.port()));
                command
            }
        };
        let text = cores.pinned_to_client_core(|| output_of(command))?;
        match operation.load {
            Load::Requests { .. } | Load::Traffic(_)
                if !text.contains(&format!("{count} succeeded, 0 failed")) =>
            {
                Err(Error::LoadReport(text))
            }
            _ => Ok(()),
        }
    }

    /// Returns each program's instructions since the last call.
    fn counts(&self) -> Result<BTreeMap<String, u64>, Error> {
        self.peer
            .programs()
            .map(|(program, pid)| {
                let file =
                    if program == "hsm-proxy" { "proxy.callgrind" } else { "engine.callgrind" };
                Ok((program.to_owned(), self.count(file, pid)?))
            })
            .collect()
    }

    /// Makes callgrind dump and reset its counters, and returns the total.
    fn count(&self, file: &str, pid: Pid) -> Result<u64, Error> {
        let mut command = Command::new(find("vgdb").ok_or(Error::MissingTool("valgrind"))?);
        command.current_dir(&self.directory).args([
            "--vgdb-prefix=../vgdb",
            "--wait=10",
            "--max-invoke-ms=100",
        ]);
        command.arg(format!("--pid={}", pid.as_raw_nonzero())).arg("dump");
        let output = command.stdin(Stdio::null()).output()?;
        if !output.status.success() {
            eprint!("{}", String::from_utf8_lossy(&output.stderr));
            return Err(Error::Failed { what: "vgdb".to_owned(), status: output.status });
        }
        // callgrind appends a number to the name of each file. The file is read and removed.
        let prefix = format!("{file}.");
        let dumps: Vec<PathBuf> = fs::read_dir(&self.directory)
            .map_err(Error::file(&self.directory))?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .filter(|path| {
                path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix))
            })
            .collect();
        let [dump] = dumps.as_slice() else {
            return Err(Error::LoadReport(format!(
                "callgrind wrote {} files {prefix}N, expected one",
                dumps.len()
            )));
        };
        let text = fs::read_to_string(dump).map_err(Error::file(dump))?;
        fs::remove_file(dump).map_err(Error::file(dump))?;
        let total = text.lines().find_map(|line| line.strip_prefix("totals:")?.trim().parse().ok());
        total.ok_or_else(|| Error::LoadReport(format!("no total in {}", dump.display())))
    }
}

fn change(before: u64, now: u64) -> f64 {
    now as f64 / before.max(1) as f64 - 1.0
}

fn table(before: &InstructionCounts, now: &InstructionCounts) -> String {
    let mut text =
        "| operation | program | before | now | change |\n|---|---|---|---|---|\n".to_owned();
    for (operation, programs) in now {
        for (program, &count) in programs {
            let row = match before.get(operation).and_then(|programs| programs.get(program)) {
                Some(&before) => {
                    format!("{before} | {count} | {:+.1} %", change(before, count) * 100.0)
                }
                None => format!("| {count} |"),
            };
            text += &format!("| {operation} | {program} | {row} |\n");
        }
    }
    text
}

/// Lists the operations whose change exceeds the tolerance. Programs that are barely involved
/// in an operation are ignored, because a timer could look like a regression.
fn regressions(before: &InstructionCounts, now: &InstructionCounts) -> Vec<String> {
    const MIN_INSTRUCTIONS: u64 = 10_000;
    let mut regressions = Vec::new();
    for (operation, programs) in before {
        for (program, &before) in programs {
            let Some(&now) = now.get(operation).and_then(|programs| programs.get(program)) else {
                continue;
            };
            let change = change(before, now);
            if before.max(now) >= MIN_INSTRUCTIONS && !TOLERANCE.contains(&change) {
                regressions.push(format!("{operation}, {program}: {:+.1} %", change * 100.0));
            }
        }
    }
    regressions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instruction_counts(count: u64) -> InstructionCounts {
        let programs = [("hsm-proxy".to_owned(), count), ("hsm-engine".to_owned(), 10)];
        InstructionCounts::from([("a request".to_owned(), programs.into())])
    }

    #[test]
    fn more_than_the_tolerance_is_a_regression() {
        let before = instruction_counts(100_000);
        for (now, regresses) in [(89_900, true), (90_100, false), (104_900, false), (105_100, true)]
        {
            assert_eq!(
                !regressions(&before, &instruction_counts(now)).is_empty(),
                regresses,
                "{now}"
            );
        }
        let mut idle = instruction_counts(100_000);
        idle.values_mut().for_each(|programs| *programs.get_mut("hsm-engine").unwrap() = 1_000);
        assert!(regressions(&before, &idle).is_empty());
        idle.values_mut().for_each(|programs| *programs.get_mut("hsm-engine").unwrap() = 50_000);
        assert_eq!(regressions(&before, &idle).len(), 1, "an idle program has become active");
        assert!(
            table(&before, &instruction_counts(110_000)).contains("| 100000 | 110000 | +10.0 % |")
        );
    }
}
