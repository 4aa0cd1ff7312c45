//! `cargo xtask bench pkcs11`: compares our PKCS#11 library and its engines with SoftHSM.
//!
//! First searches among many keys, by our library alone.
//!
//! Then the signatures of one process with one thread and with many, all cores for both sides.
//! They alternate quickly, because the speed of a shared machine changes. Then the handshakes of
//! nginx with either library, on one core, per CPU-second of all processes.

mod searches;

use std::path::Path;
use std::process::Command;

use rustix::process::Pid;
use serde::Serialize;

use super::Bench;
use super::client::Client;
use super::cores::{Cores, cpu_time};
use super::figures::{Comparison, median, now, write_json};
use super::machine::{self, Machine};
use super::peers::{Kind, PIN, Peer, Setting, Stage, Token};
use super::scenario::WITH_A_TOKEN;
use crate::error::Error;
use crate::process::HelperProgram;
use searches::Searches;

/// Lowest rate, as a multiple of SoftHSM's.
const GOAL: f64 = 3.0;

const ALGORITHMS: [&str; 2] = ["p256", "rsa2048"];
const THREADS: [u16; 3] = [1, 8, 64];

/// How long each of the two signs in turn.
const TURN_MILLIS: u64 = 500;

#[derive(Debug, Serialize)]
struct Results {
    when: String,
    machine: Machine,
    searches: Searches,
    signatures: Vec<Row>,
    nginx: Comparison,
}

/// The signatures of one algorithm with so many threads: medians of all turns.
#[derive(Debug, Serialize)]
struct Row {
    algorithm: &'static str,
    threads: u16,
    ours: Rate,
    softhsm: Rate,
    /// Medians of the ratios of neighbouring turns.
    ratio: Rate,
}

#[derive(Debug, Clone, Copy, Serialize)]
struct Rate {
    per_second: f64,
    /// Of all processes: the program with the library, and the engines.
    per_cpu_second: f64,
}

/// A program that signs through a library when it is told to.
struct Signer {
    program: HelperProgram,
    engines: Option<Pid>,
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    let searches = Searches::measure(bench.keys.unwrap_or(100_000), programs, cores)?;
    print!("\n{}", searches.table());

    let stage = Stage::set(programs, cores)?;
    let signatures = signatures(bench, &Setting { on_all_cores: true, ..stage.setting() })?;
    print!("\n{}", table(&signatures));
    drop(stage);

    // Another directory, because the engines are others, too.
    let stage = Stage::set(programs, cores)?;
    let setting = stage.setting();
    let missing = || Error::MissingTool("softhsm2");
    let softhsm = Token::softhsm(&setting)?.ok_or_else(missing)?;
    if !Token::openssl_can_use_one() {
        return Err(Error::MissingTool("libengine-pkcs11-openssl"));
    }
    let mut peers = [
        Peer::nginx_with(Kind::Library, Token::ours(&setting)?, &setting)?,
        Peer::nginx_with(Kind::Softhsm, softhsm, &setting)?,
        Peer::nginx(&setting)?,
    ];
    let client = Client::new(programs, setting.scratch, bench.handshakes_at_a_time(), cores)?;
    for peer in &mut peers {
        client.warm_up(&WITH_A_TOKEN, peer)?;
    }
    let mut nginx = Comparison::new(&WITH_A_TOKEN, peers.iter());
    for _ in 0..bench.rounds {
        for peer in &mut peers {
            let figure = client.measure(&WITH_A_TOKEN, peer, bench.seconds)?;
            nginx.add(&WITH_A_TOKEN, peer.kind(), figure);
        }
    }
    println!("\n{}", nginx.table());
    let results =
        Results { when: now(), machine: machine::describe(root), searches, signatures, nginx };
    write_json(&bench.reports(root), "pkcs11", &results)
}

fn signatures(bench: &Bench, setting: &Setting<'_>) -> Result<Vec<Row>, Error> {
    let softhsm = Token::softhsm(setting)?.ok_or(Error::MissingTool("softhsm2"))?;
    let ours = Token::ours(setting)?;
    let mut rows = Vec::new();
    for algorithm in ALGORITHMS {
        for threads in THREADS {
            let mut ours = Signer::start(setting, &ours, algorithm, threads)?;
            let mut softhsm = Signer::start(setting, &softhsm, algorithm, threads)?;
            let (mut mine, mut theirs) = (Vec::new(), Vec::new());
            // The first turn of each is only a warm-up.
            for turn in 0..=u64::from(bench.seconds) * 1000 / TURN_MILLIS {
                let rates = (ours.take_turn()?, softhsm.take_turn()?);
                if turn > 0 {
                    mine.push(rates.0);
                    theirs.push(rates.1);
                }
            }
            let ratios: Vec<_> = mine.iter().zip(&theirs).map(|(mine, of)| mine.over(of)).collect();
            rows.push(Row {
                algorithm,
                threads,
                ours: Rate::median(&mine),
                softhsm: Rate::median(&theirs),
                ratio: Rate::median(&ratios),
            });
        }
    }
    Ok(rows)
}

impl Signer {
    fn start(
        setting: &Setting<'_>,
        token: &Token,
        algorithm: &str,
        threads: u16,
    ) -> Result<Self, Error> {
        let mut command = Command::new(setting.programs.join("hsm-bench-signatures"));
        command.args(["library", "--pin", PIN, "--algorithm", algorithm]);
        command.args(["--threads", &threads.to_string(), "--library"]).arg(&token.library);
        token.equip(&mut command);
        Ok(Self { program: HelperProgram::start(command)?, engines: token.engines() })
    }

    fn take_turn(&mut self) -> Result<Rate, Error> {
        let engines = |of: &Self| of.engines.map_or(Ok(Default::default()), cpu_time);
        let before = engines(self)?;
        self.program.tell(&TURN_MILLIS.to_string())?;
        let report = self.program.report()?;
        let of_engines = engines(self)?.saturating_sub(before).as_secs_f64();
        let number = |name: &str| {
            report[name].as_f64().ok_or_else(|| Error::LoadReport(format!("no {name} in it")))
        };
        let signatures = number("signatures")?;
        Ok(Rate {
            per_second: signatures / number("seconds")?,
            per_cpu_second: signatures / (number("cpu_seconds")? + of_engines),
        })
    }
}

impl Rate {
    fn over(&self, other: &Self) -> Self {
        Self {
            per_second: self.per_second / other.per_second,
            per_cpu_second: self.per_cpu_second / other.per_cpu_second,
        }
    }

    fn median(of: &[Self]) -> Self {
        Self {
            per_second: median(of.iter().map(|rate| rate.per_second).collect()),
            per_cpu_second: median(of.iter().map(|rate| rate.per_cpu_second).collect()),
        }
    }
}

fn table(rows: &[Row]) -> String {
    let mut text = format!(
        "| key | threads | ours, a second | SoftHSM | times SoftHSM | goal | per CPU-second |\n|{}\n",
        "---|".repeat(7)
    );
    for Row { algorithm, threads, ours, softhsm, ratio } in rows {
        let verdict = if ratio.per_second >= GOAL { "met" } else { "**not met**" };
        text += &format!(
            "| {algorithm} | {threads} | {:.0} | {:.0} | {:.2} | {GOAL}: {verdict} | {:.2} times \
             |\n",
            ours.per_second, softhsm.per_second, ratio.per_second, ratio.per_cpu_second
        );
    }
    text
}
