//! Signs bursts of RSA-2048 requests on the event loop if the process has only one CPU.
//!
//! Workers add no capacity there, and at their low priority every network event interrupts them.
//! The requests wait in a backlog instead of being signed as they are read, so that cheap requests
//! overtake them. As soon as anything else needs the CPU, the backlog moves to the worker pool,
//! which is fair between clients.

use keycore_engine::{Cost, Step};

use super::{Connection, TurnContext};
use crate::timed_job::{RequestTiming, TimedJob};

/// Other requests wait for at most this many signatures.
const MAX_JOBS_PER_TURN: usize = 8;

/// Whether a new job belongs in its connection's backlog.
pub(super) fn accepts(context: &TurnContext<'_>, timed: &TimedJob) -> bool {
    context.has_one_cpu
        && timed.job.cost() == Cost::Signature
        && timed.job.device().is_none()
        && context.is_idle()
}

impl Connection {
    pub(super) fn push_backlog(&mut self, request: u32, job: TimedJob) {
        self.backlog.push_back((request, job));
        self.in_flight += 1;
    }

    /// Runs the oldest jobs of the backlog, or hands all of them to the pool.
    ///
    /// Replies are sent at the end of the turn, so it ends after a quarter of the time that its
    /// first job has waited. A client that is used to quick replies would take a longer silence
    /// for a stall, and repeat its requests at another engine.
    pub(super) fn run_backlog(&mut self, context: &TurnContext<'_>) {
        let Some((_, oldest)) = self.backlog.front() else { return };
        let start = context.clock.mono();
        let deadline = start + start.saturating_sub(oldest.arrived_at) / 4;
        let mut answered = 0;
        while answered < MAX_JOBS_PER_TURN
            && let Some((request, TimedJob { job, arrived_at })) = self.backlog.pop_front()
        {
            self.in_flight -= 1;
            let now = context.clock.now();
            let step = if context.is_idle() {
                context.engine.run_inline(&mut self.session, now, job)
            } else {
                Step::Job(job)
            };
            match step {
                Step::Answer(mut answer) => {
                    let end = context.clock.mono();
                    RequestTiming::new(arrived_at, now.mono, end).write_to(&mut answer, end);
                    self.answer(request, &answer, end);
                    answered += 1;
                    if end >= deadline {
                        return;
                    }
                }
                Step::Job(job) => self.submit(context, request, TimedJob { job, arrived_at }, now),
            }
        }
    }
}
