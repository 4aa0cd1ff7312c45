//! Restarts a replica that answers but can't sign, and keeps the last one that can.

use std::time::Instant;

use super::{Replica, State, Supervisor};
use crate::heartbeat::Condition;

/// A replica's recent failures to sign, across its processes.
#[derive(Debug, Default)]
pub(super) struct SigningFailures {
    /// The number of consecutive polls at which its process could not sign.
    polls: u32,
    /// The poll at which it is restarted, if it still can't sign.
    restart_at: Option<u32>,
    /// How many polls must find it signing before another restart.
    probation: u32,
    /// The logged reason why it is not restarted.
    obstacle: Option<String>,
}

impl SigningFailures {
    const REPORT: u32 = 5;
    const CHECK_INTERVAL: u32 = 15;
    /// The check waits for a stalled disk, after which the replica may recover by itself.
    const AFTER_CHECK: u32 = 3;
    const PROBATION: u32 = 600;

    /// Forgets everything but the last restart.
    pub(super) fn reset(&mut self) {
        *self = Self { probation: self.probation, ..Self::default() };
    }
}

impl Replica {
    /// Returns its last answer. A replica that gives none is in the worst condition.
    pub(super) fn condition(&self) -> Condition {
        match &self.state {
            State::Running(process) if self.is_answering() => process.condition,
            _ => Condition::Broken,
        }
    }
}

impl Supervisor {
    /// Returns the best condition among the other replicas, or `None` if there is only one.
    fn best_other(&self, index: u16) -> Option<Condition> {
        self.replicas.iter().filter(|it| it.index != index).map(Replica::condition).min()
    }

    /// Whether this replica may be the only one of several that signs.
    pub(super) fn is_last_signer(&self, index: u16) -> bool {
        let own = self.replicas[usize::from(index)].condition();
        own < Condition::Refuses && self.best_other(index).is_some_and(|other| own < other)
    }

    /// Handles the replica's last answer.
    pub(super) fn poll_signing(&mut self, replica: u16) {
        let index = usize::from(replica);
        if !self.replicas[index].is_answering() {
            return;
        }
        let condition = self.replicas[index].condition();
        let failures = &mut self.replicas[index].failures;
        if condition < Condition::Refuses {
            if failures.polls >= SigningFailures::REPORT {
                tracing::info!(replica, "over: {}", "engine can't sign");
            }
            failures.probation = failures.probation.saturating_sub(1);
            failures.reset();
            return;
        }
        failures.polls = failures.polls.saturating_add(1);
        let polls = failures.polls;
        let is_checked = failures.restart_at.take_if(|at| *at <= polls).is_some();
        if polls == SigningFailures::REPORT {
            tracing::warn!(replica, "engine can't sign; hsm-engine check shows why");
        }
        let is_check_due = polls.is_multiple_of(SigningFailures::CHECK_INTERVAL);
        if is_check_due {
            self.report_paused_reload(replica);
        }
        if condition != Condition::Broken || !(is_check_due || is_checked) {
            return;
        }
        let obstacle = self.check_restart(replica).err();
        let Replica { failures, state, .. } = &mut self.replicas[index];
        match (&obstacle, state) {
            (Some(_), _) if obstacle == failures.obstacle => {}
            (Some(reason), _) => {
                tracing::error!(replica, "an engine that can't sign is not restarted: {reason}");
            }
            (None, State::Running(process)) if is_checked => {
                tracing::error!(replica, pid = process.pid(), "engine can't sign; restarting it");
                process.stop();
                self.rolling_restart.begin_one(replica, Instant::now());
                failures.probation = SigningFailures::PROBATION;
            }
            (None, _) => failures.restart_at = Some(polls + SigningFailures::AFTER_CHECK),
        }
        failures.obstacle = obstacle;
    }

    /// Checks that a restart is likely to help. The error is why not.
    fn check_restart(&self, index: u16) -> Result<(), String> {
        let replica = &self.replicas[usize::from(index)];
        let reason = match &replica.state {
            _ if replica.failures.probation > 0 => "its last restart did not help for long",
            _ if self.best_other(index).is_some_and(|other| other != Condition::Signs) => {
                "no other engine signs either, so they probably share the cause"
            }
            State::Running(process) if !self.rolling_restart.is_restarting() => {
                return self.check_replacement(process);
            }
            _ => "another restart is in progress",
        };
        Err(reason.to_owned())
    }

    /// Ends the wait of `hsm-engine reload`, if the reload waits for this replica to sign.
    fn report_paused_reload(&mut self, replica: u16) {
        if self.rolling_restart.peek().is_some_and(|next| self.is_last_signer(next)) {
            let failure = format!(
                "replica {replica} can't sign after its restart, so the reload is paused until it \
                 can; run `hsm-engine check`"
            );
            self.reload_requests.drain(..).for_each(|request| request.answer(Some(&failure)));
        }
    }
}
