//! Full handshakes at a fixed rate.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use hsm_e2e::run;
use hsm_hosts::{Cluster, Machine, SITE};
use serde_json::Value;

/// Short runs, so that failures are shown beside the outage that caused them.
const LOAD_OPTIONS: &str = "--rate 10 --duration 10s --timeout 30s --ca ../ca.crt --json -";

/// Attempts per proxy when there are several. A client moves on after a second without a response,
/// which a healthy proxy on a busy machine may exceed. A TLS alert fails immediately.
const MAX_ATTEMPTS: usize = 8;

/// Handshake statistics.
#[derive(Default)]
pub(super) struct Tally {
    completed: u64,
    failed: u64,
    fallbacks: u64,
    longest_ms: f64,
}

impl Tally {
    pub(super) fn all_succeeded(&self) -> bool {
        self.completed > 0 && self.failed == 0
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { completed, failed, fallbacks, longest_ms } = self;
        write!(
            f,
            "{completed} handshakes, {failed} failed, {fallbacks} at another proxy than the first, \
             the longest {longest_ms:.0} ms"
        )
    }
}

/// Makes handshakes from the client host with these proxies in turn, until `stop` is set.
pub(super) fn run_until(cluster: &Cluster, proxies: &[&Machine], stop: &AtomicBool) -> Tally {
    let attempts = if proxies.len() > 1 { MAX_ATTEMPTS } else { 1 };
    let addresses: Vec<_> =
        proxies.repeat(attempts).iter().map(|proxy| format!("{}:443", proxy.address())).collect();
    let addresses = addresses.join(" --fallback ");
    let line = format!("handshakes {LOAD_OPTIONS} --server-name {SITE} --connect {addresses}");
    let mut tally = Tally::default();
    while !stop.load(Ordering::Relaxed) {
        let output = run(&mut cluster.client_host().command("hsm-loadtest", &line));
        let report: Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
        let count = |name: &str| report[name].as_u64().unwrap();
        if count("failed") > 0 {
            println!("FAILED handshakes: {}", output.stderr);
        }
        tally.completed += count("handshakes");
        tally.failed += count("failed");
        tally.fallbacks += count("elsewhere");
        tally.longest_ms = tally.longest_ms.max(report["latency_ms"]["max"].as_f64().unwrap());
    }
    tally
}
