//! Attackers, idle connections, a bystander, load by HTTP/3 and for hsm-kms: clients of
//! `cargo xtask bench`. Never shipped.

mod bystander;
mod flood;
mod frames;
mod idle;
mod kms;
mod tls;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use hsm_bench_clients::http3;
use rustls::crypto::{CryptoProvider, aws_lc_rs};

use flood::Kind;
use tls::Target;

type Error = Box<dyn std::error::Error>;

#[derive(Debug, Parser)]
#[command(name = "hsm-bench-clients", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Floods the server with frames of HTTP/2, and connects again whenever it is thrown out.
    Flood {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        kind: Kind,
        /// The address of this machine to come from.
        #[arg(long, default_value_t = Ipv4Addr::LOCALHOST)]
        from: Ipv4Addr,
        #[arg(long)]
        seconds: u64,
    },
    /// Makes one request on each of so many connections, says `ready`, and keeps them until its
    /// input ends.
    Idle {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        count: usize,
        /// HTTP/2 instead of HTTP/1.1.
        #[arg(long)]
        http2: bool,
    },
    /// Makes requests at appointed times on one connection, and reports their latencies.
    Bystander {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        seconds: u64,
        #[arg(long, default_value_t = 200)]
        per_second: u32,
    },
    /// Makes requests for /small by HTTP/3 without a pause, and reports their number.
    Http3 {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        seconds: u64,
        #[arg(long)]
        connections: usize,
        /// Requests at a time on each connection.
        #[arg(long, default_value_t = 1)]
        streams: usize,
        /// How many times these are repeated on one connection.
        #[arg(long, default_value_t = u64::MAX)]
        rounds: u64,
    },
    /// Encrypts and decrypts by the KMS, Transit or XKS API, and checks the replies.
    Kms(kms::Load),
}

#[derive(Debug, Args)]
struct Server {
    #[arg(long)]
    connect: SocketAddr,
    /// PEM file of the certificate to trust.
    #[arg(long)]
    ca: PathBuf,
}

fn main() -> ExitCode {
    match run(&Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("hsm-bench-clients: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: &Command) -> Result<(), Error> {
    let target = |server: &Server, http2| Target::new(server.connect, &server.ca, http2);
    match command {
        Command::Flood { server, kind, from, seconds } => {
            flood::run(&target(server, true)?.from(*from), *kind, Duration::from_secs(*seconds))
        }
        Command::Idle { server, count, http2 } => {
            idle::run(&target(server, *http2)?, *count, *http2)
        }
        Command::Bystander { server, seconds, per_second } => {
            let target = target(server, false)?.from(Ipv4Addr::new(127, 0, 0, 2));
            bystander::run(&target, Duration::from_secs(*seconds), *per_second)
        }
        &Command::Http3 { ref server, seconds, connections, streams, rounds } => {
            let plan = http3::Plan { path: "/small", connections, streams, rounds };
            load_by_http3(server, plan, Duration::from_secs(seconds))
                .map_err(|error| error as Error)
        }
        Command::Kms(load) => load.run(),
    }
}

fn load_by_http3(server: &Server, plan: http3::Plan, time: Duration) -> Result<(), http3::Error> {
    // The group of the other benchmarks, which all servers have.
    let kx_groups = vec![aws_lc_rs::kx_group::X25519];
    let provider = CryptoProvider { kx_groups, ..aws_lc_rs::default_provider() };
    provider.install_default().map_err(|_| "TLS has its algorithms already")?;
    let load = http3::Load::start(server.connect, &http3::trusting(&server.ca)?, plan)?;
    std::thread::sleep(time);
    let tally = load.end();
    let report = serde_json::json!({
        "connections": tally.connections,
        "requests": tally.requests,
        "failed": tally.failed,
        "failure": tally.failure,
    });
    println!("{report}");
    Ok(())
}
