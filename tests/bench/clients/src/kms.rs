//! An encrypt and decrypt load for the APIs of hsm-kms, with one thread per connection.
//!
//! It prints `ready` once the connections are warmed up, starts when it reads a line from stdin,
//! and prints a report. After the next line, it decrypts its last ciphertexts and prints
//! `verified`.

mod http;
mod session;
mod sigv4;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Barrier, OnceLock};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::Error;
use session::{Api, Session};

#[derive(Debug, Args)]
pub(crate) struct Load {
    #[arg(long)]
    connect: SocketAddr,
    /// Use TLS, and trust the certificate in this PEM file.
    #[arg(long)]
    ca: Option<PathBuf>,
    #[arg(long)]
    api: Api,
    /// JSON file with `id` and `secret`; for Transit, the secret is the token.
    #[arg(long)]
    access_key: PathBuf,
    /// The name of the key; for KMS, its alias without `alias/`.
    #[arg(long)]
    key: String,
    /// Run only this operation, instead of alternating between both.
    #[arg(long)]
    only: Option<Operation>,
    #[arg(long)]
    connections: usize,
    #[arg(long)]
    seconds: u64,
    /// Schedule requests at this rate, and measure latencies from the scheduled times. By default,
    /// each connection sends its next request as soon as it has a response.
    #[arg(long)]
    per_second: Option<NonZeroU32>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Operation {
    Encrypt,
    Decrypt,
}

/// A request's latency, and its error if it failed.
type Outcome = (Duration, Option<String>);

impl Load {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let sessions = (0..self.connections).map(|_| Session::open(self));
        let mut sessions = sessions.collect::<Result<Vec<_>, _>>()?;
        print_and_wait("ready")?;
        let started = OnceLock::new();
        let next_request = AtomicU32::new(0);
        let barrier = Barrier::new(sessions.len());
        let work = &|session| {
            // The barriers keep thread start-up and exit out of the measurement.
            barrier.wait();
            let started = *started.get_or_init(|| Instant::now() + Duration::from_millis(50));
            let outcomes = self.work(session, started, &next_request);
            barrier.wait();
            outcomes
        };
        let outcomes = std::thread::scope(|scope| {
            let threads: Vec<_> =
                sessions.iter_mut().map(|session| scope.spawn(move || work(session))).collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
        });
        print_and_wait(&report(outcomes).to_string())?;
        sessions.iter_mut().try_for_each(Session::decrypt_all)?;
        println!("verified");
        Ok(())
    }

    fn work(
        &self,
        session: &mut Session<'_>,
        started: Instant,
        next_request: &AtomicU32,
    ) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        loop {
            let number = next_request.fetch_add(1, Ordering::Relaxed);
            let due = match self.per_second {
                Some(rate) => started + Duration::from_secs(number.into()) / rate.get(),
                None => started.max(Instant::now()),
            };
            if due >= started + Duration::from_secs(self.seconds) {
                return outcomes;
            }
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let result = match (self.only, number % 2) {
                (Some(Operation::Encrypt), _) | (None, 0) => session.encrypt(),
                _ => session.decrypt(),
            };
            outcomes.push((due.elapsed(), result.err().map(|error| error.to_string())));
        }
    }
}

fn print_and_wait(line: &str) -> Result<(), Error> {
    println!("{line}");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}

/// The latencies include those of failed requests.
fn report(mut outcomes: Vec<Outcome>) -> Value {
    outcomes.sort_unstable();
    let mut reasons = BTreeMap::<_, u64>::new();
    for reason in outcomes.iter().filter_map(|(_, reason)| reason.as_ref()) {
        *reasons.entry(reason).or_default() += 1;
    }
    let latency_at = |per_mille: usize| {
        let rank = (outcomes.len() * per_mille).div_ceil(1000);
        outcomes.get(rank.saturating_sub(1)).map(|(latency, _)| latency.as_secs_f64() * 1000.0)
    };
    json!({
        "requests": outcomes.len(), "failed": reasons.values().sum::<u64>(), "reasons": reasons,
        "p50-ms": latency_at(500), "p999-ms": latency_at(999), "most-ms": latency_at(1000),
    })
}
