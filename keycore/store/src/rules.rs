//! Exhaustive model checks of the rules for recovering from lost messages and commits. Each rule is
//! checked as implemented, and again with an injected bug that the check must find.

use std::collections::{HashSet, VecDeque};
use std::hash::Hash;

mod lost_answers;
mod lost_commits;

/// Visits every reachable state. Returns the number of states, or the first invalid one.
fn explore<S: Clone + Eq + Hash>(
    start: S,
    steps: impl Fn(&S) -> Vec<S>,
    is_invalid: impl Fn(&S) -> bool,
) -> Result<usize, S> {
    let mut seen = HashSet::from([start.clone()]);
    let mut queue = VecDeque::from([start]);
    while let Some(state) = queue.pop_front() {
        if is_invalid(&state) {
            return Err(state);
        }
        for next in steps(&state) {
            if seen.insert(next.clone()) {
                queue.push_back(next);
            }
        }
    }
    Ok(seen.len())
}
