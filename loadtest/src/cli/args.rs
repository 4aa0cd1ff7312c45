//! Command-line arguments.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::drill::{
    Adaptation, Drill, DrillError, DrillReport, Fault, LatencyLimit, Replica, RoundReport, Trigger,
};
use crate::limits::{MAX_CLIENTS, reserve_clients};
use crate::load::Load;
use crate::report::Report;
use crate::schedule::LoadLimit;
use crate::target::names::Numbers;
use crate::target::request_path::RequestPath;
use crate::target::{KeyExchange, Target, TargetError, TargetOptions, TlsVersion};
use crate::time::parse_duration;

const DEFAULT_DURATION: Duration = Duration::from_secs(10);
const DEFAULT_CONCURRENCY: u16 = 64;
const DEFAULT_ADDED_LATENCY: Duration = Duration::from_millis(250);
const DEFAULT_MAX_RESTART: Duration = Duration::from_secs(2);

/// Runs thousands of full TLS handshakes, and can kill engines during the load.
///
/// Every handshake is a new TCP connection. It resumes no session and verifies the server's chain,
/// name and signature, unless options change that. Exit code: 0 if all went well, 1 if handshakes
/// or a drill failed, 2 if the command could not be carried out.
#[derive(Debug, Parser)]
#[command(name = "hsm-loadtest", version)]
pub struct Cli {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Runs handshakes, full ones by default, and reports their rate, latencies and failures.
    #[command(after_help = "Example:
  hsm-loadtest handshakes --connect 127.0.0.1:8443 --ca .hsm-dev/ca.pem --duration 10s")]
    Handshakes(HandshakesArgs),
    /// Kills or freezes an engine of `hsm-proxy dev` during a load, and fails if a client notices
    /// it.
    #[command(after_help = "Example:
  hsm-loadtest drill --kill 0 --at 3s --rate 100")]
    Drill {
        /// State directory of the running `hsm-proxy dev`.
        #[arg(long, value_name = "DIR", default_value = ".hsm-dev")]
        state_dir: PathBuf,
        #[command(flatten)]
        args: DrillArgs,
    },
    #[command(flatten)]
    Manual(keycore_service::manual::Manual),
}

#[derive(Debug, Args)]
pub(super) struct HandshakesArgs {
    /// The server: host:port.
    #[arg(long, value_name = "ADDR", help_heading = "Server")]
    pub(super) connect: String,
    /// Additional server address; may be repeated. Handshakes use the addresses in round-robin
    /// order. A handshake that gets no response within a second, or loses its connection, tries the
    /// next address.
    #[arg(long, value_name = "ADDR", help_heading = "Server")]
    pub(super) fallback: Vec<String>,
    /// PEM file of the certificates to trust.
    #[arg(long, value_name = "FILE", help_heading = "Server")]
    pub(super) ca: PathBuf,
    /// Number of failed handshakes that are accepted without exit code 1.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(super) allow_failures: u64,
    #[command(flatten)]
    pub(super) load: LoadArgs,
}

/// The options of `hsm-loadtest drill` and `hsm-proxy drill`. A program with other defaults sets
/// the fields that are `None`.
#[derive(Clone, Debug, Args)]
#[command(group = clap::ArgGroup::new("disturbance").required(true))]
pub struct DrillArgs {
    /// Kill engine N with SIGKILL. The first engine is 0.
    #[arg(long, value_name = "N", group = "disturbance", help_heading = "Fault")]
    pub kill: Option<u16>,
    /// Freeze engine N with SIGSTOP, then resume it.
    #[arg(
        long,
        visible_alias = "stop",
        value_name = "N",
        group = "disturbance",
        help_heading = "Fault"
    )]
    freeze: Option<u16>,
    /// When to kill or freeze the engine: a time after the start of the load (3s), or a percentage
    /// of the load (50%) [default: 50%]
    #[arg(
        long,
        value_name = "TIME|PERCENT",
        value_parser = FaultTime::parse,
        help_heading = "Fault"
    )]
    at: Option<FaultTime>,
    /// How long the engine stays frozen. It continues earlier if the load ends earlier.
    #[arg(
        long = "for",
        value_name = "TIME",
        default_value = "5s",
        value_parser = parse_duration,
        help_heading = "Fault"
    )]
    pub frozen: Duration,
    /// Duration of the load before and after the failure.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, help_heading = "Load")]
    pub around: Option<Duration>,
    /// Number of rounds.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..),
        help_heading = "Fault"
    )]
    pub rounds: u32,
    /// Pause between two rounds.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "500ms",
        value_parser = parse_duration,
        help_heading = "Fault"
    )]
    pub pause: Duration,
    /// Maximum allowed handshake latency [default: 250ms more than the worst before the fault, or
    /// twice that latency]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, help_heading = "Limits")]
    pub max_latency: Option<Duration>,
    /// Run a baseline round first. The latency limit becomes ten times its p99, if that exceeds
    /// --max-latency.
    #[arg(long, help_heading = "Limits")]
    baseline: bool,
    /// Maximum time for a killed engine to serve again [default: 2s, plus 20 times the worst
    /// latency before the kill]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, help_heading = "Limits")]
    pub max_restart: Option<Duration>,
    /// Do not ask for confirmation. Only `hsm-proxy drill` asks.
    #[arg(long)]
    pub yes: bool,
    /// The server: host:port [default: 127.0.0.1:8443]
    #[arg(long, value_name = "ADDR", help_heading = "Server")]
    pub connect: Option<String>,
    /// PEM file of the certificates to trust [default: ca.pem in the state directory]
    #[arg(long, value_name = "FILE", help_heading = "Server")]
    pub ca: Option<PathBuf>,
    /// The options of the load.
    #[command(flatten)]
    pub load: LoadArgs,
}

impl DrillArgs {
    /// The number of the engine to kill or freeze.
    pub fn engine(&self) -> u16 {
        self.kill.or(self.freeze).unwrap_or(0)
    }

    /// Returns how to judge latency: only an explicit limit ignores how busy the machine is.
    pub(crate) fn latency_limit(&self) -> LatencyLimit {
        if self.max_latency.is_some() { LatencyLimit::Total } else { LatencyLimit::Added }
    }

    /// Runs a drill, whose limits adapt to the machine's load unless these options set them.
    /// `before` is the report of an undisturbed load that has just run.
    ///
    /// # Errors
    ///
    /// As [`Drill::run`].
    pub async fn run(
        &self,
        drill: &Drill,
        before: Option<&Report>,
        on_round: impl FnMut(&RoundReport),
    ) -> Result<DrillReport, DrillError> {
        let restart = self.max_restart.map_or(LatencyLimit::Added, |_| LatencyLimit::Total);
        let earlier_latency = Duration::from_secs_f64(
            before.map_or(0.0, |report| report.max_latency_without_wait_ms) / 1e3,
        );
        let adaptation = Adaptation { latency: self.latency_limit(), restart, earlier_latency };
        drill.run_adapted(adaptation, on_round).await
    }

    /// Returns the duration of a load that continues for `rest` after the fault.
    pub fn duration_with(&self, rest: Duration) -> Duration {
        match self.at {
            Some(FaultTime::After(time)) => time + rest,
            Some(FaultTime::Percentage(Percent(before))) => {
                rest * 100 / u32::from(100 - before).max(1)
            }
            None => self.around.unwrap_or(rest) + rest,
        }
    }

    /// Returns the drill of `replica`. Clients trust `ca` and `other_cas`, unless `--ca` is given.
    ///
    /// # Errors
    ///
    /// If the address, the name or a certificate file is unusable.
    pub fn to_drill(
        &self,
        replica: Replica,
        ca: &Path,
        other_cas: &[PathBuf],
    ) -> Result<Drill, TargetError> {
        let disturbance = if self.kill.is_some() { Fault::Kill } else { Fault::Stop(self.frozen) };
        let mut load = self.load.clone();
        if let Some(around) = self.around {
            let frozen = if self.kill.is_some() { Duration::ZERO } else { self.frozen };
            load.duration.get_or_insert(self.duration_with(frozen + around));
        }
        let connect = self.connect.as_deref().unwrap_or("127.0.0.1:8443");
        let load = match &self.ca {
            Some(ca) => load.load(connect, ca, &[])?,
            None => load.load(connect, ca, other_cas)?,
        };
        Ok(Drill {
            replica,
            number: self.engine(),
            disturbance,
            at: match self.at {
                Some(FaultTime::Percentage(percent)) => percent.to_trigger(load.extent),
                Some(FaultTime::After(time)) => Trigger::After(time),
                None => self.around.map_or(Trigger::midpoint(load.extent), Trigger::After),
            },
            load,
            rounds: self.rounds,
            pause: self.pause,
            max_latency: self.max_latency.unwrap_or(DEFAULT_ADDED_LATENCY),
            baseline: self.baseline,
            max_restart: self.max_restart.unwrap_or(DEFAULT_MAX_RESTART),
        })
    }
}

/// The options that shape a load.
#[derive(Clone, Debug, Args)]
pub struct LoadArgs {
    /// The server name to request. The certificate must be valid for it [default: localhost]
    #[arg(long, visible_alias = "site", value_name = "NAME", help_heading = "Server")]
    pub server_name: Option<String>,
    /// Request names with these numbers in turn: each replaces {} in --server-name. No name is
    /// repeated before all were requested.
    #[arg(long, value_name = "FROM..TO", conflicts_with = "resume", help_heading = "Server")]
    numbers: Option<Numbers>,
    /// Skip this many of the numbered names, because an earlier run has requested them.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        requires = "numbers",
        help_heading = "Server"
    )]
    skip: u64,
    /// How long to start new handshakes [default: 10s]
    #[arg(
        long,
        value_name = "TIME",
        value_parser = parse_duration,
        conflicts_with = "count",
        help_heading = "Load"
    )]
    pub duration: Option<Duration>,
    /// Number of handshakes, instead of --duration.
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..),
        help_heading = "Load"
    )]
    count: Option<u64>,
    /// Maximum number of concurrent handshakes [default: 64, or as many as --rate needs]
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_CLIENTS)),
        help_heading = "Load"
    )]
    pub concurrency: Option<u16>,
    /// Start this many handshakes per second, however slow the server is. Latencies then count from
    /// the time at which a handshake was due.
    #[arg(long, value_name = "PER_SECOND", value_parser = parse_rate, help_heading = "Load")]
    pub rate: Option<f64>,
    /// Number of threads of the client.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=1024),
        help_heading = "Load"
    )]
    threads: u16,
    /// Time limit for a handshake.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "10s",
        value_parser = parse_duration,
        help_heading = "Load"
    )]
    timeout: Duration,
    /// Offer only this version of TLS.
    #[arg(long, value_name = "VERSION", help_heading = "TLS")]
    tls: Option<TlsVersion>,
    /// Offer only these key exchange groups, with a key share for the first. A server that prefers
    /// another one sends a HelloRetryRequest.
    #[arg(long, value_name = "GROUP", value_delimiter = ',', help_heading = "TLS")]
    key_exchange: Vec<KeyExchange>,
    /// Offer only X25519, or the hybrid of --key-exchange, with an X25519 key share that costs the
    /// client nothing and the server as much as usual. With X25519 alone, anyone who sees the
    /// traffic can decrypt it.
    #[arg(long, help_heading = "TLS")]
    insecure_key_share: bool,
    /// Resume sessions: each client makes one full handshake, and then resumes with the ticket of
    /// the previous one.
    #[arg(long, help_heading = "TLS")]
    resume: bool,
    /// Also request this path on each connection, or / if none is given. Any status but 2xx and 3xx
    /// counts as a failure.
    #[arg(
        long,
        value_name = "PATH",
        num_args = 0..=1,
        default_missing_value = "/",
        help_heading = "Load"
    )]
    request: Option<RequestPath>,
    /// Verify the signature of only one in N handshakes. Verification is a quarter of a handshake's
    /// cost for the client. This helps if the client has no more CPU time than the server.
    #[arg(long, value_name = "N", default_value = "1", help_heading = "TLS")]
    verify_one_in: NonZeroU32,
    /// Write the report as JSON, to this file or to standard output (-).
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    pub json: Option<PathBuf>,
}

impl LoadArgs {
    pub(super) fn load(
        &self,
        connect: &str,
        ca: &Path,
        other_cas: &[PathBuf],
    ) -> Result<Load, TargetError> {
        let new_target = match (self.insecure_key_share, &self.key_exchange[..]) {
            (false, _) => Target::with_other_cas,
            (true, [] | [KeyExchange::X25519]) => Target::with_insecure_key_share,
            (true, [KeyExchange::X25519Mlkem768]) => Target::with_cheap_hybrid_key_share,
            (true, _) => return Err(TargetError::KeyShare),
        };
        let options = TargetOptions {
            connect: connect.to_owned(),
            ca: ca.to_owned(),
            server_name: self.server_name.as_deref().unwrap_or("localhost").to_owned(),
            numbers: self.numbers.clone(),
            skip: self.skip,
            version: self.tls,
            key_exchange: self.key_exchange.clone(),
            resume: self.resume,
            request: self.request.clone(),
            verify_one_in: self.verify_one_in,
        };
        let duration = LoadLimit::Duration(self.duration.unwrap_or(DEFAULT_DURATION));
        let default = if self.rate.is_some() { MAX_CLIENTS } else { DEFAULT_CONCURRENCY };
        let concurrency = reserve_clients(self.concurrency, default);
        Ok(Load {
            target: new_target(&options, other_cas)?,
            extent: self.count.map_or(duration, LoadLimit::Count),
            rate: self.rate,
            concurrency,
            threads: self.threads,
            timeout: self.timeout,
        })
    }
}

/// A time such as `3s`, or a percentage such as `50%`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FaultTime {
    After(Duration),
    Percentage(Percent),
}

/// A percentage from 0 to 100.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Percent(u8);

impl FaultTime {
    fn parse(text: &str) -> Result<Self, InvalidFaultTime> {
        match text.strip_suffix('%') {
            Some(number) => {
                let percent = number
                    .parse()
                    .ok()
                    .filter(|percent| *percent <= 100)
                    .ok_or(InvalidFaultTime)?;
                Ok(Self::Percentage(Percent(percent)))
            }
            None => parse_duration(text).map(Self::After).map_err(|_| InvalidFaultTime),
        }
    }
}

impl Percent {
    pub(super) fn to_trigger(self, limit: LoadLimit) -> Trigger {
        match limit {
            LoadLimit::Count(count) => {
                let share = u128::from(count) * u128::from(self.0) / 100;
                Trigger::Handshakes(u64::try_from(share).unwrap_or(count))
            }
            LoadLimit::Duration(duration) => Trigger::After(duration * u32::from(self.0) / 100),
        }
    }
}

fn parse_rate(text: &str) -> Result<f64, InvalidRate> {
    text.parse().ok().filter(|rate: &f64| rate.is_finite() && *rate > 0.0).ok_or(InvalidRate)
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("write a time like 3s, or a percentage like 50%")]
struct InvalidFaultTime;

#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("write a number greater than 0")]
struct InvalidRate;

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_drill_requires_exactly_one_fault() {
        assert!(Cli::try_parse_from(["hsm-loadtest", "drill"]).is_err());
        assert!(
            Cli::try_parse_from(["hsm-loadtest", "drill", "--kill", "0", "--stop", "1"]).is_err()
        );
        assert!(
            Cli::try_parse_from(["hsm-loadtest", "drill", "--kill", "0", "--at", "3s"]).is_ok()
        );
    }

    #[test]
    fn the_path_of_a_request_is_optional() {
        let path = |options: &[&str]| {
            let line = [&["hsm-loadtest", "drill"], options, &["--kill", "0"]].concat();
            let Command::Drill { args, .. } = Cli::try_parse_from(line).ok()?.command else {
                panic!("another command")
            };
            Some(args.load.request.map(|path| path.to_string()).unwrap_or_default())
        };
        assert_eq!(path(&[]).unwrap(), "");
        assert_eq!(path(&["--request"]).unwrap(), "/");
        assert_eq!(path(&["--request", "/health?a=%20"]).unwrap(), "/health?a=%20");
        for invalid in ["", "health", "https://a/", "/a b", "/a\r\nb: c", "/a#b", "/ä"] {
            assert_eq!(path(&["--request", invalid]), None, "{invalid}");
        }
    }

    #[test]
    fn at_is_a_time_or_a_percentage() {
        assert_eq!(FaultTime::parse("3s"), Ok(FaultTime::After(Duration::from_secs(3))));
        assert_eq!(FaultTime::parse("50%"), Ok(FaultTime::Percentage(Percent(50))));
        assert!(FaultTime::parse("101%").is_err());
        assert_eq!(Percent(50).to_trigger(LoadLimit::Count(2000)), Trigger::Handshakes(1000));
        assert_eq!(
            Percent(30).to_trigger(LoadLimit::Duration(Duration::from_secs(10))),
            Trigger::After(Duration::from_secs(3))
        );
    }
}
