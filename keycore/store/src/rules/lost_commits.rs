//! A shared store may lose its last commits. A machine whose copy is ahead, and has the store's
//! last commit at that number, makes the missing ones again. Then no acknowledged commit is gone
//! while all machines are content.

use std::collections::BTreeSet;

use super::explore;

const COMMITS: u8 = 3;
const LOSSES: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    store: Vec<u8>,
    copies: [Vec<u8>; 2],
    acknowledged: BTreeSet<u8>,
    made: u8,
    losses: u8,
}

/// Whether two chains are compared by number and id, as they should, or by number alone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Compared {
    WithId,
    WithoutId,
}

impl Compared {
    /// Whether the longer chain seems to go on where the shorter one ends.
    fn continues(self, short: &[u8], long: &[u8]) -> bool {
        let there = short.len().checked_sub(1).and_then(|last| long.get(last));
        there.is_some() && (self == Self::WithoutId || there == short.last())
    }

    fn are_equal(self, one: &[u8], other: &[u8]) -> bool {
        one.len() == other.len() && self.continues(one, other)
    }
}

fn steps(state: &State, compared: Compared) -> Vec<State> {
    let mut next = Vec::new();
    let store = &state.store;
    for (at, mine) in state.copies.iter().enumerate() {
        if compared.are_equal(mine, store) {
            if state.made < COMMITS {
                let mut unanswered = state.clone();
                unanswered.made += 1;
                unanswered.store.push(unanswered.made);
                let mut answered = unanswered.clone();
                answered.copies[at].push(answered.made);
                answered.acknowledged.insert(answered.made);
                next.extend([unanswered, answered]);
            }
        } else if compared.continues(mine, store) {
            let mut follows = state.clone();
            follows.copies[at].extend(&store[mine.len()..]);
            next.push(follows);
        } else if compared.continues(store, mine) {
            let mut restores = state.clone();
            restores.store.push(mine[store.len()]);
            next.push(restores);
        }
    }
    if state.losses < LOSSES {
        for number in 1..store.len().min(3) {
            let mut lost = state.clone();
            lost.store.truncate(store.len() - number);
            lost.losses += 1;
            next.push(lost);
        }
    }
    next
}

/// Whether all machines think that they have what the store has, and are wrong or lack something.
fn is_wrong(state: &State, compared: Compared) -> bool {
    let State { store, copies, acknowledged, .. } = state;
    copies.iter().all(|copy| compared.are_equal(copy, store))
        && (copies.iter().any(|copy| copy != store)
            || acknowledged.iter().any(|commit| !store.contains(commit)))
}

fn check(compared: Compared) -> Result<usize, State> {
    let start = State {
        store: vec![0],
        copies: [vec![0], vec![0]],
        acknowledged: BTreeSet::new(),
        made: 0,
        losses: 0,
    };
    explore(start, |state| steps(state, compared), |state| is_wrong(state, compared))
}

#[test]
fn no_acknowledged_commit_is_lost_in_silence() {
    let states = check(Compared::WithId).unwrap();
    assert!(states > 1000, "only {states} states");
}

#[test]
fn numbers_without_ids_hide_that_machines_have_parted() {
    check(Compared::WithoutId).unwrap_err();
}
