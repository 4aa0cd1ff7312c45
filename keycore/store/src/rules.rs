//! Exhaustive checks of the rules that machines follow when messages or commits get lost. Each rule
//! is checked once as it is, and once with a fault that the check has to find.

use std::collections::{HashSet, VecDeque};
use std::hash::Hash;

mod lost_answers;
mod lost_commits;

/// Visits every state that can be reached. Returns their number, or the first one that is wrong.
fn explore<S: Clone + Eq + Hash>(
    start: S,
    steps: impl Fn(&S) -> Vec<S>,
    is_wrong: impl Fn(&S) -> bool,
) -> Result<usize, S> {
    let (mut seen, mut queue) = (HashSet::from([start.clone()]), VecDeque::from([start]));
    while let Some(state) = queue.pop_front() {
        if is_wrong(&state) {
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
