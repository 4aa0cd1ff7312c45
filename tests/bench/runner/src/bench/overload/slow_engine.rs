//! Measures the share of one of two engines before, while and after its replies are delayed.

use std::path::PathBuf;
use std::time::Duration;

use hsm_hosts::DelayRelay;

use super::row::Row;
use crate::bench::client::HandshakeReport;
use crate::bench::goal::Goal;
use crate::bench::peers::Cluster;
use xtask::error::Error;

/// The smallest share of an engine that is as fast as the other, in percent.
const MIN_EQUAL_SHARE: f64 = 25.0;

const MAX_RECOVERY_SECONDS: u16 = 20;

/// `relay` listens on the first of `sockets`. `offer` makes handshakes for a number of seconds.
pub(super) fn measure(
    cluster: &Cluster,
    sockets: &[PathBuf; 2],
    relay: &DelayRelay,
    delay: Duration,
    offer: impl Fn(u16) -> Result<HandshakeReport, Error>,
    row: &mut Row,
) -> Result<(), Error> {
    let answers = |index: usize| {
        cluster.proxy_metric(&format!("engine_answers_total{{engine={:?}}}", sockets[index]))
    };
    let mut lost = 0.0;
    let mut share_for = |seconds| {
        let before = [answers(0)?, answers(1)?];
        let report = offer(seconds)?;
        lost += report.failed;
        let [first, second] = [answers(0)? - before[0], answers(1)? - before[1]];
        Ok::<_, Error>((100.0 * first / (first + second), report))
    };
    let (equal, _) = share_for(2)?;
    row.judge("equal share %", equal.min(100.0 - equal), Goal::AtLeast(MIN_EQUAL_SHARE));

    relay.set_delay(delay);
    row.add("first second %", share_for(1)?.0);
    let (slow, report) = share_for(6)?;
    row.judge("slow share %", slow, Goal::AtMost(5.0));
    row.add("p50 ms", report.latency_ms.p50);
    row.add("p99 ms", report.latency_ms.p99);

    relay.set_delay(Duration::ZERO);
    let mut recovery = None;
    for second in 1..=MAX_RECOVERY_SECONDS {
        if share_for(1)?.0 >= MIN_EQUAL_SHARE {
            recovery = Some(f64::from(second));
            break;
        }
    }
    row.judge("used again after s", recovery, Goal::AtMost(MAX_RECOVERY_SECONDS.into()));
    row.judge("lost", lost, Goal::AtMost(0.0));
    Ok(())
}
