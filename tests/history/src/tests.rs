//! Tests the checker with a register.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;

const STEPS: usize = 20_000;

/// A register with read, write and compare-and-swap.
struct Register;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Write(u8),
    Read(u8),
    CompareAndSwap { from: u8, to: u8, swapped: bool },
}

impl Model for Register {
    type State = u8;
    type Operation = Operation;

    fn apply(&self, &value: &u8, operation: &Operation) -> Option<u8> {
        match *operation {
            Operation::Write(new) => Some(new),
            Operation::Read(observed) => (observed == value).then_some(value),
            Operation::CompareAndSwap { from, to, swapped: true } => (from == value).then_some(to),
            Operation::CompareAndSwap { from, swapped: false, .. } => {
                (from != value).then_some(value)
            }
        }
    }
}

fn event(
    invoked_at: u64,
    completed_at: impl Into<Option<u64>>,
    operation: Operation,
) -> Event<Operation> {
    Event { invoked_at, completed_at: completed_at.into(), operation }
}

fn verdict(history: &[Event<Operation>]) -> Verdict {
    check(&Register, 0, history, STEPS)
}

#[test]
fn only_concurrent_operations_may_be_reordered() {
    let write = event(0, 10, Operation::Write(1));
    assert_eq!(verdict(&[write.clone(), event(5, 6, Operation::Read(0))]), Verdict::Linearizable);
    assert_eq!(verdict(&[write.clone(), event(5, 6, Operation::Read(1))]), Verdict::Linearizable);
    assert_eq!(
        verdict(&[write.clone(), event(11, 12, Operation::Read(0))]),
        Verdict::NotLinearizable
    );
    // Once a read has returned the new value, no later read returns the old one.
    let stale_read = [write, event(2, 3, Operation::Read(1)), event(4, 5, Operation::Read(0))];
    assert_eq!(verdict(&stale_read), Verdict::NotLinearizable);
}

#[test]
fn an_operation_without_a_response_takes_effect_late_or_never() {
    let lost = event(0, None, Operation::Write(1));
    assert_eq!(verdict(&[lost.clone(), event(5, 6, Operation::Read(0))]), Verdict::Linearizable);
    let late = [lost.clone(), event(5, 6, Operation::Read(0)), event(50, 51, Operation::Read(1))];
    assert_eq!(verdict(&late), Verdict::Linearizable);
    let twice = [late.as_slice(), &[event(60, 61, Operation::Read(0))]].concat();
    assert_eq!(verdict(&twice), Verdict::NotLinearizable);
    assert_eq!(
        verdict(&[event(5, 6, Operation::Read(1)), event(7, None, Operation::Write(1))]),
        Verdict::NotLinearizable
    );
}

#[test]
fn two_swaps_of_the_same_value_cannot_both_succeed() {
    let change = |to| Operation::CompareAndSwap { from: 0, to, swapped: true };
    let history = [event(0, 10, change(1)), event(0, 10, change(2))];
    assert_eq!(verdict(&history), Verdict::NotLinearizable);
    assert_eq!(check(&Register, 0, &history, 1), Verdict::Undecided);
}

/// Generates histories by applying each operation at some point between its invocation and its
/// response.
#[test]
fn histories_of_a_single_register_are_linearizable() {
    let random = TestRng::from_seed(RngAlgorithm::ChaCha, &[21; 32]);
    let mut runner = TestRunner::new_with_rng(
        Config { cases: 64, failure_persistence: None, ..Config::default() },
        random,
    );
    let operation = (0..3_u8, 0..3_u8, 0..3_u8, 0..40_u64, 0..40_u64, any::<bool>());
    let history = proptest::collection::vec(operation, 1..60);
    runner
        .run(&history, |history| {
            let mut value = 0;
            let mut events = Vec::new();
            for (time, (kind, from, to, before, after, answered)) in
                (100..).step_by(10).zip(history)
            {
                let operation = match kind {
                    0 => Operation::Write(to),
                    1 => Operation::Read(value),
                    _ => Operation::CompareAndSwap { from, to, swapped: from == value },
                };
                value = Register.apply(&value, &operation).unwrap();
                let completed_at = (answered || kind == 1).then_some(time + after);
                events.push(event(time - before, completed_at, operation));
            }
            prop_assert_eq!(verdict(&events), Verdict::Linearizable);
            // A read of a value that was never written fits no order.
            events.truncate(12);
            events.push(event(0, 10_000, Operation::Read(9)));
            prop_assert_eq!(verdict(&events), Verdict::NotLinearizable);
            Ok(())
        })
        .unwrap();
}
