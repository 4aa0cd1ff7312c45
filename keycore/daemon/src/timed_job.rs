//! Measures a request's queueing time (for a worker and for the event loop) and its computing time.

use std::ops::ControlFlow;
use std::time::Duration;

use keycore_engine::{Answer, Engine, Finished, Job};
use keycore_link::device::{self, Failure};
use keycore_wire::Refusal;

use crate::clock::Clock;
use crate::worker_pool::Task;

/// A job, and when its request arrived.
pub(crate) struct TimedJob {
    pub(crate) job: Job,
    /// On the monotonic clock.
    pub(crate) arrived_at: Duration,
    /// How long a device or a batch has worked on it, which counts as computing.
    pub(crate) signing_time: Duration,
}

/// The outcome of a job.
pub(crate) enum JobOutcome {
    /// The job has run.
    Finished(TimedResult),
    /// The job has to be queued again: it needs a device, or the engine has caught up for it.
    Deferred(TimedJob),
    /// The device has answered, and the job has to run again.
    Answered(TimedJob),
    /// The job has waited too long for its device, and has not run.
    Expired(Refusal),
}

/// The result of a job, with its timing.
pub(crate) struct TimedResult {
    pub(crate) finished: Finished,
    arrived_at: Duration,
    computing: Duration,
}

impl TimedJob {
    pub(crate) fn new(job: Job, arrived_at: Duration) -> Self {
        Self { job, arrived_at, signing_time: Duration::ZERO }
    }

    /// Supplies the result that a device has returned after `elapsed`.
    pub(crate) fn set_device_result(
        &mut self,
        result: Result<device::Answer, Failure>,
        elapsed: Duration,
    ) {
        self.job.set_device_result(result);
        self.signing_time += elapsed;
    }

    /// Runs the job, on a worker.
    pub(crate) fn run(self, engine: &Engine, clock: Clock) -> JobOutcome {
        let Self { job, arrived_at, signing_time } = self;
        let now = clock.now();
        match engine.run_or_defer(job, now) {
            ControlFlow::Break(finished) => {
                let computing = clock.mono().saturating_sub(now.mono) + signing_time;
                JobOutcome::Finished(TimedResult { finished, arrived_at, computing })
            }
            ControlFlow::Continue(job) => {
                JobOutcome::Deferred(Self { job, arrived_at, signing_time })
            }
        }
    }
}

/// Computes the signatures of a batch. Each of its jobs still has to be run.
pub(crate) fn sign_batch(engine: &Engine, clock: Clock, tasks: &mut [Task<TimedJob>]) {
    if tasks.len() < 2 {
        return;
    }
    let started_at = clock.mono();
    engine.sign_batch(tasks.iter_mut().map(|task| &mut task.job.job));
    let share = clock.mono().saturating_sub(started_at) / tasks.len() as u32;
    for task in tasks {
        task.job.signing_time += share;
    }
}

/// How long a request has taken so far.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestTiming {
    arrived_at: Duration,
    computing: Duration,
}

impl TimedResult {
    /// Separates the result from its times.
    pub(crate) fn split(self) -> (Finished, RequestTiming) {
        let Self { finished, arrived_at, computing } = self;
        (finished, RequestTiming { arrived_at, computing })
    }
}

impl RequestTiming {
    /// Creates the timing of a request that arrived at `arrived_at`, was processed from
    /// `started_at` and is answered at `now`.
    pub(crate) fn new(arrived_at: Duration, started_at: Duration, now: Duration) -> Self {
        Self { arrived_at, computing: now.saturating_sub(started_at) }
    }

    /// Writes the times into an answer that has fields for them.
    pub(crate) fn write_to(self, answer: &mut Answer, now: Duration) {
        let total = now.saturating_sub(self.arrived_at);
        answer.set_timing(total.saturating_sub(self.computing), self.computing);
    }
}
