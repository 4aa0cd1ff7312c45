//! The clients of `cargo xtask bench`: attackers, idle connections, a bystander, visitors, and
//! loads for HTTP/3 and hsm-kms. Never shipped.

mod bystander;
mod flood;
mod frames;
mod idle;
mod kms;
mod slow;
mod tls;
mod visits;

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
    /// Floods the server with HTTP/2 frames, and reconnects whenever it is disconnected.
    Flood {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        kind: Kind,
        /// The source address.
        #[arg(long, default_value_t = Ipv4Addr::LOCALHOST)]
        from: Ipv4Addr,
        #[arg(long)]
        seconds: u64,
    },
    /// Makes one request on each of --count connections, prints `ready`, and keeps them open until
    /// stdin is closed.
    Idle {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        count: usize,
        /// HTTP/2 instead of HTTP/1.1.
        #[arg(long)]
        http2: bool,
    },
    /// Starts slow transfers on --count connections, prints `ready`, and continues until stdin is
    /// closed.
    Slow {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        kind: slow::Kind,
        #[arg(long)]
        count: u16,
    },
    /// Sends requests at a fixed rate on one connection, and reports their latencies.
    Bystander {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        seconds: u64,
        #[arg(long, default_value_t = 200)]
        per_second: u32,
    },
    /// Requests /small over HTTP/3 as fast as possible, and reports the number of requests.
    Http3 {
        #[command(flatten)]
        server: Server,
        #[arg(long)]
        seconds: u64,
        #[arg(long)]
        connections: usize,
        /// Concurrent requests per connection.
        #[arg(long, default_value_t = 1)]
        streams: usize,
        /// How many times each concurrent request is repeated before the connection is replaced.
        #[arg(long, default_value_t = u64::MAX)]
        rounds: u64,
    },
    /// Makes one request on each new connection, and reports the number of visits.
    Visits {
        #[command(flatten)]
        visit: visits::Visit,
        #[command(flatten)]
        schedule: visits::Schedule,
    },
    /// Reads endless responses: prints `ready`, a report after --bytes, and continues until stdin
    /// is closed.
    Events {
        #[command(flatten)]
        visit: visits::Visit,
        #[arg(long)]
        bytes: usize,
    },
    /// Encrypts and decrypts through the KMS, Transit or XKS API, and checks the replies.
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
        Command::Flood { server, kind, from, seconds } => flood::run(
            &target(server, true)?.with_source(*from),
            *kind,
            Duration::from_secs(*seconds),
        ),
        Command::Idle { server, count, http2 } => {
            idle::run(&target(server, *http2)?, *count, *http2)
        }
        Command::Slow { server, kind, count } => {
            slow::run(&target(server, kind.is_http2())?, *kind, *count)
        }
        Command::Bystander { server, seconds, per_second } => {
            let target = target(server, false)?.with_source(Ipv4Addr::new(127, 0, 0, 2));
            bystander::run(&target, Duration::from_secs(*seconds), *per_second)
        }
        &Command::Http3 { ref server, seconds, connections, streams, rounds } => {
            let plan = http3::Plan { path: "/small", connections, streams, rounds };
            run_http3_load(server, plan, Duration::from_secs(seconds))
                .map_err(|error| error as Error)
        }
        Command::Visits { visit, schedule } => visit.repeat(schedule).map_err(|it| it as Error),
        Command::Events { visit, bytes } => visit.receive_events(*bytes).map_err(|it| it as Error),
        Command::Kms(load) => load.run(),
    }
}

fn run_http3_load(server: &Server, plan: http3::Plan, time: Duration) -> Result<(), http3::Error> {
    // Use the same group as the other benchmarks, which all servers support.
    let kx_groups = vec![aws_lc_rs::kx_group::X25519];
    let provider = CryptoProvider { kx_groups, ..aws_lc_rs::default_provider() };
    provider.install_default().map_err(|_| "a crypto provider is already installed")?;
    let load = http3::Load::start(server.connect, &http3::tls_config_with_ca(&server.ca)?, plan)?;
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
