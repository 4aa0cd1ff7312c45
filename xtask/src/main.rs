//! `cargo xtask dev|test|release|bench|scan`: builds and runs what a contributor needs, by one
//! command each.

mod bench;
mod cargo;
mod dev;
mod dist;
mod engines;
mod error;
mod images;
mod kms_stack;
mod layers;
mod process;
mod release;
mod scan;
mod test;
mod tools;
mod windows;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Builds and runs what a contributor needs, by one command each.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Builds the programs and becomes `hsm-proxy dev`: cluster, keys, certificates,
    /// engines and proxy.
    Dev(dev::Dev),
    /// Runs the first tier of tests, both tiers, or the tests with a name. Installs the tools that
    /// they need if it may.
    Test(test::Test),
    /// Builds the programs as they are shipped; hsm-proxy is optimized with a profile of its work
    /// under load.
    Release(release::Release),
    /// Makes .deb and .rpm packages and a tarball; checks, signs or reproduces them.
    Dist(dist::Dist),
    /// Makes container images of those packages; checks them, the Helm chart and the template.
    Images(images::Images),
    /// Builds the key storage provider for Windows; tries it under Wine.
    Windows(windows::Windows),
    /// Measures work per CPU-second side by side with peers, and writes a report to
    /// loadtest/results.
    Bench(bench::Bench),
    /// Checks that the top-level modules of each crate have no import cycle.
    #[command(alias = "rooms")]
    Layers(layers::Layers),
    /// Has testssl.sh and sslyze look at the proxy's TLS, and fails if they find something that is
    /// not explained.
    Scan(scan::Scan),
}

fn main() -> ExitCode {
    let outcome = match &Cli::parse().command {
        Command::Dev(dev) => dev.run(),
        Command::Test(test) => test.run(),
        Command::Release(release) => release.run(),
        Command::Dist(dist) => dist.run(),
        Command::Images(images) => images.run(),
        Command::Windows(windows) => windows.run(),
        Command::Bench(bench) => bench.run(release::build),
        Command::Layers(layers) => layers.run(),
        Command::Scan(scan) => scan.run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error}");
            ExitCode::FAILURE
        }
    }
}
