//! Offers a multiple of a server's capacity, from clients that leave after three seconds.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::core_speed;
use super::row::Row;
use crate::bench::client::{Client, HandshakeReport, MAX_OVERLOAD_CONCURRENCY};
use crate::bench::cores::Cores;
use crate::bench::goal::Goal;
use crate::bench::peers::Peer;
use crate::bench::scenario::Site;
use xtask::error::Error;

const CLIENT_TIMEOUT_MS: f64 = 3000.0;

/// The highest rate that the client can offer if no connection is refused, so that each holds a
/// socket until its timeout. `connect` becomes slow beyond the 14,116 even ephemeral ports.
pub(super) const MAX_RATE: f64 = 14_000.0 / (CLIENT_TIMEOUT_MS / 1000.0);

/// Handshakes per second with the other site.
const LIGHT_RATE: f64 = 10.0;

/// A probe measures the latency without a flood.
const PROBE: &str = "--rate 25 --count 10";

/// Latency is normal if no handshake of a probe exceeds the idle median by this much.
const NORMAL_MARGIN_MS: f64 = 50.0;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Beyond these, the client has not kept its schedule.
const MAX_CLIENT_CPU_PERCENT: f64 = 85.0;
const MAX_CLIENT_LAG_MS: f64 = 250.0;

/// A higher ratio of goodput to capacity shows that the capacity was underestimated.
const MAX_GOODPUT_RATIO: f64 = 1.25;

/// Outside these changes of the core's speed, the flood is another multiple of the capacity.
const SPEEDUP: std::ops::Range<f64> = 0.65..1.2;

pub(super) struct Flood {
    pub(super) site: Site,
    /// The key exchange groups of its clients.
    pub(super) groups: &'static str,
    pub(super) capacity: f64,
    /// The speed of the core while `capacity` was measured.
    pub(super) speed: f64,
    pub(super) factor: f64,
    pub(super) seconds: u16,
}

impl Flood {
    pub(super) fn measure(
        &self,
        client: &Client<'_>,
        peer: &Peer,
        cores: &Cores,
        row: &mut Row,
    ) -> Result<(), Error> {
        let Self { site, groups, capacity, speed, factor, seconds } = *self;
        let offer = |site, rate: f64| {
            let options = format!(
                "--rate {rate:.1} --duration {seconds}s --timeout {CLIENT_TIMEOUT_MS}ms \
                 --concurrency {MAX_OVERLOAD_CONCURRENCY}"
            );
            client.offer_with_groups(peer, site, groups, &options)
        };
        let is_rsa = site != Site::P256;
        let idle_ms = client.offer(peer, site, PROBE)?.report()?.latency_ms.p50;
        let other_site = is_rsa.then(|| offer(Site::Rsa2048, LIGHT_RATE)).transpose()?;
        let flood = offer(site, factor * capacity)?;
        let start = Instant::now();
        let duration = Duration::from_secs(seconds.into());
        sleep(duration * 2 / 3);
        // The client's threads must still be running afterwards.
        let speedup = core_speed::measure(cores, duration.mul_f64(0.3))? / speed;
        let client_cpu = 100.0 * flood.cpu_time()?.div_duration_f64(start.elapsed());
        sleep(duration.saturating_sub(start.elapsed()));
        let recovery = self.recovery_seconds(client, peer, idle_ms + NORMAL_MARGIN_MS)?;
        let report = flood.report()?;

        let goodput = steady_goodput(&report, seconds.into());
        let abandoned = report.failures.get("timeout").copied().unwrap_or_default();
        row.add("offered/s", factor * capacity);
        let capacity = capacity * speedup;
        row.add("capacity/s", capacity);
        row.add("goodput/s", goodput);
        let goal = Goal::AtLeast(if is_rsa { 80.0 } else { 85.0 });
        row.judge("goodput %", 100.0 * goodput / capacity, goal);
        row.add("p50 ms", report.latency_ms.p50);
        row.add("p99 ms", report.latency_ms.p99);
        row.add("refused", report.failed - abandoned);
        row.add("abandoned", abandoned);
        // The last clients of the flood are not refused, so they may wait until their timeout.
        row.judge("recovery s", recovery, Goal::AtMost(CLIENT_TIMEOUT_MS / 1000.0 + 1.0));
        if let Some(load) = other_site {
            let report = load.report()?;
            row.judge("other site lost", report.failed, Goal::AtMost(0.0));
            row.add("other site p99 ms", report.latency_ms.p99);
            row.reports.insert("other site", report);
        }
        row.add("client CPU %", client_cpu);
        row.invalid = client_problem(&report, client_cpu).or_else(|| {
            if !SPEEDUP.contains(&speedup) {
                return Some(format!("the core's speed changed by a factor of {speedup:.2}"));
            }
            (goodput > MAX_GOODPUT_RATIO * capacity)
                .then(|| "the server was faster than its measured capacity".to_owned())
        });
        row.version = Some(peer.version().to_owned());
        row.reports.insert("flood", report);
        Ok(())
    }

    /// Returns the time until the start of the first probe with normal latency.
    fn recovery_seconds(
        &self,
        client: &Client<'_>,
        peer: &Peer,
        normal_ms: f64,
    ) -> Result<Option<f64>, Error> {
        let options = format!("{PROBE} --timeout {normal_ms:.0}ms");
        let start = Instant::now();
        while let elapsed = start.elapsed()
            && elapsed < RECOVERY_TIMEOUT
        {
            if client.offer(peer, self.site, &options)?.report()?.failed == 0.0 {
                return Ok(Some(elapsed.as_secs_f64()));
            }
        }
        Ok(None)
    }
}

/// Returns the handshakes per second in the last third of the flood. At twice the capacity, the
/// wait in a FIFO queue reaches the clients' timeout only after six seconds.
fn steady_goodput(report: &HandshakeReport, seconds: usize) -> f64 {
    let first = seconds * 2 / 3;
    let steady = report.timeline.iter().take(seconds).skip(first);
    steady.map(|second| second.handshakes).sum::<f64>() / (seconds - first) as f64
}

/// Returns the reason if the client could not offer the load.
fn client_problem(report: &HandshakeReport, cpu_percent: f64) -> Option<String> {
    // Latency counts from the scheduled start, and the timeout from the actual one.
    let lag_ms = report.slowest_failure_ms.max(report.latency_ms.max) - CLIENT_TIMEOUT_MS;
    if lag_ms > MAX_CLIENT_LAG_MS {
        return Some(format!("the client was {lag_ms:.0} ms behind its schedule"));
    }
    if cpu_percent > MAX_CLIENT_CPU_PERCENT {
        return Some("the client's core was saturated".to_owned());
    }
    let by_server = ["timeout", "closed", "alert", "io", "connect: connection reset"];
    let mut categories = report.failures.keys();
    let other = categories.find(|name| !by_server.iter().any(|prefix| name.starts_with(prefix)));
    other.map(|category| format!("the client failed with \"{category}\""))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn report(failure: &str, slowest_failure_ms: f64) -> HandshakeReport {
        let second = |count| json!({ "handshakes": count, "failed": 0, "worst_ms": 1 });
        let timeline = [90, 90, 90, 90, 10, 0, 70].map(second);
        let report = json!({
            "failed": 1, "failures": { failure: 1 }, "slowest_failure_ms": slowest_failure_ms,
            "latency_ms": { "p50": 1, "p99": 1, "max": 1 }, "timeline": timeline,
        });
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn goodput_omits_the_start_of_a_flood_and_the_time_after_it() {
        assert_eq!(steady_goodput(&report("timeout", 3001.0), 6), 5.0);
    }

    #[test]
    fn a_flood_that_was_not_offered_is_invalid() {
        assert_eq!(client_problem(&report("timeout", 3001.0), 30.0), None);
        assert!(client_problem(&report("timeout", 4000.0), 30.0).is_some());
        assert!(client_problem(&report("closed", 1.0), 99.0).is_some());
        assert!(client_problem(&report("connect: address not available", 1.0), 30.0).is_some());
    }
}
