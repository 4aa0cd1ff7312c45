//! Model of a shared store that loses its latest commits. A machine resends the missing commits if
//! its copy is ahead and contains the store's head. Invariant: when all machines consider
//! themselves in sync, no acknowledged commit is missing.

use std::collections::BTreeSet;

use super::explore;

/// Bounds of the explored state space.
const MAX_COMMITS: u8 = 3;
const MAX_LOSSES: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    store: Vec<u8>,
    copies: [Vec<u8>; 2],
    acknowledged: BTreeSet<u8>,
    committed: u8,
    losses: u8,
}

/// How chains are compared: by revision and id, which is correct, or by revision alone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    WithId,
    WithoutId,
}

impl Comparison {
    /// Whether `long` appears to extend `short`.
    fn is_prefix(self, short: &[u8], long: &[u8]) -> bool {
        let at_same_revision = short.len().checked_sub(1).and_then(|last| long.get(last));
        at_same_revision.is_some() && (self == Self::WithoutId || at_same_revision == short.last())
    }

    fn are_equal(self, one: &[u8], other: &[u8]) -> bool {
        one.len() == other.len() && self.is_prefix(one, other)
    }
}

fn successors(state: &State, comparison: Comparison) -> Vec<State> {
    let mut next = Vec::new();
    let store = &state.store;
    for (index, local) in state.copies.iter().enumerate() {
        if comparison.are_equal(local, store) {
            if state.committed < MAX_COMMITS {
                let mut unanswered = state.clone();
                unanswered.committed += 1;
                unanswered.store.push(unanswered.committed);
                let mut answered = unanswered.clone();
                answered.copies[index].push(answered.committed);
                answered.acknowledged.insert(answered.committed);
                next.extend([unanswered, answered]);
            }
        } else if comparison.is_prefix(local, store) {
            let mut after_follow = state.clone();
            after_follow.copies[index].extend(&store[local.len()..]);
            next.push(after_follow);
        } else if comparison.is_prefix(store, local) {
            let mut after_resend = state.clone();
            after_resend.store.push(local[store.len()]);
            next.push(after_resend);
        }
    }
    if state.losses < MAX_LOSSES {
        for number in 1..store.len().min(3) {
            let mut after_loss = state.clone();
            after_loss.store.truncate(store.len() - number);
            after_loss.losses += 1;
            next.push(after_loss);
        }
    }
    next
}

/// Whether all machines consider themselves in sync although a copy differs or an acknowledged
/// commit is missing.
fn is_invalid(state: &State, comparison: Comparison) -> bool {
    let State { store, copies, acknowledged, .. } = state;
    copies.iter().all(|copy| comparison.are_equal(copy, store))
        && (copies.iter().any(|copy| copy != store)
            || acknowledged.iter().any(|commit| !store.contains(commit)))
}

fn check(comparison: Comparison) -> Result<usize, State> {
    let start = State {
        store: vec![0],
        copies: [vec![0], vec![0]],
        acknowledged: BTreeSet::new(),
        committed: 0,
        losses: 0,
    };
    explore(start, |state| successors(state, comparison), |state| is_invalid(state, comparison))
}

#[test]
fn no_acknowledged_commit_is_silently_lost() {
    let states = check(Comparison::WithId).unwrap();
    assert!(states > 1000, "only {states} states");
}

#[test]
fn revisions_without_ids_hide_divergence() {
    check(Comparison::WithoutId).unwrap_err();
}
