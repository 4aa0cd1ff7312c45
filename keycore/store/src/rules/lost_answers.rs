//! A commit is repeated as it is until the shared store answers; if another one took its place,
//! that one's id says so. Then what was told to be made is there, once, and what was told not to be
//! made never appears.

use std::collections::BTreeSet;

use super::explore;

/// Commits that each of two writers tries.
const TRIES: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    Right,
    /// Without an answer until the deadline, a commit is told not to be made.
    UnknownIsNotMade,
    /// A conflict is believed without a look at the id.
    ConflictWithoutId,
}

/// Commits are numbers; 0 is the first of the chain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    chain: Vec<u8>,
    /// Requests under way: the commit that one was decided on, and the new one.
    requests: BTreeSet<(u8, u8)>,
    writers: [Writer; 2],
    made: BTreeSet<u8>,
    not_made: BTreeSet<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Writer {
    tried: u8,
    waits_for: Option<(u8, u8)>,
}

fn steps(state: &State, rule: Rule) -> Vec<State> {
    let mut next = Vec::new();
    for (at, &Writer { tried, waits_for }) in state.writers.iter().enumerate() {
        let with = |waits_for, tried| {
            let mut state = state.clone();
            state.writers[at] = Writer { tried, waits_for };
            state
        };
        match waits_for {
            // Its copy may end at any commit.
            None if tried < TRIES => {
                let new = 1 + tried + TRIES * u8::from(at == 1);
                for &base in &state.chain {
                    let mut sent = with(Some((base, new)), tried + 1);
                    sent.requests.insert((base, new));
                    next.push(sent);
                }
            }
            None => {}
            Some(request) => {
                let mut repeated = state.clone();
                repeated.requests.insert(request);
                next.push(repeated);
                let mut deadline = with(None, tried);
                if rule == Rule::UnknownIsNotMade {
                    deadline.not_made.insert(request.1);
                }
                next.push(deadline);
            }
        }
    }
    for &(base, new) in &state.requests {
        let mut arrived = state.clone();
        arrived.requests.remove(&(base, new));
        let follows = state.chain.last() == Some(&base);
        if follows {
            arrived.chain.push(new);
        }
        // Without the answer, and with it.
        next.push(arrived.clone());
        let waiting = arrived.writers.iter().position(|one| one.waits_for == Some((base, new)));
        if let Some(writer) = waiting {
            arrived.writers[writer].waits_for = None;
            let before = rule != Rule::ConflictWithoutId && state.chain.contains(&new);
            let told = if follows || before { &mut arrived.made } else { &mut arrived.not_made };
            told.insert(new);
            next.push(arrived);
        }
    }
    next
}

fn is_wrong(state: &State) -> bool {
    let chain: BTreeSet<_> = state.chain.iter().copied().collect();
    chain.len() < state.chain.len()
        || !state.made.is_subset(&chain)
        || !state.not_made.is_disjoint(&chain)
}

fn check(rule: Rule) -> Result<usize, State> {
    let writer = Writer { tried: 0, waits_for: None };
    let start = State {
        chain: vec![0],
        requests: BTreeSet::new(),
        writers: [writer; 2],
        made: BTreeSet::new(),
        not_made: BTreeSet::new(),
    };
    explore(start, |state| steps(state, rule), is_wrong)
}

#[test]
fn what_a_writer_is_told_of_its_commit_is_true() {
    let states = check(Rule::Right).unwrap();
    assert!(states > 1000, "only {states} states");
}

#[test]
fn a_commit_without_an_answer_may_still_be_made() {
    check(Rule::UnknownIsNotMade).unwrap_err();
}

#[test]
fn a_conflict_may_be_with_the_commit_itself() {
    check(Rule::ConflictWithoutId).unwrap_err();
}
