//! `cargo xtask bench engine`: compares signatures through an engine's socket, with the audit log
//! on, with the same signatures in one process.
//!
//! Both run on the same core and are compared per CPU-second. For the engine, all processes and
//! threads count; for the in-process signer, the signing thread. They alternate quickly, because
//! the speed of a core on a shared machine varies by a fifth from one second to the next. Single
//! signatures are compared by elapsed time. With the client on the engine's core, that shows the
//! engine's overhead; with the client on another core, it also includes waking an idle core twice.

use std::path::Path;

use serde::Serialize;
use serde_json::Value;

use super::Bench;
use super::cores::{Cores, cpu_time};
use super::engine_process::EngineSetup;
use super::machine::{self, Machine};
use super::results::{median, now, write_json};
use xtask::error::Error;
use xtask::process::HelperProgram;

/// A goal for one algorithm.
struct Goal {
    algorithm: &'static str,
    /// Minimum rate, as a fraction of the in-process rate.
    ratio: f64,
}

const GOALS: [Goal; 4] = [
    Goal { algorithm: "p256", ratio: 0.92 },
    // These need an engine that signs in batches.
    Goal { algorithm: "p384", ratio: 2.5 },
    Goal { algorithm: "rsa2048", ratio: 2.5 },
    Goal { algorithm: "rsa3072", ratio: 2.0 },
];

/// Microseconds that an engine may add to one signature.
const MAX_ADDED_MICROS: f64 = 25.0;

/// Minimum rate of two engines on two cores, as a multiple of the rate of one.
const MIN_TWO_ENGINE_SPEEDUP: f64 = 1.8;

/// Duration of a turn, the time slice for which one signer runs before the other does. The engine's
/// turn ends when all its requests are answered.
const TURN_MILLIS: u64 = 250;

/// Number of single signatures in each round.
const SEQUENTIAL_SIGNATURES: &str = "2000";

#[derive(Debug, Serialize)]
struct Results {
    #[serde(rename = "when")]
    timestamp: String,
    machine: Machine,
    in_flight: u16,
    rounds: Vec<Round>,
    /// For each round, the median ratio of RSA-2048 signatures by two engines on two cores to those
    /// by one engine in the preceding turn.
    two_engines: Vec<f64>,
}

#[derive(Debug, Clone, Serialize)]
struct Round {
    algorithm: &'static str,
    /// The rate of the in-process signer.
    raw_per_cpu_second: f64,
    engine_per_cpu_second: f64,
    /// Median ratio of the engine's rate to the in-process rate in the preceding turn.
    #[serde(rename = "share")]
    ratio: f64,
    /// Single signatures, with client and engine on one core.
    one_core: SequentialLatency,
    /// Single signatures, with client and engine on two cores.
    two_cores: SequentialLatency,
}

/// Medians in microseconds.
#[derive(Debug, Clone, Serialize)]
struct SequentialLatency {
    /// The latency of the in-process signer.
    raw: f64,
    engine: f64,
    /// The engine's latency minus that of the in-process signature that followed it.
    added: f64,
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    let scratch = tempfile::Builder::new().prefix("hsm-bench-").tempdir()?;
    let setup = EngineSetup::prepare(scratch.path(), programs, "")?;
    let mut engine = setup.start(cores)?;
    setup.await_ready(&mut engine, cores)?;
    setup.client(cores, "provision", &[])?;
    let keys = bench.keys.unwrap_or(1).to_string();
    for Goal { algorithm, .. } in GOALS {
        setup.client(cores, "more-keys", &["--algorithm", algorithm, "--keys", &keys])?;
    }

    let machine = machine::describe(root);
    let in_flight = in_flight(bench);
    let mut results = Results {
        timestamp: now(),
        machine,
        in_flight,
        rounds: Vec::new(),
        two_engines: Vec::new(),
    };
    for number in 1..=bench.rounds {
        for Goal { algorithm, .. } in GOALS {
            let round = measure(bench, &setup, cores, engine.pid(), algorithm)?;
            println!(
                "round {number}  {algorithm:<8} {:>6.0} of {:>6.0} per CPU-second: {:.3};  one at \
                 a time +{:.1} µs, apart +{:.1} µs",
                round.engine_per_cpu_second,
                round.raw_per_cpu_second,
                round.ratio,
                round.one_core.added,
                round.two_cores.added
            );
            results.rounds.push(round);
        }
    }
    drop(engine);
    results.two_engines = two_engines(bench, programs, cores)?;
    print!("\n{}", table(&results.rounds));
    println!("\n{}", two_engines_line(&results.two_engines));
    write_json(&bench.report_directory(root), "engine", &results)
}

fn measure(
    bench: &Bench,
    setup: &EngineSetup,
    cores: &Cores,
    engine: rustix::process::Pid,
    algorithm: &'static str,
) -> Result<Round, Error> {
    let in_flight = in_flight(bench).to_string();
    let select = ["--algorithm", algorithm];
    let mut raw = setup.spawn_in_process_signer(cores, &select)?;
    let keys = bench.keys.unwrap_or(1).to_string();
    let options = [&select[..], &["--in-flight", &in_flight, "--keys", &keys]].concat();
    let mut load = setup.spawn_client(cores, "load", &options)?;
    let mut raw_rates = Vec::new();
    let mut engine_rates = Vec::new();
    let mut ratios = Vec::new();
    // The first turn of each is only a warm-up.
    for turn in 0..=u64::from(bench.seconds) * 1000 / TURN_MILLIS {
        let report = run_turn(&mut raw)?;
        let raw_rate = read_number(&report, "signatures")? / read_number(&report, "cpu_seconds")?;
        let before = cpu_time(engine)?;
        let report = run_turn(&mut load)?;
        let cpu = cpu_time(engine)?.saturating_sub(before);
        let engine_rate = read_number(&report, "signatures")? / cpu.as_secs_f64();
        if turn > 0 {
            raw_rates.push(raw_rate);
            engine_rates.push(engine_rate);
            ratios.push(engine_rate / raw_rate);
        }
    }
    drop((raw, load));
    let count = [&select[..], &["--count", SEQUENTIAL_SIGNATURES]].concat();
    let one_core = sequential_latency(&setup.colocated_client(cores, "latency", &count)?)?;
    let two_cores = sequential_latency(&setup.client(cores, "latency", &count)?)?;
    Ok(Round {
        algorithm,
        raw_per_cpu_second: median(raw_rates),
        engine_per_cpu_second: median(engine_rates),
        ratio: median(ratios),
        one_core,
        two_cores,
    })
}

/// Each client runs on the core of the engine that it does not use.
fn two_engines(bench: &Bench, programs: &Path, cores: &Cores) -> Result<Vec<f64>, Error> {
    let scratch = tempfile::Builder::new().prefix("hsm-bench-").tempdir()?;
    let setup = EngineSetup::prepare_replicas(2, scratch.path(), programs, "")?;
    let mut engines = setup.start(cores)?;
    setup.await_ready(&mut engines, cores)?;
    setup.client(cores, "provision", &[])?;
    cores.move_to_client(setup.replica(1)?)?;
    let in_flight = in_flight(bench).to_string();
    let arguments = ["--algorithm", "rsa2048", "--in-flight", &in_flight];
    let mut first = setup.spawn_client(cores, "load", &arguments)?;
    // Let the first client store its session, so that the second can reuse it.
    run_turn(&mut first)?;
    let mut second = setup.spawn_colocated_client(cores, "load", &arguments)?;
    run_turn(&mut second)?;
    let mut rounds = Vec::new();
    for number in 1..=bench.rounds {
        let mut ratios = Vec::new();
        for _ in 0..u64::from(bench.seconds) * 1000 / TURN_MILLIS {
            let one_engine = read_number(&run_turn(&mut first)?, "signatures")?;
            [&mut first, &mut second]
                .into_iter()
                .try_for_each(|signer| signer.send_line(&TURN_MILLIS.to_string()))?;
            let two_engines_total = read_number(&first.report()?, "signatures")?
                + read_number(&second.report()?, "signatures")?;
            ratios.push(two_engines_total / one_engine);
        }
        let ratio = median(ratios);
        println!("round {number}  rsa2048  two engines on two cores: {ratio:.2} of one");
        rounds.push(ratio);
    }
    Ok(rounds)
}

fn two_engines_line(rounds: &[f64]) -> String {
    let min = rounds.iter().copied().fold(f64::MAX, f64::min);
    let max = rounds.iter().copied().fold(f64::MIN, f64::max);
    let ratio = median(rounds.to_vec());
    let verdict = if ratio >= MIN_TWO_ENGINE_SPEEDUP { "is met" } else { "is NOT met" };
    format!(
        "two engines on two cores, RSA-2048: {ratio:.2} of one ({min:.2} to {max:.2}); the goal \
         of {MIN_TWO_ENGINE_SPEEDUP} {verdict}"
    )
}

fn run_turn(signer: &mut HelperProgram) -> Result<Value, Error> {
    signer.send_line(&TURN_MILLIS.to_string())?;
    signer.report()
}

fn sequential_latency(report: &Value) -> Result<SequentialLatency, Error> {
    Ok(SequentialLatency {
        raw: read_number(report, "raw_us")?,
        engine: read_number(report, "engine_us")?,
        added: read_number(report, "added_us")?,
    })
}

fn in_flight(bench: &Bench) -> u16 {
    bench.concurrency.unwrap_or(64)
}

fn read_number(report: &Value, name: &str) -> Result<f64, Error> {
    report[name].as_f64().ok_or_else(|| Error::LoadReport(format!("{name} is missing")))
}

fn table(rounds: &[Round]) -> String {
    let header = "| key | raw, per CPU-second | engine | share, median (min to max) | goal | \
                added to one, same core | goal | two cores |\n";
    let mut text = format!("{header}|{}\n", "---|".repeat(8));
    for Goal { algorithm, ratio: goal } in GOALS {
        let values = |select: fn(&Round) -> f64| {
            rounds
                .iter()
                .filter(|round| round.algorithm == algorithm)
                .map(select)
                .collect::<Vec<_>>()
        };
        let ratios = values(|round| round.ratio);
        let min = ratios.iter().copied().fold(f64::MAX, f64::min);
        let max = ratios.iter().copied().fold(f64::MIN, f64::max);
        let ratio = median(ratios);
        let added = median(values(|round| round.one_core.added));
        let verdict = |met| if met { "met" } else { "**not met**" };
        text += &format!(
            "| {algorithm} | {:.0} | {:.0} | {ratio:.3} ({min:.3} to {max:.3}) | {goal}: {} | \
             {added:.1} µs | {MAX_ADDED_MICROS} µs: {} | {:.1} µs |\n",
            median(values(|round| round.raw_per_cpu_second)),
            median(values(|round| round.engine_per_cpu_second)),
            verdict(ratio >= goal),
            verdict(added <= MAX_ADDED_MICROS),
            median(values(|round| round.two_cores.added)),
        );
    }
    text
}
