//! Model of lost replies. A commit is resent unchanged until the shared store replies, and commit
//! ids distinguish a real conflict from an earlier attempt that succeeded. Invariant: a commit
//! reported as made is in the store exactly once, and one reported as not made never appears.

use std::collections::BTreeSet;

use super::explore;

/// Number of commits that each of the two writers attempts.
const TRIES: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    Correct,
    /// Bug: a commit that times out is reported as not made.
    UnknownIsNotMade,
    /// Bug: a conflict is reported without checking the commit id.
    ConflictWithoutId,
}

/// Commits are numbers; 0 is the first of the chain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    chain: Vec<u8>,
    /// Requests in flight, as (base commit, new commit).
    requests: BTreeSet<(u8, u8)>,
    writers: [Writer; 2],
    committed: BTreeSet<u8>,
    not_made: BTreeSet<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Writer {
    tried: u8,
    pending: Option<(u8, u8)>,
}

fn steps(state: &State, rule: Rule) -> Vec<State> {
    let mut next = Vec::new();
    for (index, &Writer { tried, pending }) in state.writers.iter().enumerate() {
        let with = |pending, tried| {
            let mut state = state.clone();
            state.writers[index] = Writer { tried, pending };
            state
        };
        match pending {
            // The writer's copy may end at any commit.
            None if tried < TRIES => {
                let new = 1 + tried + TRIES * u8::from(index == 1);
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
        // The reply is either lost or delivered.
        next.push(arrived.clone());
        let waiting = arrived.writers.iter().position(|writer| writer.pending == Some((base, new)));
        if let Some(writer) = waiting {
            arrived.writers[writer].pending = None;
            let already_made = rule != Rule::ConflictWithoutId && state.chain.contains(&new);
            let reported = if follows || already_made {
                &mut arrived.committed
            } else {
                &mut arrived.not_made
            };
            reported.insert(new);
            next.push(arrived);
        }
    }
    next
}

fn is_invalid(state: &State) -> bool {
    let chain: BTreeSet<_> = state.chain.iter().copied().collect();
    chain.len() < state.chain.len()
        || !state.committed.is_subset(&chain)
        || !state.not_made.is_disjoint(&chain)
}

fn check(rule: Rule) -> Result<usize, State> {
    let writer = Writer { tried: 0, pending: None };
    let start = State {
        chain: vec![0],
        requests: BTreeSet::new(),
        writers: [writer; 2],
        committed: BTreeSet::new(),
        not_made: BTreeSet::new(),
    };
    explore(start, |state| steps(state, rule), is_invalid)
}

#[test]
fn reported_commit_outcome_is_accurate() {
    let states = check(Rule::Correct).unwrap();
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
