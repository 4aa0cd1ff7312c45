//! Requests signatures from an engine, or computes them locally, for `cargo xtask bench engine` to
//! compare. Never shipped.
//!
//! Each command prints one line of JSON. Some run in turns: time slices that xtask requests on
//! stdin, so that it can interleave the signers that it compares. These print one line per turn.
//! xtask also pins the program to cores and measures its CPU time.

mod aes_gcm;
mod cluster;
mod library;
mod machines;
mod pipeline;
mod raw;
mod rotation;
mod searches;
mod sites;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand, ValueEnum};
use keycore_wire::KeyAlgorithm;
use serde_json::{Value, json};

use library::Signers;
use pipeline::Pipeline;
use raw::RawKey;
use sites::Sites;

/// Benchmarks signing in an engine and locally.
#[derive(Debug, Parser)]
#[command(name = "hsm-bench-signatures", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Creates the cluster of a fresh engine, its users, and one TLS key per algorithm.
    Provision(Engine),
    /// Adds keys of an algorithm to a provisioned cluster, until it has this number.
    MoreKeys {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        algorithm: Algorithm,
        #[arg(long)]
        keys: u64,
    },
    /// Keeps signatures in flight on one connection, in turns.
    Load {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        algorithm: Algorithm,
        /// Run one turn of this length, instead of reading turns from stdin.
        #[arg(long)]
        seconds: Option<u64>,
        #[arg(long)]
        in_flight: u32,
        /// Use this many keys in turn. `more-keys` generates them.
        #[arg(long, default_value_t = 1)]
        keys: u64,
        /// Also request the timing of each signature, as the proxy does.
        #[arg(long)]
        timed: bool,
    },
    /// Signs with aws-lc-rs directly, in turns, and measures its own CPU time.
    Raw {
        #[arg(long)]
        algorithm: Algorithm,
    },
    /// Signs through a PKCS#11 library from several threads, in turns.
    Library {
        #[arg(long)]
        library: PathBuf,
        #[arg(long)]
        pin: String,
        #[arg(long)]
        algorithm: Algorithm,
        #[arg(long)]
        threads: usize,
    },
    /// Encrypts or decrypts 32 KiB with AES-256-GCM through a PKCS#11 library, in turns.
    AesGcm {
        direction: aes_gcm::Direction,
        #[arg(long)]
        library: PathBuf,
        #[arg(long)]
        pin: String,
    },
    /// Searches for single keys through the PKCS#11 library, among those that `fill` generated.
    Searches {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        library: PathBuf,
        #[arg(long)]
        keys: u64,
    },
    /// Signs one at a time, alternating between the engine and aws-lc-rs, and reports medians in
    /// microseconds.
    Latency {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        algorithm: Algorithm,
        #[arg(long)]
        count: usize,
    },
    /// Adds P-256 keys to a provisioned cluster, with the numbers from `from` to `to`, exclusive.
    Fill {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        from: u64,
        #[arg(long)]
        to: u64,
    },
    /// Adds a P-256 key and a certificate for each site in a range.
    Sites {
        #[command(flatten)]
        engine: Engine,
        #[command(flatten)]
        sites: Sites,
    },
    /// Waits until an engine accepts connections, and signs once with the key of this number.
    First {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        number: u64,
    },
    /// Signs once with each of --keys keys, to load them into the engine's memory.
    Touch {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        keys: u64,
    },
    /// Generates keys on this engine and on others, one at a time on each.
    Commits {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        seconds: u64,
        /// Sockets of the other engines.
        others: Vec<PathBuf>,
    },
    /// Generates and deletes keys on this engine, in turns, while others sign with them.
    Revocations {
        #[command(flatten)]
        engine: Engine,
        /// Sockets of the other engines.
        others: Vec<PathBuf>,
    },
    /// Rotates the cluster key, signing from --seconds before the rotation until it completes.
    Rotate {
        #[command(flatten)]
        engine: Engine,
        #[arg(long)]
        seconds: u64,
    },
}

/// An engine's socket and the credentials for it.
#[derive(Debug, Clone, Args)]
struct Engine {
    #[arg(long)]
    socket: PathBuf,
    /// File that caches the session token between runs, so that password hashing is not measured.
    #[arg(long)]
    token: PathBuf,
    /// User to log in as, with the benchmarks' password.
    #[arg(long, default_value = cluster::USER)]
    user: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Algorithm {
    P256,
    P384,
    Rsa2048,
    Rsa3072,
    /// Available only in a cluster that xtask provisioned.
    Rsa4096,
}

impl From<Algorithm> for KeyAlgorithm {
    fn from(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::P256 => Self::P256,
            Algorithm::P384 => Self::P384,
            Algorithm::Rsa2048 => Self::Rsa2048,
            Algorithm::Rsa3072 => Self::Rsa3072,
            Algorithm::Rsa4096 => Self::Rsa4096,
        }
    }
}

type BenchResult<T> = Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    match run(&Arguments::parse().command) {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("hsm-bench-signatures: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: &Command) -> BenchResult<Value> {
    let empty_report = |()| json!({});
    match command {
        Command::Provision(engine) => cluster::provision(engine).map(empty_report),
        Command::MoreKeys { engine, algorithm, keys } => {
            cluster::more_keys(engine, *algorithm, *keys).map(empty_report)
        }
        Command::Load { engine, algorithm, seconds, in_flight, keys, timed } => {
            let pipeline = Pipeline::open(engine)?;
            let mut pipeline = if *timed { pipeline.timed() } else { pipeline };
            pipeline.select(cluster::label(*algorithm), *algorithm)?;
            for number in 1..*keys {
                pipeline.add(&cluster::further_label(*algorithm, number), *algorithm)?;
            }
            let mut turn = |time| Ok(json!({ "signatures": pipeline.run_for(time, *in_flight)? }));
            match seconds {
                Some(seconds) => turn(Duration::from_secs(*seconds)),
                None => run_turns(turn),
            }
        }
        Command::Raw { algorithm } => {
            let key = RawKey::generate(*algorithm)?;
            run_turns(|time| {
                let (signatures, cpu) = key.run_for(time)?;
                Ok(json!({ "signatures": signatures, "cpu_seconds": cpu.as_secs_f64() }))
            })
        }
        Command::Library { library, pin, algorithm, threads } => {
            let mut signers = Signers::new(library, pin, *algorithm, *threads)?;
            run_turns(|time| signers.run_for(time))
        }
        Command::AesGcm { direction, library, pin } => {
            let sessions = library::log_in(library, pin, 1)?;
            run_turns(|time| aes_gcm::run_for(&sessions[0], *direction, time))
        }
        Command::Searches { engine, library, keys } => searches::measure(engine, library, *keys),
        Command::Latency { engine, algorithm, count } => latency(engine, *algorithm, *count),
        Command::Fill { engine, from, to } => cluster::fill(engine, *from..*to).map(empty_report),
        Command::Sites { engine, sites } => sites::create(engine, sites).map(empty_report),
        Command::First { engine, number } => pipeline::first(engine, *number).map(empty_report),
        Command::Rotate { engine, seconds } => {
            rotation::rotate(engine, Duration::from_secs(*seconds))
        }
        Command::Commits { engine, seconds, others } => {
            machines::commits(engine, others, Duration::from_secs(*seconds))
        }
        Command::Revocations { engine, others } => machines::revocations(engine, others),
        Command::Touch { engine, keys } => pipeline::touch(engine, *keys).map(empty_report),
    }
}

/// Runs one turn per line of stdin. Each line gives the turn's duration in milliseconds.
fn run_turns(mut turn: impl FnMut(Duration) -> BenchResult<Value>) -> BenchResult<Value> {
    let mut turns = 0;
    for line in std::io::stdin().lines() {
        println!("{}", turn(Duration::from_millis(line?.trim().parse()?))?);
        turns += 1;
    }
    Ok(json!({ "turns": turns }))
}

/// Alternates between engine and local signatures, so that both run under the same conditions. The
/// overhead is the median of the pairwise differences. The difference of the medians would be wrong
/// on a machine that switches between two speeds.
fn latency(engine: &Engine, algorithm: Algorithm, count: usize) -> BenchResult<Value> {
    let mut pipeline = Pipeline::open(engine)?;
    let raw = RawKey::generate(algorithm)?;
    pipeline.select(cluster::label(algorithm), algorithm)?;
    let [mut engine_times, mut raw_times, mut overheads] = [const { Vec::new() }; 3];
    for turn in 0..count + count / 10 {
        let started = Instant::now();
        pipeline.sign_once()?;
        let engine = started.elapsed().as_secs_f64();
        let started = Instant::now();
        raw.sign()?;
        let raw = started.elapsed().as_secs_f64();
        if turn >= count / 10 {
            engine_times.push(engine);
            raw_times.push(raw);
            overheads.push(engine - raw);
        }
    }
    let micros = |samples: &mut Vec<f64>| {
        samples.sort_unstable_by(f64::total_cmp);
        samples[samples.len() / 2] * 1e6
    };
    Ok(json!({
        "engine_us": micros(&mut engine_times),
        "raw_us": micros(&mut raw_times),
        "added_us": micros(&mut overheads),
        "count": count
    }))
}
