//! Tests links and fake engines against an in-memory store with injected network failures.

use std::rc::Rc;
use std::time::{Duration, Instant};

use keycore_link::{
    Answer, ArchivedRecord, Change, Commit, CommitId, Content, FromEngine, FromLink, Head, Kind,
    RecordId, Revision,
};

use machine::{Engine, Machine, TIMEOUT, commit_after, run_local};
use memory::MemoryStore;

mod machine;
mod memory;

const FIRST: Head = Head { revision: Revision(1), id: CommitId([7; 16]) };

/// Returns a shared store with one commit.
fn initialized_store() -> Rc<MemoryStore> {
    let memory = Rc::new(MemoryStore::default());
    let base = Head { revision: Revision(0), id: CommitId([0; 16]) };
    let first = Commit { head: FIRST, ..commit_after(base, 0) };
    memory.commits.borrow_mut().insert(FIRST.revision, first);
    memory
}

/// Appends a commit to the store, bypassing the engines.
fn append_commit(memory: &MemoryStore) -> Head {
    let commit = commit_after(memory.head().unwrap(), 9);
    assert_eq!(memory.apply(&commit), crate::WriteOutcome::Made);
    commit.head
}

async fn commit(engine: &mut Engine, request: u64) -> Commit {
    let commit = engine.next();
    engine.send(&FromEngine::Commit { request, commit: commit.clone() }).await;
    commit
}

#[test]
fn commits_reach_other_machines_in_order_and_are_fetched_once() {
    run_local(async {
        let memory = initialized_store();
        let one = Machine::new(&memory, 0);
        let other = Machine::new(&memory, 1);
        let mut writer = one.engine(0, Some(FIRST)).await;
        let mut readers = [other.engine(0, Some(FIRST)).await, other.engine(1, Some(FIRST)).await];
        for request in 0..20 {
            let committed = commit(&mut writer, request).await;
            assert_eq!(writer.answer(request).await, Answer::Done);
            writer.copy = Some(committed.head);
            writer.send_have().await;
        }
        let head = memory.head().unwrap();
        assert_eq!(head.revision, Revision(21));
        for reader in &mut readers {
            reader.catch_up_to(head).await;
        }
        // The machine's second engine causes no additional fetches.
        let fetches = other.network.fetches.get();
        assert!((1..=20).contains(&fetches), "{fetches} fetches for 20 commits and two engines");
        assert_eq!(one.network.fetches.get(), 0, "own commits come from the cache");
    });
}

#[test]
fn a_refresh_is_answered_by_a_poll_that_began_after_it() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let updates = |message: &FromLink| matches!(message, FromLink::News { .. }).then_some(());
        engine.wait_for(updates).await;
        // A poll has read the store, and its response is delayed.
        machine.network.holds_polls.set(true);
        machine.network.held.notified().await;
        let head = append_commit(&memory);
        engine.send(&FromEngine::Refresh { request: 5 }).await;
        // Long enough for the link to read the request.
        tokio::time::sleep(Duration::from_millis(20)).await;
        machine.network.holds_polls.set(false);
        machine.network.released.notify_one();
        assert_eq!(engine.answer(5).await, Answer::Done);
        assert_eq!(engine.copy, Some(head), "the answer follows the update");
    });
}

#[test]
fn concurrent_refreshes_share_a_poll() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let before = machine.network.polls.get();
        let started_at = Instant::now();
        for request in 0..2_000 {
            engine.send(&FromEngine::Refresh { request }).await;
        }
        for request in 0..2_000 {
            assert_eq!(engine.answer(request).await, Answer::Done);
        }
        let polls = machine.network.polls.get() - before;
        let max_polls = 3 + started_at.elapsed().as_millis() / 5;
        assert!(u128::from(polls) <= max_polls, "{polls} polls; {max_polls} are allowed");
    });
}

#[test]
fn a_commit_is_applied_once_despite_lost_messages() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        machine.network.lost_answers.set(2);
        let committed = commit(&mut engine, 1).await;
        assert_eq!(engine.answer(1).await, Answer::Done);
        assert_eq!(memory.head(), Some(committed.head));
        engine.catch_up_to(committed.head).await;
        machine.network.lost_commits.set(1);
        let committed = commit(&mut engine, 2).await;
        assert_eq!(engine.answer(2).await, Answer::Done);
        assert_eq!(memory.head(), Some(committed.head));
    });
}

#[test]
fn a_silent_store_is_unreachable_after_a_second() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let first = commit(&mut engine, 1).await;
        assert_eq!(engine.answer(1).await, Answer::Done);
        engine.catch_up_to(first.head).await;

        machine.network.is_partitioned.set(true);
        let started_at = Instant::now();
        commit(&mut engine, 2).await;
        engine.send(&FromEngine::Refresh { request: 3 }).await;
        let unreachable = |message: &FromLink| match message {
            FromLink::Unreachable(reason) => Some(reason.clone()),
            _ => None,
        };
        engine.wait_for(unreachable).await;
        let silent = started_at.elapsed().as_millis();
        assert!(silent >= 500, "out of reach after {silent} ms");
        assert!(matches!(engine.answer(3).await, Answer::Refused(_)));
        // New requests are refused immediately. A request in flight may still reach the store.
        commit(&mut engine, 4).await;
        assert!(matches!(engine.answer(4).await, Answer::Refused(_)));
        engine.send(&FromEngine::Refresh { request: 5 }).await;
        assert!(matches!(engine.answer(5).await, Answer::Refused(_)));
        assert_eq!(engine.answer(2).await, Answer::Unknown);
        let deadline = started_at.elapsed().as_millis();
        assert!(deadline >= 4_500, "given up after {deadline} ms");

        machine.network.is_partitioned.set(false);
        let head = append_commit(&memory);
        engine.catch_up_to(head).await;
        commit(&mut engine, 6).await;
        assert_eq!(engine.answer(6).await, Answer::Done);
    });
}

#[test]
fn only_one_of_two_commits_on_the_same_base_wins() {
    run_local(async {
        let memory = initialized_store();
        let machines = [0, 1].map(|number| Machine::new(&memory, number));
        let mut one = machines[0].engine(0, Some(FIRST)).await;
        let mut other = machines[1].engine(0, Some(FIRST)).await;
        let committed = commit(&mut one, 1).await;
        assert_eq!(one.answer(1).await, Answer::Done);
        other.send(&FromEngine::Commit { request: 1, commit: commit_after(FIRST, 1) }).await;
        assert_eq!(other.answer(1).await, Answer::Conflict(Some(committed.head)));
        other.catch_up_to(committed.head).await;
        commit(&mut other, 2).await;
        assert_eq!(other.answer(2).await, Answer::Done);
    });
}

#[test]
fn lost_commits_are_restored() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 0);
        let second = commit_after(FIRST, 0);
        let third = commit_after(second.head, 0);
        let mut engine = machine.engine(0, Some(third.head)).await;
        let head_and_count = |message: &FromLink| match message {
            FromLink::News { head, commits, .. } => Some((*head, commits.len())),
            _ => None,
        };
        assert_eq!(engine.wait_for(head_and_count).await, (Some(FIRST), 0));
        // Another machine has already restored the first commit.
        memory.apply(&second);
        let commits = vec![second, third.clone()];
        engine.send(&FromEngine::Restore { request: 1, commits }).await;
        assert_eq!(engine.answer(1).await, Answer::Done);
        assert_eq!(memory.head(), Some(third.head));
    });
}

/// An engine would interpret a later commit as a sign that its copy is too old, and replace the
/// copy.
#[test]
fn updates_always_start_with_the_commit_after_the_copy() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 0);
        // Its last commit is not the one that the shared store has.
        let diverged = Head { id: CommitId([8; 16]), ..FIRST };
        let mut engine = machine.engine(0, Some(diverged)).await;
        let mut updates = 0;
        while updates < 100 {
            if updates % 5 == 0 {
                append_commit(&memory);
            }
            if let FromLink::News { head, commits, .. } = engine.receive().await {
                updates += 1;
                if head != Some(FIRST) {
                    assert_eq!(commits[0].base(), FIRST, "after {updates} updates");
                }
            }
        }
    });
}

#[test]
fn a_copy_that_is_too_old_gets_the_oldest_commit_and_then_all_records() {
    run_local(async {
        let memory = initialized_store();
        for _ in 0..50 {
            append_commit(&memory);
        }
        memory.commits.borrow_mut().retain(|revision, _| revision.0 > 40);
        let record = |number: u8| ArchivedRecord {
            kind: Kind(1),
            id: RecordId([number; 16]),
            version: Revision(3),
            index: Vec::new(),
            group: None,
            sealed: vec![number; 1 << 20],
        };
        *memory.records.borrow_mut() = (0..100).map(record).collect();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let oldest = |message: &FromLink| match message {
            FromLink::News { commits, .. } => Some(commits[0].head.revision),
            _ => None,
        };
        assert_eq!(engine.wait_for(oldest).await, Revision(41));

        engine.copy = None;
        engine.send_have().await;
        engine.send(&FromEngine::SendAll { request: 1 }).await;
        // An engine that does not read applies backpressure to the store.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let pages = machine.network.pages.get();
        assert!(pages <= 4, "{pages} pages of 1 MiB are in memory");
        let mut received = 0;
        let last = engine
            .wait_for(|message| match message {
                FromLink::Records { request: 1, records, last } => {
                    received += records.len();
                    last.clone()
                }
                _ => None,
            })
            .await;
        assert_eq!((received, Some(last.head)), (100, memory.head()));
        engine.copy = Some(last.head);
        engine.send_have().await;
        let head = append_commit(&memory);
        engine.catch_up_to(head).await;
    });
}

/// A copy that never ends would hold a database connection and transaction indefinitely.
#[test]
fn a_full_copy_is_cancelled_when_its_engine_disconnects() {
    run_local(async {
        let memory = initialized_store();
        let record = ArchivedRecord {
            kind: Kind(1),
            id: RecordId([0; 16]),
            version: Revision(1),
            index: Vec::new(),
            group: None,
            sealed: vec![0; 1 << 20],
        };
        *memory.records.borrow_mut() = vec![record; 20];
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, None).await;
        engine.send(&FromEngine::SendAll { request: 1 }).await;
        engine.wait_for(|message| matches!(message, FromLink::Records { .. }).then_some(())).await;
        drop(engine);
        let ended = tokio::time::timeout(TIMEOUT, machine.network.copy_cancelled.notified());
        ended.await.expect("the copy ends");
    });
}

#[test]
fn a_frozen_engine_delays_nobody() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 0);
        let frozen = machine.engine(0, Some(FIRST)).await;
        let mut engine = machine.engine(1, Some(FIRST)).await;
        for request in 0..40 {
            let mut commit = engine.next();
            let sealed = vec![0; 1 << 20];
            let kind = Kind(1);
            let id = RecordId([0; 16]);
            let expect = Revision(1);
            commit.content = Content::Changes(vec![Change::Reseal { kind, id, expect, sealed }]);
            engine.send(&FromEngine::Commit { request, commit: commit.clone() }).await;
            assert_eq!(engine.answer(request).await, Answer::Done);
            engine.catch_up_to(commit.head).await;
        }
        // It resumes where it stopped.
        let mut thawed = frozen;
        thawed.catch_up_to(memory.head().unwrap()).await;
    });
}

#[test]
fn a_restarted_link_accepts_a_resent_commit() {
    run_local(async {
        let memory = initialized_store();
        let mut machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        for request in 0..5 {
            // The commit may or may not have been applied when the link dies.
            let committed = commit(&mut engine, request).await;
            if request % 2 == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            machine.restart_link();
            engine.reconnect().await;
            engine.send(&FromEngine::Commit { request, commit: committed.clone() }).await;
            assert_eq!(engine.answer(request).await, Answer::Done);
            engine.catch_up_to(committed.head).await;
        }
        assert_eq!(memory.head().unwrap().revision, Revision(6));
    });
}

#[test]
fn the_link_reconnects_to_a_restarted_engine() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 0);
        for _ in 0..3 {
            let mut engine = machine.engine(0, Some(FIRST)).await;
            commit(&mut engine, 1).await;
            engine.answer(1).await;
        }
    });
}

#[test]
fn a_clone_is_excluded_and_the_original_continues() {
    run_local(async {
        let memory = initialized_store();
        let machine = Machine::new(&memory, 3);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let first = commit(&mut engine, 1).await;
        assert_eq!(engine.answer(1).await, Answer::Done);

        let clone = Machine::new(&memory, 3);
        let mut cloned = clone.engine(0, Some(FIRST)).await;
        cloned.catch_up_to(first.head).await;
        // The commit waits until the ownership of the number is decided.
        commit(&mut cloned, 1).await;
        assert!(
            matches!(cloned.answer(1).await, Answer::Refused(reason) if reason.contains("in use"))
        );
        commit(&mut cloned, 2).await;
        assert!(matches!(cloned.answer(2).await, Answer::Refused(_)));

        engine.catch_up_to(first.head).await;
        commit(&mut engine, 2).await;
        assert_eq!(engine.answer(2).await, Answer::Done);
        assert_eq!(memory.head().unwrap().revision, Revision(3));
    });
}

#[test]
fn a_machine_joins_leaves_and_is_forgotten() {
    run_local(async {
        let memory = initialized_store();
        let machines =
            [1, 2].map(|mark| (CommitId([mark; 16]), Machine::with_identity(&memory, None)));
        let mut engines = Vec::new();
        for (mark, machine) in &machines {
            let mut engine = machine.engine(0, None).await;
            engine.send(&FromEngine::Claim { request: 1, mark: *mark }).await;
            engines.push(engine);
        }
        let mut numbers = Vec::new();
        for engine in &mut engines {
            let Answer::Number(number) = engine.answer(1).await else { panic!("no number") };
            numbers.push(number);
        }
        numbers.sort_unstable();
        assert_eq!(numbers, [1, 2]);
        // The request is repeated, as after a lost answer.
        engines[1].send(&FromEngine::Claim { request: 2, mark: machines[1].0 }).await;
        let Answer::Number(own_number) = engines[1].answer(2).await else { panic!("no number") };
        engines[1].send(&FromEngine::Forget { request: 3, machine: own_number }).await;
        assert!(matches!(engines[1].answer(3).await, Answer::Refused(_)));
        // `last` is refused while another machine remains.
        engines[1].send(&FromEngine::Leave { request: 4, last: true }).await;
        assert!(matches!(engines[1].answer(4).await, Answer::Refused(_)));
        engines[0].send(&FromEngine::Leave { request: 4, last: false }).await;
        assert_eq!(engines[0].answer(4).await, Answer::Done);
        let other = 3 - own_number;
        assert!(memory.machines.borrow()[&other].has_left());
        engines[1].send(&FromEngine::Forget { request: 7, machine: other }).await;
        assert_eq!(engines[1].answer(7).await, Answer::Done);
        assert_eq!(memory.machines.borrow().keys().copied().collect::<Vec<_>>(), [own_number]);

        // The copy must be current.
        engines[1].send(&FromEngine::Refresh { request: 8 }).await;
        assert_eq!(engines[1].answer(8).await, Answer::Done);
        engines[1].send(&FromEngine::Leave { request: 5, last: true }).await;
        assert_eq!(engines[1].answer(5).await, Answer::Conflict(Some(FIRST)));
        engines[1].copy = Some(FIRST);
        engines[1].send_have().await;
        engines[1].send(&FromEngine::Leave { request: 6, last: true }).await;
        assert_eq!(engines[1].answer(6).await, Answer::Done);
        assert_eq!(memory.head(), None);
    });
}

#[test]
fn a_publication_is_atomic() {
    run_local(async {
        let memory = Rc::new(MemoryStore::default());
        let machine = Machine::with_identity(&memory, None);
        let mut engine = machine.engine(0, None).await;
        let record = |number: u8| ArchivedRecord {
            kind: Kind(1),
            id: RecordId([number; 16]),
            version: Revision(1),
            index: Vec::new(),
            group: None,
            sealed: Vec::new(),
        };
        let publish = |request, first, numbers: core::ops::Range<u8>| FromEngine::Publish {
            request,
            first,
            records: numbers.map(record).collect(),
        };
        let commit = Commit { head: FIRST, ..commit_after(FIRST, 0) };
        let end = |request| FromEngine::EndPublish { request, commit: commit.clone() };
        // Ending a publication that never began is refused. The next publication is abandoned.
        engine.send(&end(1)).await;
        assert!(matches!(engine.answer(1).await, Answer::Refused(_)));
        engine.send(&publish(2, true, 0..9)).await;
        assert_eq!(engine.answer(2).await, Answer::Done);
        // A third publication pipelines its messages.
        for (request, first, numbers) in [(3, true, 0..2), (4, false, 2..4), (5, false, 4..5)] {
            engine.send(&publish(request, first, numbers)).await;
        }
        machine.network.lost_answers.set(1);
        engine.send(&end(6)).await;
        for request in 3..=6 {
            assert_eq!(engine.answer(request).await, Answer::Done, "{request}");
        }
        let ids: Vec<_> = memory.records.borrow().iter().map(|record| record.id.0[0]).collect();
        assert_eq!((ids, memory.head()), (vec![0, 1, 2, 3, 4], Some(FIRST)));
        engine.send(&publish(7, true, 0..1)).await;
        assert_eq!(engine.answer(7).await, Answer::Conflict(Some(FIRST)));
    });
}

#[test]
fn twenty_eight_machines_commit_and_discover_each_other() {
    run_local(async {
        let memory = initialized_store();
        let machines: Vec<_> = (0..28).map(|number| Machine::new(&memory, number)).collect();
        let work = machines.iter().map(|machine| {
            let memory = Rc::clone(&memory);
            async move {
                let mut engine = machine.engine(0, Some(FIRST)).await;
                let mut request = 0;
                for _ in 0..5 {
                    loop {
                        request += 1;
                        let committed = commit(&mut engine, request).await;
                        match engine.answer(request).await {
                            Answer::Done => break engine.catch_up_to(committed.head).await,
                            Answer::Conflict(Some(head)) => engine.catch_up_to(head).await,
                            other => panic!("{other:?}"),
                        }
                    }
                }
                // Wait until all machines report that they have applied everything.
                let end = Revision(1 + 28 * 5);
                engine
                    .wait_for(|message| match message {
                        FromLink::Machines(seen) => (seen.len() == 28
                            && seen.iter().all(|seen| seen.machine.applied == end))
                        .then_some(()),
                        _ => None,
                    })
                    .await;
                assert_eq!(engine.copy, memory.head());
            }
        });
        let tasks: Vec<_> = work.map(Box::pin).collect();
        join_all(tasks).await;
    });
}

/// Runs all futures concurrently to completion.
async fn join_all<F: Future<Output = ()> + Unpin>(mut tasks: Vec<F>) {
    core::future::poll_fn(|context| {
        tasks.retain_mut(|task| core::pin::Pin::new(task).poll(context).is_pending());
        if tasks.is_empty() { core::task::Poll::Ready(()) } else { core::task::Poll::Pending }
    })
    .await;
}
