//! The result of a drill, as text and as JSON.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::report::Report;
use crate::time::{format_count, format_duration};

/// All rounds of a drill.
#[derive(Clone, Debug, Serialize)]
pub struct DrillReport {
    /// `kill` or `stop`.
    pub action: &'static str,
    /// The engine that was killed or frozen.
    pub replica: u16,
    /// The effective latency limit; the highest, if the rounds have different ones.
    pub max_latency_ms: f64,
    /// The baseline round that set the limit, if there was one.
    pub baseline: Option<Report>,
    /// The rounds.
    pub rounds: Vec<RoundReport>,
    /// Whether all rounds passed.
    pub passed: bool,
}

/// One round of a drill.
#[derive(Clone, Debug, Serialize)]
pub struct RoundReport {
    /// Number of the round, from 1.
    pub round: u32,
    /// When the fault was injected, relative to the start of the load. `None` if the load was
    /// interrupted first.
    pub disturbed_at_ms: Option<f64>,
    /// The engine's process id at that time.
    pub pid: Option<i32>,
    /// How long it was stopped, if it was frozen.
    pub frozen_ms: Option<f64>,
    /// The PID of the restarted engine.
    pub back_pid: Option<i32>,
    /// The restart time: from the kill until a new process accepted connections.
    pub back_after_ms: Option<f64>,
    /// The violated criteria. Empty if the round passed.
    pub problems: Vec<String>,
    /// The results of the round's load.
    pub load: Report,
}

impl DrillReport {
    /// Returns the total number of handshakes, excluding the baseline round.
    pub fn handshakes(&self) -> u64 {
        self.rounds.iter().map(|round| round.load.handshakes).sum()
    }

    fn failed(&self) -> u64 {
        self.rounds.iter().map(|round| round.load.failed).sum()
    }

    fn slowest_ms(&self) -> f64 {
        self.rounds.iter().map(|round| round.load.latency_ms.max).fold(0.0, f64::max)
    }
}

impl fmt::Display for RoundReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { handshakes, failed, rate, latency_ms, .. } = &self.load;
        write!(
            f,
            "round {}: {} handshakes at {rate:.0}/s, {failed} failed, worst {}",
            self.round,
            format_count(*handshakes),
            format_ms(latency_ms.max)
        )?;
        if let (Some(fault_ms), Some(pid)) = (self.disturbed_at_ms, self.pid) {
            match self.frozen_ms {
                Some(frozen) => {
                    write!(
                        f,
                        "; engine {pid} frozen after {} for {}",
                        format_ms(fault_ms),
                        format_ms(frozen)
                    )?;
                }
                None => write!(f, "; engine {pid} killed after {}", format_ms(fault_ms))?,
            }
        }
        if let (Some(restart_ms), Some(pid)) = (self.back_after_ms, self.back_pid) {
            write!(f, ", back after {} as {pid}", format_ms(restart_ms))?;
        }
        for limit in &self.load.generator_limits {
            write!(f, "\n  limit of the load generator: {limit}")?;
        }
        for problem in &self.problems {
            write!(f, "\n  FAILED: {problem}")?;
        }
        Ok(())
    }
}

impl fmt::Display for DrillReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounds = self.rounds.len();
        writeln!(
            f,
            "{}: {} {} of engine {}, {} handshakes, {} failed, worst {} (limit {})",
            if self.passed { "passed" } else { "FAILED" },
            rounds,
            match (self.action, rounds) {
                ("kill", 1) => "kill",
                ("kill", _) => "kills",
                (_, 1) => "freeze",
                _ => "freezes",
            },
            self.replica,
            format_count(self.handshakes()),
            format_count(self.failed()),
            format_ms(self.slowest_ms()),
            format_ms(self.max_latency_ms)
        )
    }
}

fn format_ms(ms: f64) -> String {
    format_duration(Duration::from_secs_f64(ms / 1e3))
}
