//! The command line.

mod args;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use serde::Serialize;

use crate::drill::{DrillError, Replica};
use crate::load::LoadError;
use crate::report::Report;
use crate::shutdown::{ShutdownSignal, wait_for_completion};
use crate::target::TargetError;
use crate::time::format_count;

pub use args::{Cli, DrillArgs, LoadArgs};
use args::{Command, HandshakesArgs};

/// Runs the command. The exit code is 0 on success, 1 if handshakes or a drill failed, and 2 if the
/// command could not run.
pub fn run(cli: &Cli) -> ExitCode {
    let outcome = match &cli.command {
        Command::Handshakes(args) => handshakes(args),
        Command::Drill { state_dir, args } => drill(state_dir, args),
        Command::Manual(manual) => return manual.run::<Cli>(),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("hsm-loadtest: {error}");
            let has_failed = matches!(error, Error::Drill(DrillError::EngineUnused(_)));
            ExitCode::from(if has_failed { 1 } else { 2 })
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("there is no engine {requested}: the engines are {}", .running.join(", "))]
    NoEngine { requested: u16, running: Vec<String> },
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Drill(#[from] DrillError),
    #[error("can't start the async runtime: {0}")]
    Runtime(io::Error),
    #[error("--json {}: {source}", path.display())]
    Json { path: PathBuf, source: io::Error },
}

fn handshakes(args: &HandshakesArgs) -> Result<bool, Error> {
    let mut load = args.load.load(&args.connect, &args.ca, &[])?;
    load.target = load.target.with_fallbacks(&args.fallback)?;
    let report = runtime()?.block_on(async {
        let mut shutdown = ShutdownSignal::install().map_err(Error::Runtime)?;
        let started = Instant::now();
        let mut running = load.clone().start()?;
        wait_for_completion(&mut running, &mut shutdown, String::new()).await?;
        Ok::<_, Error>(Report::new(&load, started.elapsed(), running.tally()))
    })?;
    print_text(args.load.json.as_deref(), &report.to_string());
    write_json(args.load.json.as_deref(), &report)?;
    if report.handshakes == 0 && report.failed == 0 {
        print_text(args.load.json.as_deref(), "no handshake was made\n");
    }
    Ok(report.failed <= args.allow_failures && report.resumed == 0 && report.handshakes > 0)
}

fn drill(state_dir: &Path, args: &DrillArgs) -> Result<bool, Error> {
    let replica = Replica::new(state_dir, args.engine());
    // Checked first, because a wrong state directory is the most frequent mistake, and would
    // otherwise be reported as a missing CA file.
    replica.process().map_err(|error| {
        let sockets = keycore_client::sockets_in(&state_dir.join("run")).unwrap_or_default();
        let numbers = (0..u16::MAX).take(sockets.len());
        let running = numbers.filter(|&number| Replica::new(state_dir, number).process().is_ok());
        let running: Vec<_> = running.map(|number| number.to_string()).collect();
        if running.is_empty() || usize::from(args.engine()) < sockets.len() {
            return Error::Drill(error.into());
        }
        Error::NoEngine { requested: args.engine(), running }
    })?;
    let drill = args.to_drill(replica, &state_dir.join("ca.pem"), &[])?;
    let json = args.load.json.as_deref();
    let rounds = args.run(&drill, None, |round| print_text(json, &format!("{round}\n")));
    let report = runtime()?.block_on(rounds)?;
    if let Some(baseline) = &report.baseline {
        print_text(
            json,
            &format!(
                "undisturbed: {} handshakes, p99 {} ms\n",
                format_count(baseline.handshakes),
                baseline.latency_ms.p99
            ),
        );
    }
    print_text(json, &report.to_string());
    write_json(json, &report)?;
    Ok(report.passed)
}

fn runtime() -> Result<tokio::runtime::Runtime, Error> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::Runtime)
}

/// Prints human-readable text to stdout, or to stderr if JSON goes to stdout.
fn print_text(json: Option<&Path>, text: &str) {
    // Ignore a closed pipe: the exit code still gives the result.
    let _ = if json == Some(Path::new("-")) {
        io::stderr().write_all(text.as_bytes())
    } else {
        io::stdout().write_all(text.as_bytes())
    };
}

fn write_json(path: Option<&Path>, report: &impl Serialize) -> Result<(), Error> {
    let Some(path) = path else { return Ok(()) };
    let failed = |source| Error::Json { path: path.to_owned(), source };
    let mut json = serde_json::to_vec_pretty(report).map_err(|error| failed(error.into()))?;
    json.push(b'\n');
    if path == Path::new("-") { io::stdout().write_all(&json) } else { fs::write(path, &json) }
        .map_err(failed)
}
