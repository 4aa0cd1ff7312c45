//! The report of `hsm-proxy drill`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hsm_loadtest::{Report, RoundReport, format_duration};
use serde::Serialize;

use super::engines::ChosenEngine;

/// The results of a drill from the clients' point of view.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct DrillReport {
    /// Whether clients were unaffected.
    pub(crate) passed: bool,
    pub(super) engine: EngineReport,
    /// Where clients connected, and the host that they asked for.
    pub(super) address: String,
    pub(super) site: String,
    pub(super) before: Phase,
    pub(super) during: Phase,
    pub(super) after: Phase,
    pub(super) problems: Vec<String>,
}

/// The engine and the injected fault.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct EngineReport {
    number: u16,
    name: String,
    /// `kill` or `freeze`.
    action: &'static str,
    pid: i32,
    frozen_ms: Option<f64>,
    /// The PID of the restarted engine.
    #[serde(rename = "back-pid")]
    restarted_pid: Option<i32>,
    /// How long the restart took.
    #[serde(rename = "back-after-ms")]
    restart_ms: Option<f64>,
}

/// Handshake statistics for one phase of the drill. Latencies are in milliseconds, measured from
/// the scheduled start of each handshake.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Phase {
    handshakes: u64,
    failed: u64,
    failures: BTreeMap<String, u64>,
    p50_ms: f64,
    p99_ms: f64,
    worst_ms: f64,
    /// Signatures per engine, including those for other clients. `None` if the proxy's status
    /// report was unavailable.
    signed_by: Option<BTreeMap<String, u64>>,
    /// The limits that the load generator itself has reached.
    generator_limits: Vec<String>,
}

impl EngineReport {
    pub(super) fn new(engine: &ChosenEngine, pid: i32, killed: bool, round: &RoundReport) -> Self {
        Self {
            number: engine.number,
            name: engine.name.clone(),
            action: if killed { "kill" } else { "freeze" },
            pid: round.pid.unwrap_or(pid),
            frozen_ms: round.frozen_ms,
            restarted_pid: round.back_pid,
            restart_ms: round.back_after_ms,
        }
    }
}

impl Phase {
    pub(super) fn new(report: &Report, signed_by: Option<BTreeMap<String, u64>>) -> Self {
        Self {
            handshakes: report.handshakes,
            failed: report.failed,
            failures: report.failures.clone(),
            p50_ms: report.latency_ms.p50,
            p99_ms: report.latency_ms.p99,
            worst_ms: report.latency_ms.max,
            signed_by,
            generator_limits: report.generator_limits.clone(),
        }
    }

    fn write(&self, name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { handshakes, failed, p50_ms, p99_ms, worst_ms, .. } = self;
        write!(f, "{name:<8}{handshakes:>11}{failed:>8}")?;
        write!(
            f,
            "{:>10}{:>10}{:>10}",
            format_millis(*p50_ms),
            format_millis(*p99_ms),
            format_millis(*worst_ms)
        )?;
        let signed = self.signed_by.as_ref().map(|engines| {
            let name = |name: &str| {
                name.rsplit('/').next().unwrap_or(name).trim_end_matches(".sock").to_owned()
            };
            let engines: Vec<_> =
                engines.iter().map(|(engine, count)| format!("{} {count}", name(engine))).collect();
            engines.join(", ")
        });
        writeln!(f, "  {}", signed.as_deref().unwrap_or("unknown"))
    }
}

impl fmt::Display for DrillReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let EngineReport { number, name, action, pid, frozen_ms, restarted_pid, restart_ms } =
            &self.engine;
        write!(
            f,
            "engine {number} ({name}, process {pid}) was {}",
            if *action == "kill" { "killed" } else { "frozen" }
        )?;
        if let Some(frozen) = frozen_ms {
            write!(f, " for {}", format_millis(*frozen))?;
        }
        if let (Some(pid), Some(after)) = (restarted_pid, restart_ms) {
            write!(f, ", and back after {} as process {pid}", format_millis(*after))?;
        }
        writeln!(f, "\nfull handshakes with {} at {}:\n", self.site, self.address)?;
        writeln!(f, "         handshakes  failed       p50       p99     worst  signed by")?;
        let phases = [("before", &self.before), ("during", &self.during), ("after", &self.after)];
        for (name, phase) in phases {
            phase.write(name, f)?;
        }
        for (name, phase) in phases {
            for limit in &phase.generator_limits {
                writeln!(f, "\nlimit of the load generator ({name}): {limit}")?;
            }
        }
        if self.during.signed_by.is_none() {
            writeln!(
                f,
                "\nSignatures per engine are unknown: [proxy] admin-listen is not set or does not \
                 respond."
            )?;
        }
        for problem in &self.problems {
            write!(f, "\nFAILED: {problem}")?;
        }
        writeln!(f, "\n{}", if self.passed { "passed: no client noticed" } else { "FAILED" })
    }
}

fn format_millis(ms: f64) -> String {
    format_duration(Duration::from_secs_f64(ms / 1e3))
}
