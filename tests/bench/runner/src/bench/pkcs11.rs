//! `cargo xtask bench pkcs11`: compares our PKCS#11 library and its engines with SoftHSM.
//!
//! It first measures the CPU time of AES-GCM, and, with our library only, searches among many keys.
//!
//! It then measures signatures by one process with one and with many threads, on all cores. The
//! libraries alternate quickly, because the speed of a shared machine varies. Finally it measures
//! nginx's handshakes with each library, on one core, per CPU-second of all processes.

mod searches;

use std::path::Path;
use std::process::Command;

use rustix::process::Pid;
use serde::Serialize;

use super::Bench;
use super::client::Client;
use super::cores::{Cores, cpu_time};
use super::interval::Interval;
use super::machine::{self, Machine};
use super::peers::{Kind, PIN, Peer, Settings, Testbed, Token};
use super::results::{Comparison, median, now, write_json};
use super::scenario::TOKEN_HANDSHAKES;
use searches::Searches;
use xtask::error::Error;
use xtask::process::HelperProgram;

/// Minimum rate, as a multiple of SoftHSM's.
const MIN_SPEEDUP: f64 = 3.0;

/// The scenario that measures only AES-GCM, and writes no report.
pub(super) const AES_GCM: &str = "aes-gcm";

const ALGORITHMS: [&str; 2] = ["p256", "rsa2048"];
const THREADS: [u16; 3] = [1, 8, 64];

/// Duration of a turn, the time slice for which one library signs before the other does.
const TURN_MILLIS: u64 = 500;

#[derive(Debug, Serialize)]
struct Results {
    #[serde(rename = "when")]
    timestamp: String,
    machine: Machine,
    searches: Searches,
    signatures: Vec<SignatureRates>,
    nginx: Comparison,
    aes_gcm: Vec<CipherRates>,
}

/// The rates of one thread that encrypts or decrypts 32 KiB.
#[derive(Debug, Serialize)]
struct CipherRates {
    direction: &'static str,
    #[serde(flatten)]
    rates: Rates,
}

/// The signature rates for one algorithm and thread count.
#[derive(Debug, Serialize)]
struct SignatureRates {
    algorithm: &'static str,
    threads: u16,
    #[serde(flatten)]
    rates: Rates,
}

/// The rates of both libraries, as medians of all turns.
#[derive(Debug, Serialize)]
struct Rates {
    ours: Rate,
    softhsm: Rate,
    /// Medians of the ratios of consecutive turns.
    ratio: Rate,
    /// The confidence interval of the ratio per CPU-second.
    cpu_interval: Interval,
}

#[derive(Debug, Clone, Copy, Serialize)]
struct Rate {
    per_second: f64,
    /// Counts all processes: the program with the library, and the engines.
    per_cpu_second: f64,
}

/// A program that signs or encrypts through a library on request.
struct Signer {
    program: HelperProgram,
    engines: Option<Pid>,
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    let testbed = Testbed::new(programs, cores)?;
    let aes_gcm = aes_gcm(bench, &Settings { on_all_cores: true, ..testbed.settings() })?;
    print!("\n{}", cipher_table(&aes_gcm));
    drop(testbed);
    if bench.scenario.iter().any(|name| name == AES_GCM) {
        return Ok(());
    }

    let searches = Searches::measure(bench.keys.unwrap_or(100_000), programs, cores)?;
    print!("\n{}", searches.table());

    let testbed = Testbed::new(programs, cores)?;
    let signatures = signatures(bench, &Settings { on_all_cores: true, ..testbed.settings() })?;
    print!("\n{}", table(&signatures));
    drop(testbed);

    // The new engines need a new directory.
    let testbed = Testbed::new(programs, cores)?;
    let settings = testbed.settings();
    let missing = || Error::MissingTool("softhsm2");
    let softhsm = Token::softhsm(&settings)?.ok_or_else(missing)?;
    if !Token::has_openssl_engine() {
        return Err(Error::MissingTool("libengine-pkcs11-openssl"));
    }
    let mut peers = [
        Peer::nginx_with(Kind::Library, Token::ours(&settings)?, &settings)?,
        Peer::nginx_with(Kind::Softhsm, softhsm, &settings)?,
        Peer::nginx(&settings)?,
    ];
    let client = Client::new(programs, settings.scratch, bench.concurrency_or_default(), cores)?;
    for peer in &mut peers {
        client.warm_up(&TOKEN_HANDSHAKES, peer)?;
    }
    let mut nginx = Comparison::new(&TOKEN_HANDSHAKES, peers.iter());
    for _ in 0..bench.rounds {
        for peer in &mut peers {
            let measurement = client.measure(&TOKEN_HANDSHAKES, peer, bench.seconds)?;
            nginx.add(&TOKEN_HANDSHAKES, peer.kind(), measurement);
        }
    }
    println!("\n{}", nginx.table());
    let results = Results {
        timestamp: now(),
        machine: machine::describe(root),
        searches,
        signatures,
        nginx,
        aes_gcm,
    };
    write_json(&bench.report_directory(root), "pkcs11", &results)
}

fn signatures(bench: &Bench, settings: &Settings<'_>) -> Result<Vec<SignatureRates>, Error> {
    let softhsm = Token::softhsm(settings)?.ok_or(Error::MissingTool("softhsm2"))?;
    let ours = Token::ours(settings)?;
    let mut rows = Vec::new();
    for algorithm in ALGORITHMS {
        for threads in THREADS {
            let arguments =
                ["library", "--algorithm", algorithm, "--threads", &threads.to_string()];
            let rates = compare(bench, settings, &ours, &softhsm, &arguments)?;
            rows.push(SignatureRates { algorithm, threads, rates });
        }
    }
    Ok(rows)
}

fn aes_gcm(bench: &Bench, settings: &Settings<'_>) -> Result<Vec<CipherRates>, Error> {
    let softhsm = Token::softhsm(settings)?.ok_or(Error::MissingTool("softhsm2"))?;
    let ours = Token::ours(settings)?;
    let mut rows = Vec::new();
    for direction in ["encrypt", "decrypt"] {
        let rates = compare(bench, settings, &ours, &softhsm, &["aes-gcm", direction])?;
        rows.push(CipherRates { direction, rates });
    }
    Ok(rows)
}

/// Runs `hsm-bench-signatures` with these arguments on both tokens, in alternating turns.
fn compare(
    bench: &Bench,
    settings: &Settings<'_>,
    ours: &Token,
    softhsm: &Token,
    arguments: &[&str],
) -> Result<Rates, Error> {
    let mut ours = Signer::start(settings, ours, arguments)?;
    let mut softhsm = Signer::start(settings, softhsm, arguments)?;
    let mut our_rates = Vec::new();
    let mut softhsm_rates = Vec::new();
    // The first turn of each is only a warm-up.
    for turn in 0..=u64::from(bench.seconds) * 1000 / TURN_MILLIS {
        let rates = (ours.run_turn()?, softhsm.run_turn()?);
        if turn > 0 {
            our_rates.push(rates.0);
            softhsm_rates.push(rates.1);
        }
    }
    let ratios: Vec<_> =
        our_rates.iter().zip(&softhsm_rates).map(|(ours, theirs)| ours.ratio_to(theirs)).collect();
    Ok(Rates {
        ours: Rate::median(&our_rates),
        softhsm: Rate::median(&softhsm_rates),
        ratio: Rate::median(&ratios),
        cpu_interval: Interval::of_median(ratios.iter().map(|it| it.per_cpu_second).collect()),
    })
}

impl Signer {
    fn start(settings: &Settings<'_>, token: &Token, arguments: &[&str]) -> Result<Self, Error> {
        let mut command = Command::new(settings.programs.join("hsm-bench-signatures"));
        command.args(arguments).args(["--pin", PIN, "--library"]).arg(&token.library);
        token.set_environment(&mut command);
        Ok(Self { program: HelperProgram::start(command)?, engines: token.engines() })
    }

    fn run_turn(&mut self) -> Result<Rate, Error> {
        let engines = |signer: &Self| signer.engines.map_or(Ok(Default::default()), cpu_time);
        let before = engines(self)?;
        self.program.send_line(&TURN_MILLIS.to_string())?;
        let report = self.program.report()?;
        let engine_seconds = engines(self)?.saturating_sub(before).as_secs_f64();
        let number = |name: &str| {
            report[name].as_f64().ok_or_else(|| Error::LoadReport(format!("{name} is missing")))
        };
        let operations = number("signatures").or_else(|_| number("operations"))?;
        Ok(Rate {
            per_second: operations / number("seconds")?,
            per_cpu_second: operations / (number("cpu_seconds")? + engine_seconds),
        })
    }
}

impl Rate {
    fn ratio_to(&self, other: &Self) -> Self {
        Self {
            per_second: self.per_second / other.per_second,
            per_cpu_second: self.per_cpu_second / other.per_cpu_second,
        }
    }

    fn median(rates: &[Self]) -> Self {
        Self {
            per_second: median(rates.iter().map(|rate| rate.per_second).collect()),
            per_cpu_second: median(rates.iter().map(|rate| rate.per_cpu_second).collect()),
        }
    }
}

fn table(rows: &[SignatureRates]) -> String {
    let mut text = format!(
        "| key | threads | ours, a second | SoftHSM | times SoftHSM | goal | per CPU-second |\n\
         |{}\n",
        "---|".repeat(7)
    );
    for SignatureRates { algorithm, threads, rates } in rows {
        let Rates { ours, softhsm, ratio, cpu_interval } = rates;
        let verdict = if ratio.per_second >= MIN_SPEEDUP { "met" } else { "**not met**" };
        text += &format!(
            "| {algorithm} | {threads} | {:.0} | {:.0} | {:.2} | {MIN_SPEEDUP}: {verdict} | \
             {:.2} times ({cpu_interval}) |\n",
            ours.per_second, softhsm.per_second, ratio.per_second, ratio.per_cpu_second
        );
    }
    text
}

fn cipher_table(rows: &[CipherRates]) -> String {
    let mut text = String::from(
        "| AES-GCM of 32 KiB | ours, µs of CPU | SoftHSM | times SoftHSM's CPU time | \
         times its work per CPU-second |\n\
         |---|---|---|---|---|\n",
    );
    for CipherRates { direction, rates: Rates { ours, softhsm, ratio, cpu_interval } } in rows {
        text += &format!(
            "| {direction} | {:.0} | {:.0} | {:.2} | {:.2} ({cpu_interval}) |\n",
            1e6 / ours.per_cpu_second,
            1e6 / softhsm.per_cpu_second,
            ratio.per_cpu_second.recip(),
            ratio.per_cpu_second
        );
    }
    text
}
