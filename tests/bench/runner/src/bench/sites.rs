//! `cargo xtask bench sites`: measures 10 to 10⁶ sites, each with a certificate in a directory and
//! a key in the engine: how quickly both programs start, how much memory they take, and the cost of
//! the first handshake for a site.
//!
//! All files are in memory if possible, so that the programs are measured and not the disk.

use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use hsm_hosts::address;
use hsm_hosts::engines::EngineDirectory;
use serde::Serialize;
use serde_json::Value;

use super::Bench;
use super::cores::{Cores, check_cpu_time_accounting, cpu_time};
use super::engine_process::{EngineSetup, PASSWORD, memory_directory};
use super::machine::{self, Machine};
use super::results::{median, now, round, write_json};
use super::scale::resident_kib;
use xtask::error::Error;
use xtask::process::Server;

const SIZES: [u64; 5] = [10, 1_000, 10_000, 100_000, 1_000_000];

/// The only site that is used to warm up connections and allocators. All others stay cold.
const WARM_UP_SITE: u64 = 0;
const WARM_UP_HANDSHAKES: u64 = 200;

/// Number of sequential handshakes, each for a site that was not requested before (or for all
/// sites, if there are fewer). The same number then goes to a few warm sites.
const COLD_HANDSHAKES: u64 = 2_000;
/// Number of sites that the warm handshakes use.
const WARM_SITES: u64 = 10;

/// More sites than the caches of the proxy and the engine hold.
const CACHE_FILL_SITES: u64 = 60_000;

/// Limits that allow a million sites and the keys of a provisioned cluster.
const SETTINGS: &str = "max-keys = 1000010\nmax-user-keys = 1000010\n\
                        max-objects = 1000010\nmax-user-objects = 1000010";

/// Goals for a million sites, in milliseconds and in MiB of resident memory.
const MAX_START_MS: f64 = 3000.0;
const MAX_COLD_OVERHEAD_MS: f64 = 5.0;
const MAX_PROXY_MIB: u64 = 400;
const MAX_ENGINE_MIB: u64 = 300;

/// How long both programs may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize)]
struct Results {
    #[serde(rename = "when")]
    timestamp: String,
    machine: Machine,
    sizes: Vec<SizeResult>,
}

/// The results for one number of sites.
#[derive(Debug, Serialize)]
struct SizeResult {
    sites: u64,
    /// Seconds spent creating the keys and certificates that the previous size did not have.
    #[serde(rename = "making_seconds")]
    creation_seconds: f64,
    rounds: Vec<Round>,
    /// Memory after one handshake for each site, but at most [`CACHE_FILL_SITES`].
    #[serde(rename = "full")]
    with_full_caches: ResidentMemory,
}

#[derive(Debug, Serialize)]
struct Round {
    /// From the start of the supervisor and the proxy, at the same time, to the end of the first
    /// handshake.
    first_handshake_ms: f64,
    /// Memory after the first handshake.
    #[serde(rename = "started")]
    after_start: ResidentMemory,
    cold: Latency,
    warm: Latency,
    /// Handshakes for all sites in turn.
    all_sites: CpuCost,
    /// Handshakes for a few sites.
    few_sites: CpuCost,
}

/// The latency of sequential full handshakes.
#[derive(Debug, Serialize)]
struct Latency {
    handshakes: u64,
    p50_ms: f64,
    p99_ms: f64,
}

/// CPU time of one handshake, user and system, in all threads of the program.
#[derive(Debug, Serialize)]
struct CpuCost {
    handshakes: u64,
    proxy_us: f64,
    engine_us: f64,
}

/// The resident memory of both programs.
#[derive(Clone, Copy, Debug, Serialize)]
struct ResidentMemory {
    proxy_kib: u64,
    /// Memory of the replica. The supervisor is not included, because it doesn't depend on the
    /// keys.
    engine_kib: u64,
}

/// The directory of a measurement, and the programs that are measured.
struct SitesSetup<'a> {
    engine: EngineSetup,
    scratch: &'a Path,
    programs: &'a Path,
    cores: &'a Cores,
    /// Whether the engine holds the certificates.
    in_cluster: bool,
}

/// The running proxy and engine. The proxy is dropped first.
struct Servers {
    address: SocketAddr,
    proxy: Server,
    engine: Server,
}

/// The server names that a load requests.
#[derive(Clone, Copy)]
struct SiteRange {
    from: u64,
    to: u64,
    skip: u64,
}

pub(super) fn run(
    bench: &Bench,
    largest: u64,
    programs: &Path,
    root: &Path,
    cores: &Cores,
) -> Result<(), Error> {
    check_cpu_time_accounting()?;
    let scratch = memory_directory()?;
    let setup = SitesSetup::prepare(scratch.path(), programs, cores, bench.cluster)?;
    let mut engine = setup.engine.start(cores)?;
    setup.engine.await_ready(&mut engine, cores)?;
    setup.engine.client(cores, "provision", &[])?;
    drop(engine);

    let mut results =
        Results { timestamp: now(), machine: machine::describe(root), sizes: Vec::new() };
    let mut created = 0;
    for sites in SIZES.into_iter().filter(|sites| *sites <= largest) {
        let start_time = Instant::now();
        setup.create_sites(created, sites)?;
        let creation_seconds = round(start_time.elapsed().as_secs_f64(), 1);
        created = sites;
        let mut rounds = Vec::new();
        let mut last = None;
        for _ in 0..bench.rounds {
            // Stop the previous round's programs first, because they share one core.
            drop(last.take());
            let (servers, result) = setup.round(sites, bench.seconds)?;
            println!("{sites} sites: {}", result.line());
            rounds.push(result);
            last = Some(servers);
        }
        let Some(mut servers) = last else { continue };
        let all_sites = SiteRange { from: 0, to: sites, skip: 0 };
        setup.load(
            &mut servers,
            all_sites,
            16,
            &["--count", &sites.min(CACHE_FILL_SITES).to_string()],
        )?;
        results.sizes.push(SizeResult {
            sites,
            creation_seconds,
            rounds,
            with_full_caches: setup.resident(&servers)?,
        });
        // Written after each size, so that a later failure doesn't lose the results.
        let name = if bench.cluster { "sites-in-cluster" } else { "sites" };
        write_json(&bench.report_directory(root), name, &results)?;
    }
    print!("\n{}", table(&results.sizes));
    Ok(())
}

impl<'a> SitesSetup<'a> {
    fn prepare(
        scratch: &'a Path,
        programs: &'a Path,
        cores: &'a Cores,
        in_cluster: bool,
    ) -> Result<Self, Error> {
        let engine = EngineSetup::prepare(scratch, programs, SETTINGS)?;
        let directory = EngineDirectory::new(scratch);
        directory.write_secret("password", PASSWORD)?;
        let certificates = directory.path("certificates");
        std::fs::DirBuilder::new()
            .mode(0o700)
            .create(&certificates)
            .map_err(Error::file(&certificates))?;
        Ok(Self { engine, scratch, programs, cores, in_cluster })
    }

    /// Creates the keys and certificates of the sites `from..to`.
    fn create_sites(&self, from: u64, to: u64) -> Result<(), Error> {
        let mut engine = self.engine.start(self.cores)?;
        self.engine.await_ready(&mut engine, self.cores)?;
        let path = |name: &str| self.scratch.join(name).display().to_string();
        let from = from.to_string();
        let to = to.to_string();
        let arguments =
            ["--directory", &path("certificates"), "--ca", &path(""), "--from", &from, "--to", &to];
        let arguments = &arguments[if self.in_cluster { 2 } else { 0 }..];
        self.engine.client(self.cores, "sites", arguments).map(drop)
    }

    /// Measures programs that have just been started.
    fn round(&self, sites: u64, seconds: u16) -> Result<(Servers, Round), Error> {
        let (mut servers, first_handshake_ms) = self.start()?;
        let after_start = self.resident(&servers)?;
        let warm_up = SiteRange { from: WARM_UP_SITE, to: WARM_UP_SITE + 1, skip: 0 };
        self.load(&mut servers, warm_up, 1, &["--count", &WARM_UP_HANDSHAKES.to_string()])?;

        let cold_sites = SiteRange { from: WARM_UP_SITE + 1, to: sites, skip: 0 };
        let count = COLD_HANDSHAKES.min(sites - 1);
        let cold = self.latency(&mut servers, cold_sites, count)?;
        let warm_sites =
            SiteRange { to: cold_sites.from + WARM_SITES.min(sites - 1), ..cold_sites };
        self.load(&mut servers, warm_sites, 1, &["--count", &WARM_SITES.to_string()])?;
        let warm = self.latency(&mut servers, warm_sites, COLD_HANDSHAKES)?;

        let few_sites = self.cost(&mut servers, warm_sites, seconds)?;
        let all_sites =
            self.cost(&mut servers, SiteRange { skip: count, ..cold_sites }, seconds)?;
        Ok((servers, Round { first_handshake_ms, after_start, cold, warm, all_sites, few_sites }))
    }

    /// Starts both programs and waits for the first handshake. Returns the milliseconds from the
    /// start to its end.
    fn start(&self) -> Result<(Servers, f64), Error> {
        let address = address::reserve()?;
        let path = |name: &str| self.scratch.join(name);
        let directory = EngineDirectory::new(self.scratch);
        let config = path("hsm-proxy.toml");
        let text = format!(
            "[proxy]\nlisten = [\"{address}\"]\n\
             [hsm]\nuser = \"web\"\npassword-file = {password:?}\nengines = [{socket:?}]\n\
             [log]\naccess = {log:?}\nformat = \"combined\"\n\
             [[site]]\nhost = \"*\"\ncert = \"{certificates}\"\nto = \"http://127.0.0.1:9\"\n",
            password = path("password"),
            socket = directory.replica(0).socket(),
            log = path("access.log"),
            certificates =
                if self.in_cluster { "cluster".into() } else { path("certificates/") }.display(),
        );
        std::fs::write(&config, text).map_err(Error::file(&config))?;
        let mut command = Command::new(self.programs.join("hsm-proxy"));
        command.args(["run", "--config"]).arg(&config);

        let start_time = Instant::now();
        let engine = self.engine.start(self.cores)?;
        let proxy =
            self.cores.pinned_to_server_core(|| Server::start(command, &path("proxy.log")))?;
        let mut servers = Servers { address, proxy, engine };
        let is_listening = || TcpStream::connect(address).is_ok();
        servers.proxy.await_ready("hsm-proxy", &address, START_TIMEOUT, is_listening)?;
        let warm_up = SiteRange { from: WARM_UP_SITE, to: WARM_UP_SITE + 1, skip: 0 };
        // The proxy may listen before it is connected to the engine.
        while let Err(error) = self.load(&mut servers, warm_up, 1, &["--count", "1"]) {
            if start_time.elapsed() > START_TIMEOUT {
                return Err(error);
            }
            servers.check()?;
        }
        let start_ms = round(start_time.elapsed().as_secs_f64() * 1000.0, 1);
        self.cores.move_to_server(servers.engine.pid())?;
        Ok((servers, start_ms))
    }

    fn latency(
        &self,
        servers: &mut Servers,
        names: SiteRange,
        count: u64,
    ) -> Result<Latency, Error> {
        let report = self.load(servers, names, 1, &["--count", &count.to_string()])?;
        let milliseconds = |quantile: &str| number(&report["latency_ms"], quantile);
        Ok(Latency {
            handshakes: count,
            p50_ms: milliseconds("p50")?,
            p99_ms: milliseconds("p99")?,
        })
    }

    fn cost(
        &self,
        servers: &mut Servers,
        names: SiteRange,
        seconds: u16,
    ) -> Result<CpuCost, Error> {
        let times = |servers: &Servers| {
            Ok::<_, Error>((cpu_time(servers.proxy.pid())?, cpu_time(servers.engine.pid())?))
        };
        let before = times(servers)?;
        let report = self.load(servers, names, 16, &["--duration", &format!("{seconds}s")])?;
        let after = times(servers)?;
        let handshakes = report["handshakes"].as_u64().unwrap_or_default();
        let per_handshake = |before: Duration, after: Duration| {
            let micros = after.saturating_sub(before).as_secs_f64() * 1e6;
            number(&report, "handshakes").map(|handshakes| round(micros / handshakes, 1))
        };
        Ok(CpuCost {
            handshakes,
            proxy_us: per_handshake(before.0, after.0)?,
            engine_us: per_handshake(before.1, after.1)?,
        })
    }

    fn resident(&self, servers: &Servers) -> Result<ResidentMemory, Error> {
        let engine_kib = resident_kib(self.engine.replica(0)?)?;
        Ok(ResidentMemory { proxy_kib: resident_kib(servers.proxy.pid())?, engine_kib })
    }

    /// Makes full handshakes with TLS 1.3 and X25519, all of which must succeed. Returns the report
    /// of hsm-loadtest.
    fn load(
        &self,
        servers: &mut Servers,
        names: SiteRange,
        concurrency: u16,
        limit_args: &[&str],
    ) -> Result<Value, Error> {
        let mut command = Command::new(self.programs.join("hsm-loadtest"));
        command.args(["handshakes", "--json", "-", "--tls", "1.3", "--key-exchange", "x25519"]);
        command.args([
            "--connect",
            &servers.address.to_string(),
            "--server-name",
            "site-{}.example",
        ]);
        command.args(["--numbers", &format!("{}..{}", names.from, names.to)]);
        command.args([
            "--skip",
            &names.skip.to_string(),
            "--concurrency",
            &concurrency.to_string(),
        ]);
        command.args(limit_args).arg("--ca").arg(self.scratch.join("sites-ca.pem"));
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let output = self.cores.pinned_to_client_core(|| {
            command
                .output()
                .map_err(|source| Error::Start { program: "hsm-loadtest".to_owned(), source })
        })?;
        servers.check()?;
        let report: Value = serde_json::from_slice(&output.stdout).map_err(|error| {
            Error::LoadReport(format!("{error}; it exited with {}", output.status))
        })?;
        let failed = number(&report, "failed")?;
        if failed > 0.0 {
            let reasons = report["failures"].to_string();
            return Err(Error::FailedRound { name: "hsm-proxy".to_owned(), failed, reasons });
        }
        Ok(report)
    }
}

impl Servers {
    /// Fails if either program has exited.
    fn check(&mut self) -> Result<(), Error> {
        for (name, server) in [("hsm-proxy", &mut self.proxy), ("hsm-engine", &mut self.engine)] {
            if let Some(status) = server.exit_status()? {
                return Err(Error::Exited { name: name.to_owned(), status, log: server.log() });
            }
        }
        Ok(())
    }
}

impl Round {
    fn line(&self) -> String {
        format!(
            "first handshake after {:.0} ms; cold {:.2} ms, warm {:.2} ms; all sites {:.0} µs, few \
             {:.0} µs",
            self.first_handshake_ms,
            self.cold.p50_ms,
            self.warm.p50_ms,
            self.all_sites.sum(),
            self.few_sites.sum()
        )
    }
}

impl CpuCost {
    fn sum(&self) -> f64 {
        self.proxy_us + self.engine_us
    }
}

fn number(value: &Value, name: &str) -> Result<f64, Error> {
    value[name].as_f64().ok_or_else(|| Error::LoadReport(format!("{name} is missing")))
}

/// Formats the medians of all rounds, and whether the goals for a million sites are met.
fn table(sizes: &[SizeResult]) -> String {
    let mut text = String::from(
        "| sites | start to first handshake | cold, median (p99) | warm | CPU with all sites, \
         proxy + engine | with few | \
         resident at first, proxy + engine | with full caches |\n",
    );
    text += &format!("|{}\n", "---|".repeat(8));
    for size in sizes {
        let median_of =
            |select: fn(&Round) -> f64| median(size.rounds.iter().map(select).collect());
        let resident = |select: fn(&ResidentMemory) -> u64| {
            size.rounds.iter().map(|round| select(&round.after_start)).max().unwrap_or_default()
                / 1024
        };
        text += &format!(
            "| {} | {:.0} ms | {:.2} ms ({:.2} ms) | {:.2} ms ({:.2} ms) | {:.0} + {:.0} µs | \
             {:.0} + {:.0} µs | \
             {} + {} MiB | {} + {} MiB |\n",
            size.sites,
            median_of(|round| round.first_handshake_ms),
            median_of(|round| round.cold.p50_ms),
            median_of(|round| round.cold.p99_ms),
            median_of(|round| round.warm.p50_ms),
            median_of(|round| round.warm.p99_ms),
            median_of(|round| round.all_sites.proxy_us),
            median_of(|round| round.all_sites.engine_us),
            median_of(|round| round.few_sites.proxy_us),
            median_of(|round| round.few_sites.engine_us),
            resident(|resident| resident.proxy_kib),
            resident(|resident| resident.engine_kib),
            size.with_full_caches.proxy_kib / 1024,
            size.with_full_caches.engine_kib / 1024,
        );
    }
    let Some(last) = sizes.last() else { return text };
    let median_of = |select: fn(&Round) -> f64| median(last.rounds.iter().map(select).collect());
    let cold_overhead = median_of(|round| round.cold.p50_ms) - median_of(|round| round.warm.p50_ms);
    let verdicts = [
        (
            "start to first handshake below 3 s",
            median_of(|round| round.first_handshake_ms) < MAX_START_MS,
        ),
        (
            "a cold handshake less than 5 ms above a warm one (medians)",
            cold_overhead < MAX_COLD_OVERHEAD_MS,
        ),
        (
            "the proxy below 400 MiB with full caches",
            last.with_full_caches.proxy_kib < MAX_PROXY_MIB * 1024,
        ),
        (
            "the engine below 300 MiB with full caches",
            last.with_full_caches.engine_kib < MAX_ENGINE_MIB * 1024,
        ),
    ];
    text += &format!("\nWith {} sites (the goals are for 1,000,000):\n", last.sites);
    for (goal, met) in verdicts {
        text += &format!("* {goal}: {}\n", if met { "met" } else { "**not met**" });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(first_handshake_ms: f64, cold_ms: f64, engine_kib: u64) -> SizeResult {
        let latency = |p50_ms| Latency { handshakes: 1, p50_ms, p99_ms: 9.0 };
        let cost = || CpuCost { handshakes: 1, proxy_us: 150.0, engine_us: 30.0 };
        let resident = |engine_kib| ResidentMemory { proxy_kib: 64 * 1024, engine_kib };
        let round = Round {
            first_handshake_ms,
            after_start: resident(1024),
            cold: latency(cold_ms),
            warm: latency(1.0),
            all_sites: cost(),
            few_sites: cost(),
        };
        SizeResult {
            sites: 1_000_000,
            creation_seconds: 1.0,
            rounds: vec![round],
            with_full_caches: resident(engine_kib),
        }
    }

    #[test]
    fn each_goal_is_checked_independently() {
        assert!(!table(&[size(2999.0, 5.9, 299 * 1024)]).contains("not met"));
        for missed in [size(3000.0, 2.0, 0), size(1.0, 6.0, 0), size(1.0, 2.0, 300 * 1024)] {
            assert_eq!(table(&[missed]).matches("**not met**").count(), 1);
        }
    }
}
