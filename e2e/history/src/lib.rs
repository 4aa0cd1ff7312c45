//! Decides whether a history is linearizable: whether all operations can be put into one order,
//! each between its beginning and its end, so that a single copy of the data would have given the
//! same answers.
//!
//! The algorithm is that of Wing and Gong with Lowe's memory of what was tried. An operation
//! without an answer may have happened at any time after its beginning, or never. Check each key's
//! history by itself: it is linearizable as a whole exactly if each part is, and much faster to
//! check.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::hash::Hash;

/// One copy of the data.
pub trait Model {
    /// Its content.
    type State: Clone + Eq + Hash;
    /// An operation, with its answer. Without an answer, the operation must carry that, too.
    type Operation;

    /// The content after the operation; `None` if the data would have given another answer.
    fn apply(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;
}

/// An operation, and when it was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event<T> {
    /// When the client asked, by one clock for all clients. For an answer that may be old by some
    /// time, so much earlier.
    pub began: u64,
    /// When the client had the answer; `None` if it got none.
    pub ended: Option<u64>,
    /// What was done.
    pub operation: T,
}

/// What the check found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// There is such an order.
    Linearizable,
    /// There is none.
    Not,
    /// The steps were used up before it was decided.
    Undecided,
}

/// Looks for an order of `history` that `model` allows, beginning with `start`, in at most `steps`
/// steps. Each operation without an answer may double what has to be tried before there is
/// certainly no order.
pub fn check<M: Model>(
    model: &M,
    start: M::State,
    history: &[Event<M::Operation>],
    steps: usize,
) -> Verdict {
    let mut events: Vec<_> = history.iter().collect();
    events.sort_by_key(|event| event.began);
    let answered = events.iter().filter(|event| event.ended.is_some()).count();
    let mut tried = HashSet::new();
    let mut open = vec![Progress { done: Done::new(events.len()), answered: 0, state: start }];
    let mut left = steps;
    while let Some(at) = open.pop() {
        if at.answered == answered {
            return Verdict::Linearizable;
        }
        // The next operation must have begun before any other of those that are left has ended.
        let rest = || events.iter().enumerate().filter(|&(index, _)| !at.done.has(index));
        let first_end = rest().filter_map(|(_, event)| event.ended).min().unwrap_or(u64::MAX);
        // What is pushed last is tried first: the earliest, and before all others those with an
        // answer, because the others need not have happened.
        let mut next: Vec<_> = rest().take_while(|(_, event)| event.began <= first_end).collect();
        next.sort_by_key(|(index, event)| (event.ended.is_some(), Reverse(*index)));
        for (index, event) in next {
            let Some(remaining) = left.checked_sub(1) else { return Verdict::Undecided };
            left = remaining;
            let Some(state) = model.apply(&at.state, &event.operation) else { continue };
            let done = at.done.with(index);
            if tried.insert((done.clone(), state.clone())) {
                let answered = at.answered + usize::from(event.ended.is_some());
                open.push(Progress { done, answered, state });
            }
        }
    }
    Verdict::Not
}

struct Progress<S> {
    done: Done,
    /// How many of them have an answer.
    answered: usize,
    state: S,
}

/// The operations that are in the order already.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Done(Vec<u64>);

impl Done {
    fn new(length: usize) -> Self {
        Self(vec![0; length.div_ceil(64)])
    }

    fn has(&self, index: usize) -> bool {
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
