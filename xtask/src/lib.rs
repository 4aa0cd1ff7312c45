//! `cargo xtask`: the project's development tasks, such as testing, packaging and benchmarking.
//!
//! The public modules are for the benchmarks in `tests/bench/runner`.

mod bench;
pub mod cargo;
pub mod certificate;
mod dev;
mod dist;
pub mod engines;
pub mod error;
mod images;
pub mod kms_stack;
mod layers;
pub mod process;
pub mod release;
mod scan;
mod soak;
mod test;
pub mod tools;
mod windows;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Development tasks: run, test, package, benchmark and scan.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Builds the programs and runs `hsm-proxy dev`: cluster, keys, certificates, engines and
    /// proxy.
    Dev(dev::Dev),
    /// Runs the first tier of tests, both tiers, or tests by name. Installs the tools that they
    /// need, if permitted.
    Test(test::Test),
    /// Checks all sets of key attributes, and runs a bounded search for operations that reveal or
    /// misuse a key.
    Verify,
    /// Serves paced traffic while engines are killed and frozen, and servers reload and upgrade.
    /// Fails if a request is lost, or a server keeps growing.
    Soak(soak::Soak),
    /// Builds the programs as they are shipped, with profile-guided optimization of hsm-proxy.
    Release(release::Release),
    /// Builds .deb and .rpm packages and a tarball; checks, signs or reproduces them.
    Dist(dist::Dist),
    /// Builds container images from those packages; checks them, the Helm chart and the
    /// CloudFormation template.
    Images(images::Images),
    /// Builds the key storage provider for Windows; tests it under Wine.
    Windows(windows::Windows),
    /// Compares throughput per CPU-second with other servers, and writes a report to
    /// loadtest/results.
    #[command(disable_help_flag = true)]
    Bench(bench::Bench),
    /// Checks that the top-level modules of each crate have no import cycle.
    Layers(layers::Layers),
    /// Scans the proxy's TLS with testssl.sh and sslyze, and fails on unexpected findings.
    Scan(scan::Scan),
}

/// Runs the task that the command line names.
pub fn run() -> ExitCode {
    error::exit_code(match &Cli::parse().command {
        Command::Dev(dev) => dev.run(),
        Command::Test(test) => test.run(),
        Command::Verify => test::Test::verification().run(),
        Command::Soak(soak) => soak.run(),
        Command::Release(release) => release.run(),
        Command::Dist(dist) => dist.run(),
        Command::Images(images) => images.run(),
        Command::Windows(windows) => windows.run(),
        Command::Bench(bench) => bench.run(),
        Command::Layers(layers) => layers.run(),
        Command::Scan(scan) => scan.run(),
    })
}
