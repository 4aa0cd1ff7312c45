//! `cargo xtask bench device`: handshakes with a key in a PKCS#11 token, beside nginx.
//!
//! Both servers use the test token: SoftHSM behind a library that delays, hangs or disappears on
//! request. nginx loads it through OpenSSL's PKCS#11 engine. Each server has its own copy of the
//! token, so that one's faults and counts don't affect the other.

mod faults;
mod goals;
mod overload;

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Bench;
use super::client::{Client, Load};
use super::cores::{Cores, check_cpu_time_accounting};
use super::machine::{self, Machine};
use super::peers::{BenchToken, Kind, Peer, Settings, Testbed, Token};
use super::results::{Comparison, median, now, write_json};
use super::scenario::{HANDSHAKES, Scenario};
use goals::{Goal, Row};
use xtask::error::Error;

/// The link's default.
const DEFAULT_SESSIONS: u16 = 8;

/// The token of the second measurement makes this many signatures at once.
const PARALLEL_SIGNATURES: u16 = 32;

/// Our handshakes per CPU-second with a fast token, relative to nginx's.
const MIN_EFFICIENCY: f64 = 1.3;

/// Our handshakes per second at 5 ms a signature, relative to those of one nginx worker.
const MIN_SPEEDUP: f64 = 8.0;

#[derive(Serialize)]
struct Results {
    #[serde(rename = "when")]
    timestamp: String,
    machine: Machine,
    fast_token: Comparison,
    rows: Vec<Row>,
}

/// Settings that all measurements share.
struct Context<'a> {
    bench: &'a Bench,
    programs: &'a Path,
    cores: &'a Cores,
}

type Measure = fn(&Context<'_>) -> Result<Vec<Row>, Error>;

/// A server and its tokens.
struct Contender {
    // Declared first, because the server must exit before its tokens are removed.
    peer: Peer,
    tokens: Vec<BenchToken>,
}

/// The parts of hsm-loadtest's report that matter if handshakes may fail.
#[derive(Deserialize)]
struct LoadReport {
    handshakes: f64,
    failed: f64,
    rate: f64,
    slowest_failure_ms: f64,
    latency_ms: LoadLatency,
}

#[derive(Deserialize)]
struct LoadLatency {
    p99: f64,
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    check_cpu_time_accounting()?;
    if !Token::has_openssl_engine() {
        return Err(Error::MissingTool("libengine-pkcs11-openssl"));
    }
    let context = Context { bench, programs, cores };
    let fast_token = context.fast_token()?;
    println!("{}", fast_token.table());
    let mut rows = Vec::new();
    print!("{}", goals::HEADER);
    let measurements: [Measure; 5] = [
        |context| context.network_latency(),
        overload::measure,
        faults::killed_process,
        faults::restarted_device,
        faults::hanging_device,
    ];
    for measure in measurements {
        for row in measure(&context)? {
            println!("{row}");
            rows.push(row);
        }
    }
    println!("\nfor the cost without a device, run cargo xtask bench instructions");
    let results = Results { timestamp: now(), machine: machine::describe(root), fast_token, rows };
    write_json(&bench.report_directory(root), "device", &results)
}

impl<'a> Context<'a> {
    /// Compares the CPU time of handshakes, including the link and the verification.
    fn fast_token(&self) -> Result<Comparison, Error> {
        let scenario = Scenario {
            name: "handshakes-device",
            title: "Full TLS 1.3 handshakes, ECDSA P-256 in SoftHSM, X25519",
            goals: &[(Kind::Softhsm, MIN_EFFICIENCY)],
            ..HANDSHAKES[0]
        };
        let testbed = self.testbed()?;
        let settings = testbed.settings();
        let client = self.client(&settings)?;
        let mut servers =
            [Contender::ours(1, DEFAULT_SESSIONS, &settings)?, Contender::nginx(&settings)?];
        for server in &mut servers {
            client.warm_up(&scenario, &mut server.peer)?;
        }
        let mut comparison = Comparison::new(&scenario, servers.iter().map(|server| &server.peer));
        for _ in 0..self.bench.rounds {
            for Contender { peer, .. } in &mut servers {
                let measurement = client.measure(&scenario, peer, self.bench.seconds)?;
                comparison.add(&scenario, peer.kind(), measurement);
            }
        }
        Ok(comparison)
    }

    /// Compares the handshakes per second with a token that behaves like a network HSM.
    fn network_latency(&self) -> Result<Vec<Row>, Error> {
        let scenario = &HANDSHAKES[0];
        let testbed = self.testbed()?;
        let settings = testbed.settings();
        let client = self.client(&settings)?;
        let mut servers = [
            Contender::ours(1, PARALLEL_SIGNATURES, &settings)?,
            Contender::nginx(&settings)?,
            Contender::nginx(&Settings {
                nginx_workers: PARALLEL_SIGNATURES,
                ..testbed.settings()
            })?,
        ];
        for server in &mut servers {
            server.set_faults(&format!("C_Sign delay 5\nC_Sign concurrency {PARALLEL_SIGNATURES}"));
            client.warm_up(scenario, &mut server.peer)?;
        }
        let mut rates = [const { Vec::new() }; 3];
        for _ in 0..self.bench.rounds {
            for (server, rates) in servers.iter_mut().zip(&mut rates) {
                rates.push(
                    client.measure(scenario, &mut server.peer, self.bench.seconds)?.per_second,
                );
            }
        }
        let [ours, one_worker, many_workers] = rates.map(median);
        let token = "5 ms, 32 at once";
        Ok(vec![
            Row::new(token, "handshakes a second; one nginx worker", ours, one_worker)
                .with_goal(Goal::AtLeast(MIN_SPEEDUP * one_worker)),
            Row::new(token, "handshakes a second; 32 nginx workers", ours, many_workers),
        ])
    }

    fn testbed(&self) -> Result<Testbed<'a>, Error> {
        Testbed::new(self.programs, self.cores)
    }

    fn client(&self, settings: &Settings<'_>) -> Result<Client<'a>, Error> {
        Client::new(
            self.programs,
            settings.scratch,
            self.bench.concurrency_or_default(),
            self.cores,
        )
    }
}

impl Contender {
    fn ours(token_count: usize, sessions: u16, settings: &Settings<'_>) -> Result<Self, Error> {
        let tokens = (0..token_count).map(|_| BenchToken::new(settings));
        let tokens = tokens.collect::<Result<Vec<_>, _>>()?;
        Ok(Self { peer: Peer::ours_with(&tokens, sessions, settings)?, tokens })
    }

    fn nginx(settings: &Settings<'_>) -> Result<Self, Error> {
        let token = BenchToken::new(settings)?;
        let peer = Peer::nginx_with(Kind::Softhsm, Token::test_token(&token)?, settings)?;
        Ok(Self { peer, tokens: vec![token] })
    }

    /// Replaces the rules of the first token.
    fn set_faults(&self, rules: &str) {
        self.tokens[0].device.faults(rules);
    }
}

impl LoadReport {
    fn await_end(load: Load) -> Result<Self, Error> {
        let text = load.output()?;
        serde_json::from_str(&text).map_err(|error| Error::LoadReport(format!("{error}: {text}")))
    }
}
