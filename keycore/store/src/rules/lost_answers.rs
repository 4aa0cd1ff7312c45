//! Model of lost replies. A commit is resent unchanged until the shared store replies, and commit
//! ids distinguish a real conflict from an earlier attempt that succeeded. Invariant: a commit
//! reported as successful is in the store exactly once, and one reported as failed never appears.

use std::collections::BTreeSet;

use super::explore;

/// Number of commits that each of the two writers attempts.
const MAX_ATTEMPTS: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    Correct,
    /// Bug: a commit that times out is reported as failed.
    TimeoutReportedAsFailure,
    /// Bug: a conflict is reported without checking the commit id.
    ConflictWithoutIdCheck,
}

/// Commits are numbers; 0 is the first of the chain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    chain: Vec<u8>,
    /// Requests in flight, as (base commit, new commit).
    requests: BTreeSet<(u8, u8)>,
    writers: [Writer; 2],
    committed: BTreeSet<u8>,
    failed: BTreeSet<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Writer {
    attempts: u8,
    pending: Option<(u8, u8)>,
}

fn successors(state: &State, rule: Rule) -> Vec<State> {
    let mut next = Vec::new();
    for (index, &Writer { attempts, pending }) in state.writers.iter().enumerate() {
        let with_writer = |pending, attempts| {
            let mut state = state.clone();
            state.writers[index] = Writer { attempts, pending };
            state
        };
        match pending {
            // The writer's copy may end at any commit.
            None if attempts < MAX_ATTEMPTS => {
                let new = 1 + attempts + MAX_ATTEMPTS * u8::from(index == 1);
                for &base in &state.chain {
                    let mut sent = with_writer(Some((base, new)), attempts + 1);
                    sent.requests.insert((base, new));
                    next.push(sent);
                }
            }
            None => {}
            Some(request) => {
                let mut repeated = state.clone();
                repeated.requests.insert(request);
                next.push(repeated);
                let mut deadline = with_writer(None, attempts);
                if rule == Rule::TimeoutReportedAsFailure {
                    deadline.failed.insert(request.1);
                }
                next.push(deadline);
            }
        }
    }
    for &(base, new) in &state.requests {
        let mut delivered = state.clone();
        delivered.requests.remove(&(base, new));
        let is_on_head = state.chain.last() == Some(&base);
        if is_on_head {
            delivered.chain.push(new);
        }
        // The reply is either lost or delivered.
        next.push(delivered.clone());
        let waiting =
            delivered.writers.iter().position(|writer| writer.pending == Some((base, new)));
        if let Some(writer) = waiting {
            delivered.writers[writer].pending = None;
            let already_committed =
                rule != Rule::ConflictWithoutIdCheck && state.chain.contains(&new);
            let reported = if is_on_head || already_committed {
                &mut delivered.committed
            } else {
                &mut delivered.failed
            };
            reported.insert(new);
            next.push(delivered);
        }
    }
    next
}

fn is_invalid(state: &State) -> bool {
    let chain: BTreeSet<_> = state.chain.iter().copied().collect();
    chain.len() < state.chain.len()
        || !state.committed.is_subset(&chain)
        || !state.failed.is_disjoint(&chain)
}

fn check(rule: Rule) -> Result<usize, State> {
    let writer = Writer { attempts: 0, pending: None };
    let start = State {
        chain: vec![0],
        requests: BTreeSet::new(),
        writers: [writer; 2],
        committed: BTreeSet::new(),
        failed: BTreeSet::new(),
    };
    explore(start, |state| successors(state, rule), is_invalid)
}

#[test]
fn reported_commit_outcome_is_accurate() {
    let states = check(Rule::Correct).unwrap();
    assert!(states > 1000, "only {states} states");
}

#[test]
fn a_timed_out_commit_may_still_succeed() {
    check(Rule::TimeoutReportedAsFailure).unwrap_err();
}

#[test]
fn a_resent_commit_may_conflict_with_its_earlier_attempt() {
    check(Rule::ConflictWithoutIdCheck).unwrap_err();
}
