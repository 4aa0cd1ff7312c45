use std::collections::HashSet;

use super::Outcome::{
    Closed, Fatal, Http1Required, Refused, Rotated, Stale, Status, Unreachable, Unsent,
};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);
const UNPROCESSED: [Outcome; 4] = [Unreachable, Unsent, Refused, Rotated];
const PROCESSED: [Outcome; 5] = [Http1Required, Stale, Closed, Status, Fatal];

/// One input of [`Retries::decide`].
#[derive(Debug, Clone, Copy)]
struct Input {
    outcome: Outcome,
    replay: Replay,
    others: Alternatives,
    has_budget: bool,
    /// Whether the timeout of an earlier failover has passed.
    is_late: bool,
}

fn all_inputs() -> Vec<Input> {
    let mut inputs = Vec::new();
    for outcome in UNPROCESSED.into_iter().chain(PROCESSED) {
        for replay in [Replay::Never, Replay::IfUnprocessed, Replay::Always] {
            inputs.extend((0..64).map(|bits| {
                let [has_any, has_healthy, has_sibling, may_restart, has_budget, is_late] =
                    std::array::from_fn(|bit| (bits >> bit) & 1 == 1);
                let others = Alternatives { has_any, has_healthy, has_sibling, may_restart };
                Input { outcome, replay, others, has_budget, is_late }
            }));
        }
    }
    inputs
}

/// A request's past, as an observer of the steps would count it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct History {
    repeats: usize,
    has_failed_over: bool,
    refusals: u8,
    rotations: u8,
    was_stale: bool,
}

impl History {
    /// Applies the rules of docs/load-balancing-reference.md.
    fn step(&mut self, retries: usize, input: Input) -> Step {
        let Input { outcome, replay, others, has_budget, is_late } = input;
        let is_safe = replay == Replay::Always || UNPROCESSED.contains(&outcome);
        match outcome {
            _ if !is_safe || replay == Replay::Never || outcome == Fatal => return Step::Stop,
            Refused | Http1Required if self.refusals < 3 => self.refusals += 1,
            Rotated if self.rotations < 100 => self.rotations += 1,
            Stale if !self.was_stale => self.was_stale = true,
            _ => {
                let adds_load = self.was_stale || matches!(outcome, Closed | Status);
                *self = Self { refusals: 0, rotations: 0, was_stale: false, ..*self };
                let is_allowed = if retries == 0 {
                    outcome == Unreachable && others.has_sibling && !adds_load
                } else if outcome == Unreachable && others.may_restart && !others.has_sibling {
                    return Step::AwaitRestart;
                } else if adds_load {
                    self.repeats += 1;
                    let has_target = others.has_any && (outcome != Status || others.has_healthy);
                    has_target && has_budget && self.repeats <= retries
                } else {
                    let is_first = !std::mem::replace(&mut self.has_failed_over, true);
                    others.has_any && (is_first || !is_late)
                };
                return if is_allowed { Step::FailOver } else { Step::Stop };
            }
        }
        Step::Resend
    }
}

#[test]
fn every_retry_decision_follows_the_documented_rules() {
    let inputs = all_inputs();
    let start = Instant::now();
    let times = [start + TIMEOUT - Duration::from_nanos(1), start + TIMEOUT];
    for limit in 0..=2 {
        let mut pending = vec![(Retries::new(limit, TIMEOUT), History::default())];
        let mut seen = HashSet::new();
        while let Some(state) = pending.pop() {
            // Between its bounds, the count of rotations only needs to advance.
            let is_counting = (2..99).contains(&state.1.rotations);
            for &input in inputs.iter().filter(|it| !is_counting || it.outcome == Rotated) {
                let (mut retries, mut history) = state.clone();
                let budget = RetryBudget::with_balance(input.has_budget.into());
                let now =
                    if history.has_failed_over { times[usize::from(input.is_late)] } else { start };
                let step = retries.decide(input.outcome, input.replay, input.others, &budget, now);
                assert_eq!(step, history.step(limit, input), "{input:?} after {state:?}");
                let has_paid = input.has_budget && !budget.withdraw();
                assert_eq!(has_paid, step == Step::FailOver && history.repeats > state.1.repeats);
                if step == Step::Stop {
                    continue;
                }
                assert_eq!(retries.is_resend(), step == Step::Resend);
                assert_eq!(retries.may_repeat(), history.repeats < limit);
                assert_eq!(retries.was_refused(), history.refusals > 0);
                let next = (retries, history);
                if pending.last() != Some(&next) && seen.insert(next.clone()) {
                    pending.push(next);
                }
            }
        }
    }
}
