//! Decides whether a history is linearizable: whether its operations can be put into a total order,
//! each between its invocation and its response, in which a single copy of the data gives the same
//! results.
//!
//! The algorithm is Wing and Gong's, with Lowe's memoization. An operation without a response may
//! have taken effect at any time after its invocation, or never. Check each key's history
//! separately: the whole is linearizable if and only if each part is, and parts are much faster to
//! check.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::hash::Hash;

/// The sequential specification of the data.
pub trait Model {
    /// The state of the data.
    type State: Clone + Eq + Hash;
    /// An operation with its result. It must also be able to represent an unknown result.
    type Operation;

    /// Returns the state after the operation, or `None` if its result is impossible in `state`.
    fn apply(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;
}

/// An operation with its invocation and response times.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event<T> {
    /// Invocation time, on a clock that all clients share. If a read may be stale by some duration,
    /// subtract that.
    pub invoked_at: u64,
    /// Response time; `None` if there was no response.
    pub completed_at: Option<u64>,
    /// The operation.
    pub operation: T,
}

/// The result of [`check`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists.
    NotLinearizable,
    /// The step limit was reached first.
    Undecided,
}

/// Searches for an order of `history` that `model` allows from the state `start`, in at most
/// `steps` steps. Each operation without a response may double the work needed to prove that no
/// order exists.
pub fn check<M: Model>(
    model: &M,
    start: M::State,
    history: &[Event<M::Operation>],
    steps: usize,
) -> Verdict {
    let mut events: Vec<_> = history.iter().collect();
    events.sort_by_key(|event| event.invoked_at);
    let completed = events.iter().filter(|event| event.completed_at.is_some()).count();
    let mut visited = HashSet::new();
    let mut stack = vec![SearchState {
        linearized: OperationSet::new(events.len()),
        completed: 0,
        state: start,
    }];
    let mut steps_left = steps;
    while let Some(current) = stack.pop() {
        if current.completed == completed {
            return Verdict::Linearizable;
        }
        // The next operation must have been invoked before the first response of those that remain.
        let pending =
            || events.iter().enumerate().filter(|&(index, _)| !current.linearized.contains(index));
        let first_response =
            pending().filter_map(|(_, event)| event.completed_at).min().unwrap_or(u64::MAX);
        // The stack pops the last candidate first. Prefer operations with a response, because the
        // others may never have happened, and among those the earliest.
        let mut next: Vec<_> =
            pending().take_while(|(_, event)| event.invoked_at <= first_response).collect();
        next.sort_by_key(|(index, event)| (event.completed_at.is_some(), Reverse(*index)));
        for (index, event) in next {
            let Some(remaining) = steps_left.checked_sub(1) else { return Verdict::Undecided };
            steps_left = remaining;
            let Some(state) = model.apply(&current.state, &event.operation) else { continue };
            let linearized = current.linearized.with(index);
            if visited.insert((linearized.clone(), state.clone())) {
                let completed = current.completed + usize::from(event.completed_at.is_some());
                stack.push(SearchState { linearized, completed, state });
            }
        }
    }
    Verdict::NotLinearizable
}

/// A node of the search: the operations that have been linearized, and the model's state after
/// them.
struct SearchState<S> {
    linearized: OperationSet,
    /// Number of linearized operations that have a response.
    completed: usize,
    state: S,
}

/// A bit set of the operations that have been linearized.
#[derive(Clone, PartialEq, Eq, Hash)]
struct OperationSet(Vec<u64>);

impl OperationSet {
    fn new(length: usize) -> Self {
        Self(vec![0; length.div_ceil(64)])
    }

    fn contains(&self, index: usize) -> bool {
        self.0[index / 64] & (1 << (index % 64)) != 0
    }

    fn with(&self, index: usize) -> Self {
        let mut words = self.0.clone();
        words[index / 64] |= 1 << (index % 64);
        Self(words)
    }
}

#[cfg(test)]
mod tests;
