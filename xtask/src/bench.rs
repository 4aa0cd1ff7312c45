//! `cargo xtask bench`: compares the work per CPU-second of this proxy and of other servers.
//!
//! Every server runs on one core; the client and the web server behind the proxies run on another.
//! All servers run all the time and are measured in turns, so that changes of the machine affect
//! all of them. The CPU time is that of the scheduler, user and system together, of all processes
//! of a server.

mod abuse;
mod certificates;
mod client;
mod cores;
mod engine;
mod engine_process;
mod figures;
mod html;
mod idle;
mod instructions;
mod kms;
mod library;
mod machine;
mod machines;
mod origin;
mod peers;
mod rotation;
mod scale;
mod scenario;
mod sites;
mod tail;
mod visitors;

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use crate::cargo::Workspace;
use crate::error::Error;
use crate::tools;
use client::Client;
use cores::Cores;
use figures::{Comparison, Results};
use peers::{Peer, Setting, Stage};

use scenario::{HANDSHAKES, HTTP3, REQUESTS, RESUMED, Scenario, TRANSFER};
use tail::Tail;

/// The default. hsm-loadtest uses the same number, which is high enough that no server waits for a
/// client.
const HANDSHAKES_AT_A_TIME: u16 = 64;

/// Measures this proxy and its peers.
#[derive(Args)]
pub(crate) struct Bench {
    /// What to measure.
    #[arg(value_enum, default_value_t = Work::Handshakes)]
    work: Work,
    /// How often each server is measured.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Seconds of each measurement.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=600))]
    seconds: u16,
    /// Handshakes, signatures or requests of `kms` under way at a time; 64 by default.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    concurrency: Option<u16>,
    /// Keys of the largest store that `scale` fills and sites of `sites` (1,000,000 by default),
    /// and keys of those of `rotation`, `pkcs11` and `machines` (100,000)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(10..))]
    keys: Option<u64>,
    /// Have the cluster hold the certificates of `sites`, and not a directory.
    #[arg(long)]
    cluster: bool,
    /// Connections that `idle` keeps.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    connections: usize,
    /// XKS requests a second of `kms`. Debug builds manage a few hundred.
    #[arg(long, value_name = "N", default_value_t = 1800,
          value_parser = clap::value_parser!(u16).range(4..=3600))]
    rate: u16,
    /// Save the counts of `instructions`, for comparison with later runs.
    #[arg(long)]
    accept: bool,
    /// Measure the programs of this directory instead of building them as `cargo xtask release`
    /// does.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Compare with this HAProxy, too: the fastest peer is version 3, built with AWS-LC.
    #[arg(long, value_name = "PROGRAM")]
    haproxy: Option<PathBuf>,
    /// Where the report goes [default: loadtest/results]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Work {
    /// Full handshakes: TLS 1.3 with P-256 and with RSA-2048, TLS 1.2 with P-256.
    Handshakes,
    /// Resumed TLS 1.3 handshakes.
    Resumed,
    /// Small responses on kept-alive connections, HTTP/1.1 and HTTP/2.
    Requests,
    /// New connections and small responses of HTTP/3, beside those of `--haproxy`, which must have
    /// QUIC; and the same by TCP.
    Http3,
    /// Bodies of 100 MB.
    Transfer,
    /// The slowest handshakes: beside nginx at one rate, and while engines are frozen, killed or
    /// flooded.
    Tail,
    /// Signatures through an engine's socket, beside raw ones of aws-lc-rs.
    Engine,
    /// Signatures by the PKCS#11 library, from programs and from nginx, beside SoftHSM; and
    /// searches among 100,000 keys.
    Pkcs11,
    /// Start and memory of an engine with 10³ to 10⁶ keys. The largest store takes a quarter of an
    /// hour to fill.
    Scale,
    /// Ten sites to a million, each with a certificate in a directory and a key in the engine:
    /// start, memory, cold and warm handshakes. A million take some twenty minutes to make.
    Sites,
    /// Rotation of the cluster key of 100,000 keys, while signatures go on.
    Rotation,
    /// One attacker by HTTP/2, in eight ways, and what a bystander and the proxy's memory notice.
    Abuse,
    /// Memory of ten thousand kept connections on which nothing happens, here and in nginx.
    Idle,
    /// Instructions for each operation of the proxy and the engine, by callgrind, compared with
    /// those on record. Needs valgrind.
    Instructions,
    /// Three hosts with etcd in network namespaces: commits, revocation, handshakes, and a machine
    /// that joins 100,000 keys. Needs root.
    Machines,
    /// Encryptions and decryptions by hsm-kms, beside OpenBao's Transit; and XKS at 1,800 requests
    /// a second while one engine is frozen and another killed.
    Kms,
    /// Everything, one after the other, but http3, instructions, machines and kms.
    All,
}

impl Work {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn scenarios(self) -> Vec<&'static Scenario> {
        match self {
            Self::Handshakes => HANDSHAKES.iter().collect(),
            Self::Resumed => RESUMED.iter().collect(),
            Self::Requests => REQUESTS.iter().collect(),
            Self::Http3 => HTTP3.iter().chain([&HANDSHAKES[0], &REQUESTS[1]]).collect(),
            Self::Transfer => TRANSFER.iter().collect(),
            Self::All => all_scenarios().collect(),
            Self::Tail
            | Self::Engine
            | Self::Pkcs11
            | Self::Scale
            | Self::Sites
            | Self::Rotation
            | Self::Abuse
            | Self::Idle
            | Self::Machines
            | Self::Kms
            | Self::Instructions => Vec::new(),
        }
    }

    /// The programs that are measured, and the tools that measure them.
    fn packages(self) -> &'static [&'static str] {
        match self {
            Self::Engine | Self::Scale | Self::Rotation => &["hsm-engine", "hsm-bench-signatures"],
            Self::Pkcs11 => {
                &["hsm-engine", "hsm-cli", "hsm-loadtest", "hsm-bench-signatures", "hsm-pkcs11"]
            }
            Self::Sites => &["hsm-proxy", "hsm-engine", "hsm-loadtest", "hsm-bench-signatures"],
            Self::Abuse | Self::Idle => {
                &["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-bench-clients"]
            }
            Self::Instructions => &["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-loadtest"],
            Self::Kms => &["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-kms", "hsm-bench-clients"],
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

fn all_scenarios() -> impl Iterator<Item = &'static Scenario> {
    HANDSHAKES.iter().chain(&RESUMED).chain(&REQUESTS).chain(&TRANSFER)
}

/// Whether this machine has the programs that [`exercise`] needs.
pub(crate) fn can_exercise() -> Result<(), Error> {
    Cores::choose()?;
    tools::for_load()
}

/// Runs the hsm-proxy in this directory under every load that is measured, for some seconds each.
/// Then ends it, which must succeed.
pub(crate) fn exercise(programs: &Path) -> Result<(), Error> {
    const SECONDS: u16 = 2;

    let cores = Cores::choose()?;
    let stage = Stage::set(programs, &cores)?;
    let setting = Setting { http3: true, ..stage.setting() };
    let mut peer = Peer::ours(&setting)?;
    let client = Client::new(programs, setting.scratch, HANDSHAKES_AT_A_TIME, &cores)?;
    for scenario in all_scenarios().chain(&HTTP3) {
        client.measure(scenario, &mut peer, SECONDS)?;
    }
    peer.end()
}

impl Bench {
    /// `build_shipped` builds packages as they are shipped. That build runs [`exercise`].
    pub(crate) fn run(
        &self,
        build_shipped: impl FnOnce(&Workspace, &[&'static str], &Path) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let cores = Cores::choose()?;
        if self.work == Work::Machines {
            tools::for_hosts()?;
        }
        if matches!(self.work, Work::Pkcs11 | Work::All) {
            tools::program("softhsm2-util", "softhsm2")?;
        }
        let workspace = Workspace::find()?;
        let programs = match &self.programs {
            Some(directory) => directory.clone(),
            // The build of `cargo xtask dev`. A profile differs in each run, and the number of
            // instructions with it.
            None if self.work == Work::Instructions => {
                workspace.build_quickly(self.work.packages())?
            }
            None => {
                build_shipped(&workspace, self.work.packages(), &workspace.shipped())?;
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
        match self.work {
            Work::Engine => engine(),
            Work::Pkcs11 => library::run(self, &programs, root, &cores),
            Work::Scale => scale(),
            Work::Sites => sites(),
            Work::Rotation => rotation(),
            Work::Abuse => abuse(),
            Work::Idle => idle(),
            Work::Instructions => instructions::run(self, &programs, root, &cores),
            Work::Machines => machines::run(self, self.keys.unwrap_or(100_000), &programs, root),
            Work::Kms => kms::run(self, &programs, &workspace, &cores),
            Work::All => {
                self.compare(root, &programs, &cores)?;
                engine()?;
                library::run(self, &programs, root, &cores)?;
                scale()?;
                sites()?;
                rotation()?;
                abuse()?;
                idle()
            }
            _ => self.compare(root, &programs, &cores),
        }
    }

    /// Compares the servers.
    fn compare(&self, root: &Path, programs: &Path, cores: &Cores) -> Result<(), Error> {
        let stage = Stage::set(programs, cores)?;
        let setting = Setting { http3: self.work == Work::Http3, ..stage.setting() };
        let mut peers = Peer::start_all(&setting, self.haproxy.as_deref())?;
        let client = Client::new(programs, setting.scratch, self.handshakes_at_a_time(), cores)?;
        let mut results = Results {
            when: figures::now(),
            machine: machine::describe(root),
            rounds: self.rounds,
            seconds: self.seconds,
            concurrency: self.handshakes_at_a_time(),
            comparisons: Vec::new(),
            tail: None,
        };
        for scenario in self.work.scenarios() {
            println!("{}", scenario.title);
            let comparison = self.comparison(scenario, &client, &mut peers)?;
            println!("\n{}", comparison.table());
            results.comparisons.push(comparison);
        }
        // Results that exist already are reported even if a later measurement fails.
        let mut without_tail = None;
        if matches!(self.work, Work::Tail | Work::All) {
            match Tail::measure(&setting, &client, &mut peers, self.rounds, self.seconds) {
                Ok(tail) => {
                    println!("\n{}", tail.table());
                    results.tail = Some(tail);
                }
                Err(error) => without_tail = Some(error),
            }
        }
        drop(peers);
        for path in results.write(&self.work.name(), &self.reports(root))? {
            println!("written: {}", path.display());
        }
        without_tail.map_or(Ok(()), Err)
    }

    fn comparison(
        &self,
        scenario: &Scenario,
        client: &Client<'_>,
        peers: &mut [Peer],
    ) -> Result<Comparison, Error> {
        let mut taking_part: Vec<&mut Peer> =
            peers.iter_mut().filter(|peer| scenario.includes(peer.kind())).collect();
        for peer in &mut taking_part {
            client.warm_up(scenario, peer)?;
        }
        let mut comparison = Comparison::new(scenario, taking_part.iter().map(|peer| &**peer));
        for round in 1..=self.rounds {
            for peer in &mut taking_part {
                let figure = client.measure(scenario, peer, self.seconds)?;
                println!(
                    "round {round}  {:<28} {:>8.0} per CPU-second",
                    peer.name(),
                    figure.per_cpu_second
                );
                comparison.add(scenario, peer.kind(), figure);
            }
        }
        Ok(comparison)
    }

    fn reports(&self, root: &Path) -> PathBuf {
        self.out.clone().unwrap_or_else(|| root.join("loadtest/results"))
    }

    fn handshakes_at_a_time(&self) -> u16 {
        self.concurrency.unwrap_or(HANDSHAKES_AT_A_TIME)
    }
}
