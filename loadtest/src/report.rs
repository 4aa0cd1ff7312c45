//! The result of a load, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::limits::{describe_client_limit, is_limited_by_open_files};
use crate::load::Load;
use crate::tally::Tally;
use crate::time::{format_count, format_duration, millis};

/// The result of a load.
///
/// Gains fields over time: construct it with `..Report::new(…)`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub struct Report {
    /// The server's address.
    pub address: String,
    /// Protocol version, cipher suite and key exchange group of the first handshake; empty if none
    /// succeeded.
    pub negotiated: Vec<String>,
    /// Whether each client resumed sessions after its first handshake.
    pub resume: bool,
    /// The signature of one in this many handshakes was verified.
    pub verify_one_in: u32,
    /// Maximum number of concurrent handshakes.
    pub concurrency: u16,
    /// Seconds from the beginning of the first handshake to the end of the last.
    pub seconds: f64,
    /// Handshakes that succeeded.
    pub handshakes: u64,
    /// Successful handshakes per second.
    pub rate: f64,
    /// Handshakes that failed.
    pub failed: u64,
    /// Failures caused by the server resuming a session when a full handshake was required.
    pub resumed: u64,
    /// The number of fallbacks: handshakes that succeeded at another address than the first one
    /// tried.
    pub elsewhere: u64,
    /// Handshakes aborted by Ctrl-C.
    pub abandoned: u64,
    /// Number of failures for each reason.
    pub failures: BTreeMap<String, u64>,
    /// The message of the first failure for each reason.
    pub examples: BTreeMap<String, String>,
    /// Time from connecting (in an open loop, from the scheduled start) to the client's Finished.
    pub latency_ms: Latency,
    /// The longest time until a handshake failed, in milliseconds; zero if none did.
    pub slowest_failure_ms: f64,
    /// The results of each second.
    pub timeline: Vec<SecondReport>,
    /// The highest number of concurrent handshakes. An open loop may need fewer than `concurrency`.
    pub clients: usize,
    /// The longest latency without the wait for a free client, in milliseconds.
    pub max_latency_without_wait_ms: f64,
    /// A description of each limit that the load generator itself has reached.
    pub generator_limits: Vec<String>,
}

/// Latencies in milliseconds; all zero if no handshake succeeded.
#[derive(Clone, Copy, Debug, Serialize)]
#[allow(missing_docs)] // the field names are self-explanatory
pub struct Latency {
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

/// The results of one second of the load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct SecondReport {
    /// Number of the second, from 0.
    pub second: usize,
    /// Handshakes that succeeded.
    pub handshakes: u64,
    /// Handshakes that failed.
    pub failed: u64,
    /// The maximum latency of the successful handshakes.
    pub worst_ms: f64,
}

impl Report {
    /// Creates the report of a load that ran for `elapsed`.
    pub fn new(load: &Load, elapsed: Duration, tally: &Tally) -> Self {
        let seconds = elapsed.as_secs_f64();
        #[allow(clippy::cast_precision_loss)] // exact up to 2^53 handshakes
        let rate = if seconds > 0.0 { tally.handshakes() as f64 / seconds } else { 0.0 };
        let mut clients = tally.delays.peak_clients;
        let mut generator_limits = tally.delays.describe(load.concurrency);
        if load.rate.is_none() {
            clients = load.concurrency.into();
            if is_limited_by_open_files(load.concurrency) {
                generator_limits.push(describe_client_limit(load.concurrency));
            }
        }
        Self {
            address: load.target.address().to_string(),
            negotiated: tally
                .negotiated
                .iter()
                .flat_map(|n| [&n.version, &n.cipher_suite, &n.key_exchange])
                .cloned()
                .collect(),
            resume: load.target.resume,
            verify_one_in: load.target.verify_one_in,
            concurrency: load.concurrency,
            seconds: (seconds * 1e3).round() / 1e3,
            handshakes: tally.handshakes(),
            rate: (rate * 10.0).round() / 10.0,
            failed: tally.failed_count(),
            resumed: tally.failed_by("resumed"),
            elsewhere: tally.fallbacks,
            abandoned: tally.abandoned(),
            failures: tally
                .failures
                .iter()
                .map(|(name, failures)| (name.clone(), failures.count))
                .collect(),
            examples: tally
                .failures
                .iter()
                .map(|(name, failures)| (name.clone(), failures.example.clone()))
                .collect(),
            latency_ms: Latency::new(tally),
            slowest_failure_ms: millis(tally.slowest_failure),
            timeline: tally
                .seconds
                .iter()
                .enumerate()
                .map(|(second, tally)| SecondReport {
                    second,
                    handshakes: tally.handshakes,
                    failed: tally.failed,
                    worst_ms: millis(tally.max_latency),
                })
                .collect(),
            clients,
            max_latency_without_wait_ms: millis(tally.max_latency_without_wait),
            generator_limits,
        }
    }
}

impl Latency {
    fn new(tally: &Tally) -> Self {
        let latency_at = |quantile| millis(tally.latency_at(quantile));
        Self {
            mean: (tally.latency.mean()).round() / 1e3,
            p50: latency_at(0.5),
            p90: latency_at(0.9),
            p99: latency_at(0.99),
            p999: latency_at(0.999),
            max: millis(tally.max_latency()),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} {} handshakes in {:.1} s: {:.0}/s, {} failed",
            format_count(self.handshakes),
            if self.resume { "resumed" } else { "full" },
            self.seconds,
            self.rate,
            format_count(self.failed)
        )?;
        if !self.negotiated.is_empty() {
            writeln!(
                f,
                "{} with {}, {} at a time",
                self.negotiated.join(", "),
                self.address,
                self.clients
            )?;
        }
        if self.handshakes > 0 {
            let show = |ms: f64| format_duration(Duration::from_secs_f64(ms / 1e3));
            let Latency { p50, p90, p99, p999, max, .. } = self.latency_ms;
            writeln!(
                f,
                "latency: p50 {}, p90 {}, p99 {}, p99.9 {}, max {}",
                show(p50),
                show(p90),
                show(p99),
                show(p999),
                show(max)
            )?;
        }
        if self.elsewhere > 0 {
            writeln!(f, "{} at a fallback address", format_count(self.elsewhere))?;
        }
        if self.abandoned > 0 {
            writeln!(f, "{} were aborted", format_count(self.abandoned))?;
        }
        for (reason, count) in &self.failures {
            write!(f, "{:>10}  {reason}", format_count(*count))?;
            match self.examples.get(reason) {
                Some(example) if example != reason => writeln!(f, " ({example})")?,
                _ => writeln!(f)?,
            }
        }
        for limit in &self.generator_limits {
            writeln!(f, "limit of the load generator: {limit}")?;
        }
        Ok(())
    }
}
