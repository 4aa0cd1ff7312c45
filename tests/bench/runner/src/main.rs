//! `hsm-bench`: the program behind `cargo xtask bench`, and the training load of optimized builds.

mod bench;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

/// Compares throughput per CPU-second with other servers, and writes a report to loadtest/results.
#[derive(Parser)]
#[command(name = "cargo xtask bench", bin_name = "cargo xtask bench")]
struct Cli {
    #[command(flatten)]
    bench: bench::Bench,
    /// Measure nothing, and redraw the plots of docs/performance.md from loadtest/results.
    #[arg(long, exclusive = true)]
    plot: bool,
    /// Run the hsm-proxy of this directory under the training load, instead of a benchmark.
    #[arg(long, value_name = "DIR", hide = true)]
    train: Option<PathBuf>,
    /// Only check that this machine can run the training load.
    #[arg(long, hide = true)]
    check_training_tools: bool,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    xtask::error::exit_code(match &cli.train {
        Some(programs) => bench::run_training_load(programs),
        None if cli.check_training_tools => bench::check_training_tools(),
        None if cli.plot => bench::write_plots(),
        None => cli.bench.run(),
    })
}
