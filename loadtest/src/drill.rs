//! Kills or freezes an engine during a load, and checks that clients don't notice it.

mod replica;
mod report;

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::load::{Load, LoadError, LoadHandle};
use crate::report::Report;
use crate::schedule::Extent;
use crate::time::{human, millis};
use crate::wait_for_end::{Interrupt, wait_for_end};

pub use replica::{EngineProcess, Replica, ReplicaError};
pub use report::{DrillReport, RoundReport};

/// A failover drill: the engine to disturb, the load, and the pass criteria.
#[derive(Clone)]
pub struct Drill {
    /// The engine that is killed or frozen.
    pub replica: Replica,
    /// The engine's number, for the report.
    pub number: u16,
    /// How the engine is disturbed.
    pub disturbance: Disturbance,
    /// When the engine is disturbed.
    pub at: Moment,
    /// The load of each round.
    pub load: Load,
    /// Number of rounds.
    pub rounds: u32,
    /// Pause between two rounds.
    pub pause: Duration,
    /// Maximum allowed handshake latency.
    pub max_latency: Duration,
    /// Whether to run an undisturbed round first. The latency limit becomes ten times its p99, if
    /// that exceeds `max_latency`.
    pub baseline: bool,
    /// Maximum time for a killed engine to serve again.
    pub max_restart: Duration,
}

/// The failure injected into an engine.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Disturbance {
    /// SIGKILL. The supervisor must restart the engine.
    Kill,
    /// SIGSTOP, followed by SIGCONT after this time or when the load ends.
    Stop(Duration),
}

/// A point in time during a load.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Moment {
    /// This long after the start.
    After(Duration),
    /// After this many handshakes have finished.
    Handshakes(u64),
}

/// An error that prevents a drill from running. A failed drill is not an error, but is recorded in
/// the report.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DrillError {
    /// The engine can't be killed or frozen.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// The load could not be generated.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The load ended before the engine was disturbed.
    #[error("the load ended after {}, before the engine was disturbed: use a longer load or \
             an earlier --at", human(*.0))]
    EndedEarly(Duration),
    /// The undisturbed round failed, so there is nothing to compare with.
    #[error("{0} handshakes failed in the undisturbed round, {1}; fix that first")]
    Baseline(u64, String),
    /// Ctrl-C was pressed during the undisturbed round.
    #[error("interrupted before the first round")]
    Interrupted,
    /// The signal handlers can't be installed.
    #[error("can't install signal handlers: {0}")]
    Signals(#[from] std::io::Error),
}

/// The record of one round's disturbance.
#[derive(Default)]
struct DisturbanceRecord {
    at: Option<Duration>,
    pid: Option<i32>,
    frozen: Option<Duration>,
    restart: Option<(i32, Duration)>,
}

impl Drill {
    /// Runs the drill, calling `on_round` after each round. Needs a tokio runtime with time and I/O
    /// enabled. Ctrl-C and SIGTERM end the drill early. A frozen engine is always resumed.
    ///
    /// # Errors
    ///
    /// Fails if the drill can't run.
    pub async fn run(
        &self,
        mut on_round: impl FnMut(&RoundReport),
    ) -> Result<DrillReport, DrillError> {
        let mut interrupt = Interrupt::catch()?;
        // Fail early, before the baseline round.
        self.replica.process()?;
        let mut max_latency = self.max_latency;
        let baseline =
            if self.baseline { Some(self.run_baseline(&mut interrupt).await?) } else { None };
        if let Some(report) = &baseline {
            max_latency =
                max_latency.max(Duration::from_secs_f64(report.latency_ms.p99 * 10.0 / 1e3));
        }
        let mut rounds = Vec::new();
        for number in 1..=self.rounds {
            if number > 1 {
                tokio::time::sleep(self.pause).await;
            }
            let (round, interrupted) = self.round(number, max_latency, &mut interrupt).await?;
            on_round(&round);
            rounds.push(round);
            if interrupted {
                break;
            }
        }
        Ok(DrillReport {
            action: match self.disturbance {
                Disturbance::Kill => "kill",
                Disturbance::Stop(_) => "stop",
            },
            replica: self.number,
            max_latency_ms: millis(max_latency),
            baseline,
            passed: rounds.iter().all(|round| round.problems.is_empty()),
            rounds,
        })
    }

    async fn run_baseline(&self, interrupt: &mut Interrupt) -> Result<Report, DrillError> {
        let mut running = self.load.clone().start()?;
        let started = Instant::now();
        if wait_for_end(&mut running, interrupt, "undisturbed: ".to_owned()).await? {
            return Err(DrillError::Interrupted);
        }
        let report = self.report(started.elapsed(), &running);
        if report.failed > 0 || report.handshakes == 0 {
            let reasons: Vec<_> = report.examples.values().cloned().collect();
            return Err(DrillError::Baseline(report.failed, reasons.join("; ")));
        }
        Ok(report)
    }

    async fn round(
        &self,
        round: u32,
        max_latency: Duration,
        interrupt: &mut Interrupt,
    ) -> Result<(RoundReport, bool), DrillError> {
        let mut running = self.load.clone().start()?;
        let load = running.handle();
        let (load_ended, mut ended) = watch::channel(false);
        let ended_load = async {
            let interrupted =
                wait_for_end(&mut running, interrupt, format!("round {round}: ")).await;
            load_ended.send_replace(true);
            interrupted.map(|interrupted| (interrupted, load.started().elapsed()))
        };
        let (outcome, disturbed) = tokio::join!(ended_load, self.disturb(&load, &mut ended));
        let (interrupted, elapsed) = outcome?;
        let disturbed = match disturbed {
            Err(DrillError::EndedEarly(_)) if interrupted => DisturbanceRecord::default(),
            other => other?,
        };
        let report = self.report(elapsed, &running);
        let report = RoundReport {
            round,
            disturbed_at_ms: disturbed.at.map(millis),
            pid: disturbed.pid,
            frozen_ms: disturbed.frozen.map(millis),
            back_pid: disturbed.restart.map(|(pid, _)| pid),
            back_after_ms: disturbed.restart.map(|(_, after)| millis(after)),
            problems: self.problems(&report, &disturbed, interrupted, max_latency),
            load: report,
        };
        Ok((report, interrupted))
    }

    /// Waits for the scheduled moment, disturbs the engine, and waits until it serves again.
    async fn disturb(
        &self,
        load: &LoadHandle,
        ended: &mut watch::Receiver<bool>,
    ) -> Result<DisturbanceRecord, DrillError> {
        tokio::select! {
            biased;
            () = self.at.reached(load) => {}
            _ = ended.wait_for(|ended| *ended) => {
                return Err(DrillError::EndedEarly(load.started().elapsed()));
            }
        }
        let process = self.replica.process()?;
        let pid = process.pid();
        let disturbed_at = Instant::now();
        let mut disturbed = DisturbanceRecord {
            at: Some(load.started().elapsed()),
            pid: Some(pid),
            ..DisturbanceRecord::default()
        };
        match self.disturbance {
            Disturbance::Kill => {
                process.kill()?;
                let restart =
                    self.replica.wait_for_restart(pid, disturbed_at + self.max_restart).await;
                disturbed.restart = restart.map(|pid| (pid, disturbed_at.elapsed()));
            }
            Disturbance::Stop(frozen) => {
                let engine = process.freeze()?;
                let _elapsed = tokio::time::timeout(frozen, ended.wait_for(|ended| *ended)).await;
                drop(engine);
                disturbed.frozen = Some(disturbed_at.elapsed());
            }
        }
        Ok(disturbed)
    }

    fn problems(
        &self,
        report: &Report,
        disturbed: &DisturbanceRecord,
        interrupted: bool,
        max_latency: Duration,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        if interrupted {
            problems.push("aborted".to_owned());
        }
        if report.failed > 0 {
            let reasons: Vec<_> =
                report.failures.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
            problems.push(format!("{} handshakes failed: {}", report.failed, reasons.join(", ")));
        }
        if report.handshakes == 0 {
            problems.push("no handshake succeeded".to_owned());
        }
        if report.latency_ms.max > millis(max_latency) {
            let worst = Duration::from_secs_f64(report.latency_ms.max / 1e3);
            problems.push(format!(
                "the worst handshake took {}, the limit is {}",
                human(worst),
                human(max_latency)
            ));
        }
        let killed = self.disturbance == Disturbance::Kill && disturbed.at.is_some();
        if killed && disturbed.restart.is_none() {
            problems.push(format!("the engine was not back within {}", human(self.max_restart)));
        }
        problems
    }

    fn report(&self, elapsed: Duration, running: &crate::load::Running) -> Report {
        Report::new(&self.load, elapsed, running.tally())
    }
}

impl Moment {
    async fn reached(self, load: &LoadHandle) {
        match self {
            Self::After(time) => tokio::time::sleep_until((load.started() + time).into()).await,
            Self::Handshakes(count) => {
                let mut ticks = tokio::time::interval(Duration::from_millis(1));
                loop {
                    ticks.tick().await;
                    let (handshakes, failed) = load.counts();
                    if handshakes + failed >= count {
                        return;
                    }
                }
            }
        }
    }

    /// Returns the midpoint of a load.
    pub fn middle_of(extent: Extent) -> Self {
        match extent {
            Extent::Count(count) => Self::Handshakes(count / 2),
            Extent::Duration(duration) => Self::After(duration / 2),
        }
    }
}

#[cfg(test)]
mod tests;
