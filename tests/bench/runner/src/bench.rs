//! `cargo xtask bench`: compares the work per CPU-second of this proxy and of other servers.
//!
//! Every server runs on one core; the client and the upstream run on another. All servers keep
//! running and are measured alternately, so that noise on the machine affects them equally. CPU
//! time is user plus system time of all processes of a server, as reported by the scheduler.

mod abuse;
mod application;
mod bench_clients;
mod certificates;
mod client;
mod cores;
mod device;
mod engine;
mod engine_process;
mod files;
mod goal;
mod html;
mod idle;
mod instructions;
mod interval;
mod kms;
mod latency;
mod machine;
mod machines;
mod memory;
mod origin;
mod overload;
mod page;
mod peers;
mod pkcs11;
mod results;
mod rotation;
mod routes;
mod scale;
mod scenario;
mod sites;
mod steal;
mod streams;
mod tail;
mod traffic;
mod upstream;
mod visits;

use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{Args, ValueEnum};

use client::Client;
use cores::Cores;
use peers::{Kind, Peer, Service, Settings, Testbed};
use results::{Comparison, Results};
use xtask::cargo::Workspace;
use xtask::error::Error;
use xtask::{release, tools};

use scenario::{
    BASIC_BROWSER, FILES, HANDSHAKES, HTTP3, HYBRID_HANDSHAKES, MOSTLY_IDLE, OTHER_BROWSER, PLAIN,
    PostQuantum, REQUESTS, RESUMED, STREAMS, Scenario, TRANSFER, VISITS,
};
use steal::CpuTimes;
use tail::Tail;

pub(crate) use html::plots::write_plots;

/// The same default as hsm-loadtest's. It is high enough that no server waits for a client.
const DEFAULT_CONCURRENCY: u16 = 64;

/// The benchmarks that use many short rounds, because a machine's speed changes within seconds.
const COMPARISONS: [&str; 8] =
    ["latency", "handshakes", "resumed", "requests", "visits", "http3", "transfer", "files"];

/// Measures this proxy and its peers.
#[derive(Args)]
pub(crate) struct Bench {
    /// The benchmark to run.
    #[arg(value_enum, default_value_t = Benchmark::Handshakes)]
    benchmark: Benchmark,
    /// Number of measurements of each server; 15 for the comparisons of throughput, 12 for
    /// `streams`, 3 for `page`. `traffic` has 7, and splits them into shorter ones.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5,
        default_value_ifs = COMPARISONS.map(|name| ("benchmark", name, "15")),
        default_value_if("benchmark", "streams", "12"),
        default_value_if("benchmark", "traffic", "7"),
        default_value_if("benchmark", "page", "3"),
        value_parser = clap::value_parser!(u16).range(1..=100)
    )]
    rounds: u16,
    /// Duration of each measurement, in seconds; 1 for the comparisons of throughput, 20 for
    /// `overload`.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5,
        default_value_ifs = COMPARISONS.map(|name| ("benchmark", name, "1")),
        default_value_if("benchmark", "streams", "1"),
        default_value_if("benchmark", "traffic", "1"),
        default_value_if("benchmark", "overload", "20"),
        value_parser = clap::value_parser!(u16).range(1..=600)
    )]
    seconds: u16,
    /// Concurrent handshakes, signatures or `kms` requests; 64 by default. Also the browsers of
    /// `page`.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    concurrency: Option<u16>,
    /// Maximum number of keys for `scale` and of sites for `sites` (1,000,000 by default); number
    /// of keys for `rotation`, `pkcs11` and `machines` (100,000), and of each type for `engine` (1)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(10..))]
    keys: Option<u64>,
    /// Store the certificates of `sites` in the cluster instead of a directory.
    #[arg(long)]
    cluster: bool,
    /// Number of connections for `idle`.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    connections: usize,
    /// XKS requests per second for `kms`. Debug builds manage a few hundred.
    #[arg(long, value_name = "N", default_value_t = 1800,
          value_parser = clap::value_parser!(u16).range(4..=3600))]
    rate: u16,
    /// Save the counts of `instructions`, for comparison with later runs.
    #[arg(long, conflicts_with_all = ["scenario", "baseline"])]
    accept: bool,
    /// Measure the programs of this directory instead of building them as `cargo xtask release`
    /// does.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Compare with the build of hsm-proxy in this directory. It replaces the other servers, but
    /// `--haproxy` adds that HAProxy and nginx.
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Compare with this HAProxy, too: the fastest peer is version 3, built with AWS-LC.
    #[arg(long, value_name = "PROGRAM")]
    haproxy: Option<PathBuf>,
    /// Leave the other servers out of the comparisons of throughput.
    #[arg(long, requires = "haproxy")]
    haproxy_only: bool,
    /// The OpenSSL that creates the certificate of `handshakes-ml-dsa`: version 3.5 or later.
    #[arg(long, value_name = "PROGRAM", default_value = "openssl")]
    openssl: PathBuf,
    /// Run only these scenarios, such as `handshakes-rsa` or `get-2k,post`.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    scenario: Vec<String>,
    /// Where the report goes [default: loadtest/results]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Benchmark {
    /// Full handshakes: P-384, RSA-3072, P-256, RSA-2048 and ML-DSA-44 with X25519MLKEM768; P-256
    /// and RSA-2048 with X25519; TLS 1.2 with P-256.
    Handshakes,
    /// Resumed TLS 1.3 handshakes.
    Resumed,
    /// Small responses on kept-alive connections, HTTP/1.1 and HTTP/2.
    Requests,
    /// A browser's GETs and POSTs, gzip, 1,000 and 10,000 connections and small responses, with
    /// JSON logs, compared with the faster of nginx and HAProxy.
    Traffic,
    /// New connections with one request over each HTTP version, server-sent events, an HTTP/3
    /// download, and an upstream without keep-alive. HTTP/3 needs peers that support QUIC.
    Visits,
    /// The p99 of handshakes and of a browser's requests, at 60% of the slowest server's maximum.
    Latency,
    /// HTTP/3 connections and small responses, compared with TCP and with `--haproxy`, which must
    /// support QUIC.
    Http3,
    /// Bodies of 100 MB.
    Transfer,
    /// Static files of 1 kB and 1 MB, compared with nginx.
    Files,
    /// TCP streams, compared with HAProxy, nginx and stunnel: new connections, bulk transfer, small
    /// messages and idle memory. Also plain HTTP, compared with nginx.
    Streams,
    /// Tail latency of handshakes: compared with nginx at the same rate, and while engines are
    /// frozen, killed or flooded.
    Tail,
    /// Goodput at up to five times the capacity, compared with nginx and HAProxy; bursts; slow and
    /// distant engines.
    Overload,
    /// Page loads by a real browser on slow, typical and lossy links, compared with nginx, HAProxy
    /// and Caddy. Needs root.
    Page,
    /// Signatures through an engine's socket, compared with aws-lc-rs in process.
    Engine,
    /// Signatures through the PKCS#11 library, from programs and from nginx, compared with SoftHSM;
    /// AES-GCM, alone with `--scenario aes-gcm`; and searches among 100,000 keys.
    Pkcs11,
    /// Start-up time and memory of an engine with 10³ to 10⁶ keys. The largest store takes a
    /// quarter of an hour to fill.
    Scale,
    /// Ten to a million sites, each with a certificate in a directory and a key in the engine:
    /// start-up time, memory, cold and warm handshakes. Creating a million takes some twenty
    /// minutes.
    Sites,
    /// Rotation of the cluster key with 100,000 keys, under signing load.
    Rotation,
    /// Eight HTTP/2 attacks, and their effect on another client and on the proxy's memory.
    Abuse,
    /// Memory for ten thousand idle connections, compared with nginx.
    Idle,
    /// Memory for slow downloads, uploads and WebSockets, and for 64 workers, compared with nginx
    /// and HAProxy. Needs root.
    Memory,
    /// Instructions per operation in the proxy and the engine, counted by callgrind and compared
    /// with the baseline. Needs valgrind.
    Instructions,
    /// Instructions per request to a site with 10 routes and with 1,000. Needs valgrind.
    Routes,
    /// Three hosts with etcd in network namespaces: commits, revocation, handshakes, and joining a
    /// cluster with 100,000 keys. Needs root.
    Machines,
    /// Encryptions and decryptions by hsm-kms, compared with OpenBao's Transit; and XKS at 1,800
    /// requests per second while one engine is frozen and another killed.
    Kms,
    /// Handshakes with a key in a PKCS#11 token that is fast, slow, restarting or hanging, compared
    /// with nginx on the same token.
    Device,
    /// Everything except files, streams, http3, overload, instructions, routes, machines, kms,
    /// device, memory, page, traffic, visits and latency.
    All,
}

impl Benchmark {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn scenarios(self) -> Vec<&'static Scenario> {
        match self {
            Self::Handshakes => HYBRID_HANDSHAKES.iter().chain(&HANDSHAKES).collect(),
            Self::Resumed => RESUMED.iter().collect(),
            Self::Requests => REQUESTS.iter().collect(),
            Self::Traffic => {
                browser_scenarios().chain([&MOSTLY_IDLE]).chain(&REQUESTS).chain(&PLAIN).collect()
            }
            Self::Visits => VISITS.iter().collect(),
            Self::Latency => BASIC_BROWSER.iter().chain([&HANDSHAKES[0]]).collect(),
            Self::Http3 => HTTP3.iter().chain([&HANDSHAKES[0], &REQUESTS[1]]).collect(),
            Self::Transfer => TRANSFER.iter().collect(),
            Self::Files => FILES.iter().collect(),
            Self::Streams => STREAMS.iter().chain(&PLAIN).collect(),
            Self::All => all_scenarios().collect(),
            Self::Tail
            | Self::Overload
            | Self::Page
            | Self::Engine
            | Self::Pkcs11
            | Self::Scale
            | Self::Sites
            | Self::Rotation
            | Self::Abuse
            | Self::Idle
            | Self::Memory
            | Self::Machines
            | Self::Kms
            | Self::Device
            | Self::Routes
            | Self::Instructions => Vec::new(),
        }
    }

    /// Returns the scenarios with these names, or all scenarios.
    fn select_scenarios(self, names: &[String]) -> Result<Vec<&'static Scenario>, Error> {
        // These select among their own operations.
        if matches!(
            self,
            Self::Instructions | Self::Kms | Self::Memory | Self::Overload | Self::Page
        ) {
            return Ok(Vec::new());
        }
        if self == Self::Pkcs11 {
            return select(vec![(pkcs11::AES_GCM, ())], names).map(|_| Vec::new());
        }
        select(self.scenarios().into_iter().map(|it| (it.name, it)).collect(), names)
    }

    fn supports_baseline(self) -> bool {
        matches!(self, Self::Traffic | Self::Instructions | Self::Page)
            || COMPARISONS.contains(&&*self.name())
    }

    /// The programs that are measured, and the tools that measure them.
    fn packages(self) -> &'static [&'static str] {
        match self {
            Self::Engine | Self::Scale | Self::Rotation => &["hsm-engine", "hsm-bench-signatures"],
            Self::Pkcs11 => {
                &["hsm-engine", "hsm-cli", "hsm-loadtest", "hsm-bench-signatures", "hsm-pkcs11"]
            }
            Self::Page => &["hsm-proxy", "hsm-engine", "hsm-cli"],
            Self::Sites => &["hsm-proxy", "hsm-engine", "hsm-loadtest", "hsm-bench-signatures"],
            Self::Abuse | Self::Idle | Self::Memory => {
                &["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-bench-clients"]
            }
            Self::Routes | Self::Latency => &["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-loadtest"],
            Self::Instructions | Self::Streams | Self::Traffic | Self::Visits => {
                &["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-loadtest", "hsm-bench-clients"]
            }
            Self::Kms => &["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-kms", "hsm-bench-clients"],
            Self::Device => &[
                "hsm-proxy",
                "hsm-engine",
                "hsm-device-link",
                "hsm-cli",
                "hsm-loadtest",
                "hsm-bench-clients",
            ],
            Self::Machines => &[
                "hsm-proxy",
                "hsm-engine",
                "hsm-store-link",
                "hsm-cli",
                "hsm-loadtest",
                "hsm-bench-signatures",
            ],
            _ => &[
                "hsm-proxy",
                "hsm-engine",
                "hsm-cli",
                "hsm-loadtest",
                "hsm-bench-inprocess",
                "hsm-bench-signatures",
                "hsm-bench-clients",
                "hsm-pkcs11",
            ],
        }
    }
}

/// Returns the items with these names, or all items if there are no names.
fn select<T>(mut items: Vec<(&str, T)>, names: &[String]) -> Result<Vec<T>, Error> {
    let known: Vec<_> = items.iter().map(|(name, _)| *name).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        return Err(Error::UnknownScenario { name: name.clone(), known });
    }
    items.retain(|(name, _)| names.is_empty() || names.iter().any(|it| it == name));
    Ok(items.into_iter().map(|(_, item)| item).collect())
}

fn browser_scenarios() -> impl Iterator<Item = &'static Scenario> {
    BASIC_BROWSER.iter().chain(&OTHER_BROWSER)
}

fn all_scenarios() -> impl Iterator<Item = &'static Scenario> {
    HYBRID_HANDSHAKES.iter().chain(&HANDSHAKES).chain(&RESUMED).chain(&REQUESTS).chain(&TRANSFER)
}

/// Checks that this machine has the cores and programs that [`run_training_load`] needs.
pub(crate) fn check_training_tools() -> Result<(), Error> {
    Cores::choose()?;
    tools::require_load_tools()
}

/// Runs the hsm-proxy in this directory under each benchmark load for a few seconds, to collect a
/// profile. The proxy must then shut down cleanly.
pub(crate) fn run_training_load(programs: &Path) -> Result<(), Error> {
    const SECONDS: u16 = 2;

    let cores = Cores::choose()?;
    let proxying: Vec<_> = all_scenarios().chain(&HTTP3).collect();
    // The compiler optimizes code that never ran for size.
    for (scenarios, service, serves_files) in [
        (proxying, Service::Https, false),
        (browser_scenarios().collect(), Service::Https, false),
        (Benchmark::Files.scenarios(), Service::Https, true),
        (STREAMS.iter().collect(), streams::DEFAULT_BUFFERS, false),
        (PLAIN.iter().collect(), Service::PlainHttp, false),
    ] {
        let testbed = Testbed::new(programs, &cores)?;
        let root = serves_files.then(|| files::create(testbed.settings().scratch)).transpose()?;
        let http3 = service == Service::Https;
        let application = scenarios.iter().any(|scenario| scenario.is_browser());
        let settings = Settings {
            service,
            http3,
            application,
            json_log: application,
            files: root.as_deref(),
            ..testbed.settings()
        };
        let mut peer = Peer::ours(&settings)?;
        let client = Client::new(programs, settings.scratch, DEFAULT_CONCURRENCY, &cores)?;
        for scenario in scenarios {
            // ML-DSA is left out: it needs a recent OpenSSL, and only the engines compute it.
            if peer.supports(scenario) {
                client.measure(scenario, &mut peer, SECONDS)?;
            }
        }
        peer.stop()?;
    }
    Ok(())
}

impl Bench {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let scenarios = self.benchmark.select_scenarios(&self.scenario)?;
        if self.baseline.is_some() && !self.benchmark.supports_baseline() {
            let others = COMPARISONS.join(", ");
            let message =
                format!("--baseline is only for: traffic, instructions, page, {others}\n");
            clap::Error::raw(ErrorKind::ArgumentConflict, message).exit();
        }
        let cores = Cores::choose()?;
        if self.benchmark == Benchmark::Machines {
            tools::require_host_tools()?;
        }
        if matches!(self.benchmark, Benchmark::Pkcs11 | Benchmark::Device | Benchmark::All) {
            tools::require_program("softhsm2-util", "softhsm2")?;
        }
        if self.benchmark == Benchmark::Instructions {
            tools::require_load_tools()?;
        }
        if self.benchmark == Benchmark::Streams {
            tools::require_stream_peers()?;
        }
        let workspace = Workspace::find()?;
        let programs = match &self.programs {
            Some(directory) => directory.clone(),
            // A PGO profile differs between runs, and so would the instruction counts.
            None if self.benchmark == Benchmark::Instructions => {
                workspace.build_release(self.benchmark.packages())?;
                workspace.release()
            }
            None => {
                release::build(&workspace, self.benchmark.packages(), &workspace.shipped())?;
                workspace.shipped()
            }
        };
        let root = workspace.root();
        let engine = || engine::run(self, &programs, root, &cores);
        let scale = || scale::run(self, self.keys.unwrap_or(1_000_000), &programs, root, &cores);
        let sites = || sites::run(self, self.keys.unwrap_or(1_000_000), &programs, root, &cores);
        let rotation =
            || rotation::run(self, self.keys.unwrap_or(100_000), &programs, root, &cores);
        let abuse = || abuse::run(self, &programs, root, &cores);
        let idle = || idle::run(self, self.connections, &programs, root, &cores);
        let start = CpuTimes::now();
        let result = match self.benchmark {
            Benchmark::Overload => overload::run(self, &programs, root, &cores),
            Benchmark::Page => page::run(self, &programs, &workspace, &cores),
            Benchmark::Streams => streams::run(self, &scenarios, &programs, root, &cores),
            Benchmark::Traffic => traffic::run(self, &scenarios, &programs, root, &cores),
            Benchmark::Visits => visits::run(self, &scenarios, &programs, root, &cores),
            Benchmark::Latency => latency::run(self, &scenarios, &programs, &cores),
            Benchmark::Engine => engine(),
            Benchmark::Pkcs11 => pkcs11::run(self, &programs, root, &cores),
            Benchmark::Scale => scale(),
            Benchmark::Sites => sites(),
            Benchmark::Rotation => rotation(),
            Benchmark::Abuse => abuse(),
            Benchmark::Idle => idle(),
            Benchmark::Memory => memory::run(self, &programs, root, &cores),
            Benchmark::Instructions => instructions::run(self, &programs, root, &cores),
            Benchmark::Routes => routes::run(&programs, &cores),
            Benchmark::Machines => {
                machines::run(self, self.keys.unwrap_or(100_000), &programs, root)
            }
            Benchmark::Kms => kms::run(self, &programs, &workspace, &cores),
            Benchmark::Device => device::run(self, &programs, root, &cores),
            Benchmark::All => {
                self.compare(&scenarios, root, &programs, &cores)?;
                engine()?;
                pkcs11::run(self, &programs, root, &cores)?;
                scale()?;
                sites()?;
                rotation()?;
                abuse()?;
                idle()
            }
            _ => self.compare(&scenarios, root, &programs, &cores),
        };
        let is_timed = !matches!(self.benchmark, Benchmark::Instructions | Benchmark::Routes);
        if is_timed && let Some((start, end)) = start.zip(CpuTimes::now()) {
            println!("{}", end.describe_since(start));
        }
        result
    }

    /// Compares the servers.
    fn compare(
        &self,
        scenarios: &[&Scenario],
        root: &Path,
        programs: &Path,
        cores: &Cores,
    ) -> Result<(), Error> {
        let mut testbed = Testbed::new(programs, cores)?;
        if scenarios.iter().any(|scenario| scenario.post_quantum() == PostQuantum::Signatures) {
            testbed.add_ml_dsa(&self.openssl)?;
        }
        let serves_files = self.benchmark == Benchmark::Files;
        let files = serves_files.then(|| files::create(testbed.settings().scratch)).transpose()?;
        let http3 = self.benchmark == Benchmark::Http3;
        let settings = Settings { http3, files: files.as_deref(), ..testbed.settings() };
        let mut peers = if serves_files || self.baseline.is_some() {
            self.start_servers(&settings)?
        } else {
            Peer::start_all(&settings, self.haproxy.as_deref())?
        };
        let client = Client::new(programs, settings.scratch, self.concurrency_or_default(), cores)?;
        let mut results = self.empty_results(root);
        for scenario in scenarios {
            if scenario.post_quantum() > settings.certificates.post_quantum() {
                println!("not measured: {} (pass OpenSSL 3.5 as --openssl)\n", scenario.title);
                continue;
            }
            let comparison = self.comparison(scenario, &client, &mut peers)?;
            if let Some(goal) = scenario.p99_goal()
                && let Some(verdict) = comparison.p99_verdict(goal, self.seconds)
            {
                println!("{verdict}\n");
            }
            results.comparisons.push(comparison);
        }
        // Write the results so far even if the tail measurement fails.
        let mut tail_error = None;
        if matches!(self.benchmark, Benchmark::Tail | Benchmark::All) {
            match Tail::measure(&settings, &client, &mut peers, self.rounds, self.seconds) {
                Ok(tail) => {
                    println!("\n{}", tail.table());
                    results.tail = Some(tail);
                }
                Err(error) => tail_error = Some(error),
            }
        }
        drop(peers);
        for path in results.write(&self.benchmark.name(), &self.report_directory(root))? {
            println!("written: {}", path.display());
        }
        tail_error.map_or(Ok(()), Err)
    }

    /// Starts this proxy, and then the other build, or nginx and one HAProxy, or all of them.
    fn start_servers(&self, settings: &Settings<'_>) -> Result<Vec<Peer>, Error> {
        cores::check_cpu_time_accounting()?;
        let mut peers = vec![Peer::ours(settings)?];
        if let Some(programs) = &self.baseline {
            peers.push(Peer::baseline(settings, programs)?);
            if self.haproxy.is_none() {
                return Ok(peers);
            }
        }
        let has_haproxy = settings.files.is_none() && settings.service != Service::PlainHttp;
        if !(has_haproxy && self.haproxy_only) {
            peers.push(Peer::nginx(settings)?);
        }
        if has_haproxy {
            peers.push(Peer::haproxy(settings, self.haproxy.as_deref())?);
        }
        Ok(peers)
    }

    fn empty_results(&self, root: &Path) -> Results {
        Results {
            timestamp: results::now(),
            machine: machine::describe(root),
            rounds: self.rounds,
            seconds: self.seconds,
            concurrency: self.concurrency_or_default(),
            comparisons: Vec::new(),
            tail: None,
        }
    }

    /// Measures one scenario, and prints its table.
    fn comparison(
        &self,
        scenario: &Scenario,
        client: &Client<'_>,
        peers: &mut [Peer],
    ) -> Result<Comparison, Error> {
        println!("{}", scenario.title);
        let mut participants: Vec<&mut Peer> =
            peers.iter_mut().filter(|peer| scenario.includes(peer.kind())).collect();
        // Files and plain HTTP are only compared with nginx.
        if self.haproxy_only && participants.iter().any(|peer| peer.kind() == Kind::GivenHaproxy) {
            participants.retain(|peer| {
                matches!(peer.kind(), Kind::Ours | Kind::Baseline | Kind::GivenHaproxy)
            });
        }
        for peer in participants.extract_if(.., |peer| !peer.supports(scenario)) {
            println!("not measured: {}, which lacks these algorithms or QUIC", peer.name());
        }
        for peer in &mut participants {
            client.warm_up(scenario, peer)?;
        }
        let mut comparison = Comparison::new(scenario, participants.iter().map(|peer| &**peer));
        for round in 1..=self.rounds {
            for peer in &mut participants {
                let measurement = client.measure(scenario, peer, self.seconds)?;
                println!(
                    "round {round}  {:<28} {:>8.0} per CPU-second",
                    peer.name(),
                    measurement.per_cpu_second
                );
                comparison.add(scenario, peer.kind(), measurement);
            }
            // No server always runs after the same other one.
            participants.reverse();
        }
        println!("\n{}", comparison.table());
        Ok(comparison)
    }

    fn report_directory(&self, root: &Path) -> PathBuf {
        self.out.clone().unwrap_or_else(|| root.join("loadtest/results"))
    }

    fn concurrency_or_default(&self) -> u16 {
        self.concurrency.unwrap_or(DEFAULT_CONCURRENCY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scenario_is_selected_by_its_exact_name() {
        let select = |name: Option<&str>| {
            let scenarios =
                Benchmark::Requests.select_scenarios(name.map(str::to_owned).as_slice())?;
            Ok::<Vec<_>, Error>(scenarios.iter().map(|scenario| scenario.name).collect())
        };
        assert_eq!(select(None).unwrap(), ["requests", "requests-http2"]);
        assert_eq!(select(Some("requests")).unwrap(), ["requests"]);
        assert_eq!(
            select(Some("resumed")).unwrap_err().to_string(),
            "--scenario resumed: the scenarios of this benchmark are: requests, requests-http2"
        );
    }
}
