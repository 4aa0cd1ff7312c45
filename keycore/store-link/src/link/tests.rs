//! Links and engines over a shared store in memory, whose network fails in all ways.

use std::rc::Rc;
use std::time::{Duration, Instant};

use keycore_link::{
    Answer, ArchivedRecord, Change, Commit, CommitId, Content, FromEngine, FromLink, Head, Kind,
    RecordId, Revision,
};

use machine::{Engine, LIMIT, Machine, following, on_one_thread};
use memory::Memory;

mod machine;
mod memory;

const FIRST: Head = Head { revision: Revision(1), id: CommitId([7; 16]) };

/// A shared store with one commit.
fn founded() -> Rc<Memory> {
    let memory = Rc::new(Memory::default());
    let base = Head { revision: Revision(0), id: CommitId([0; 16]) };
    let first = Commit { head: FIRST, ..following(base, 0) };
    memory.commits.borrow_mut().insert(FIRST.revision, first);
    memory
}

/// Makes a commit without an engine.
fn make(memory: &Memory) -> Head {
    let commit = following(memory.head().unwrap(), 9);
    assert_eq!(memory.make(&commit), crate::Decided::Made);
    commit.head
}

async fn commit(engine: &mut Engine, request: u64) -> Commit {
    let commit = engine.next();
    engine.send(&FromEngine::Commit { request, commit: commit.clone() }).await;
    commit
}

#[test]
fn commits_reach_the_others_in_order_and_once_asked_for() {
    on_one_thread(async {
        let memory = founded();
        let (one, other) = (Machine::new(&memory, 0), Machine::new(&memory, 1));
        let mut writer = one.engine(0, Some(FIRST)).await;
        let mut readers = [other.engine(0, Some(FIRST)).await, other.engine(1, Some(FIRST)).await];
        for request in 0..20 {
            let made = commit(&mut writer, request).await;
            assert_eq!(writer.answer(request).await, Answer::Done);
            writer.copy = Some(made.head);
            writer.have().await;
        }
        let head = memory.head().unwrap();
        assert_eq!(head.revision, Revision(21));
        for reader in &mut readers {
            reader.reach(head).await;
        }
        // The second engine of the machine costs no question of its own.
        let fetches = other.network.fetches.get();
        assert!((1..=20).contains(&fetches), "{fetches} questions for 20 commits and two engines");
        assert_eq!(one.network.fetches.get(), 0, "the machine's own commits are known");
    });
}

#[test]
fn a_refresh_is_answered_by_a_look_that_began_after_it() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let news = |message: &FromLink| matches!(message, FromLink::News { .. }).then_some(());
        engine.until(news).await;
        // A look has read the store, and its answer is on the way.
        machine.network.holds_looks.set(true);
        machine.network.held.notified().await;
        let head = make(&memory);
        engine.send(&FromEngine::Refresh { request: 5 }).await;
        // Long enough for the link to read the request.
        tokio::time::sleep(Duration::from_millis(20)).await;
        machine.network.holds_looks.set(false);
        machine.network.let_go.notify_one();
        assert_eq!(engine.answer(5).await, Answer::Done);
        assert_eq!(engine.copy, Some(head), "the answer comes behind the news");
    });
}

#[test]
fn many_who_ask_share_a_look() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let (before, begun) = (machine.network.looks.get(), Instant::now());
        for request in 0..2_000 {
            engine.send(&FromEngine::Refresh { request }).await;
        }
        for request in 0..2_000 {
            assert_eq!(engine.answer(request).await, Answer::Done);
        }
        let looks = machine.network.looks.get() - before;
        let most = 3 + begun.elapsed().as_millis() / 5;
        assert!(u128::from(looks) <= most, "{looks} looks; {most} are allowed");
    });
}

#[test]
fn a_commit_is_made_once_whatever_gets_lost() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        machine.network.lost_answers.set(2);
        let made = commit(&mut engine, 1).await;
        assert_eq!(engine.answer(1).await, Answer::Done);
        assert_eq!(memory.head(), Some(made.head));
        engine.reach(made.head).await;
        machine.network.lost_commits.set(1);
        let made = commit(&mut engine, 2).await;
        assert_eq!(engine.answer(2).await, Answer::Done);
        assert_eq!(memory.head(), Some(made.head));
    });
}

#[test]
fn a_store_that_is_silent_is_out_of_reach_after_a_second() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let first = commit(&mut engine, 1).await;
        assert_eq!(engine.answer(1).await, Answer::Done);
        engine.reach(first.head).await;

        machine.network.is_cut.set(true);
        let begun = Instant::now();
        commit(&mut engine, 2).await;
        engine.send(&FromEngine::Refresh { request: 3 }).await;
        let unreachable = |message: &FromLink| match message {
            FromLink::Unreachable(why) => Some(why.clone()),
            _ => None,
        };
        engine.until(unreachable).await;
        let silent = begun.elapsed().as_millis();
        assert!(silent >= 500, "out of reach after {silent} ms");
        assert!(matches!(engine.answer(3).await, Answer::Refused(_)));
        // What comes now is refused at once; what was on its way may still arrive.
        commit(&mut engine, 4).await;
        assert!(matches!(engine.answer(4).await, Answer::Refused(_)));
        engine.send(&FromEngine::Refresh { request: 5 }).await;
        assert!(matches!(engine.answer(5).await, Answer::Refused(_)));
        assert_eq!(engine.answer(2).await, Answer::Unknown);
        let deadline = begun.elapsed().as_millis();
        assert!(deadline >= 4_500, "given up after {deadline} ms");

        machine.network.is_cut.set(false);
        let head = make(&memory);
        engine.reach(head).await;
        commit(&mut engine, 6).await;
        assert_eq!(engine.answer(6).await, Answer::Done);
    });
}

#[test]
fn of_two_commits_on_one_base_one_wins() {
    on_one_thread(async {
        let memory = founded();
        let machines = [0, 1].map(|number| Machine::new(&memory, number));
        let mut one = machines[0].engine(0, Some(FIRST)).await;
        let mut other = machines[1].engine(0, Some(FIRST)).await;
        let made = commit(&mut one, 1).await;
        assert_eq!(one.answer(1).await, Answer::Done);
        other.send(&FromEngine::Commit { request: 1, commit: following(FIRST, 1) }).await;
        assert_eq!(other.answer(1).await, Answer::Conflict(Some(made.head)));
        other.reach(made.head).await;
        commit(&mut other, 2).await;
        assert_eq!(other.answer(2).await, Answer::Done);
    });
}

#[test]
fn commits_that_the_store_has_lost_are_made_again() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 0);
        let second = following(FIRST, 0);
        let third = following(second.head, 0);
        let mut engine = machine.engine(0, Some(third.head)).await;
        let behind = |message: &FromLink| match message {
            FromLink::News { head, commits, .. } => Some((*head, commits.len())),
            _ => None,
        };
        assert_eq!(engine.until(behind).await, (Some(FIRST), 0));
        // Another machine has begun with the same.
        memory.make(&second);
        let commits = vec![second, third.clone()];
        engine.send(&FromEngine::Restore { request: 1, commits }).await;
        assert_eq!(engine.answer(1).await, Answer::Done);
        assert_eq!(memory.head(), Some(third.head));
    });
}

/// An engine would take a later commit for a sign that its copy is too old, and replace the copy.
#[test]
fn an_engine_that_can_t_take_a_commit_gets_no_later_one_first() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 0);
        // Its last commit is not the one that the shared store has.
        let parted = Head { id: CommitId([8; 16]), ..FIRST };
        let mut engine = machine.engine(0, Some(parted)).await;
        let mut news = 0;
        while news < 100 {
            if news % 5 == 0 {
                make(&memory);
            }
            if let FromLink::News { head, commits, .. } = engine.receive().await {
                news += 1;
                if head != Some(FIRST) {
                    assert_eq!(commits[0].base(), FIRST, "after {news} news");
                }
            }
        }
    });
}

#[test]
fn a_copy_that_is_too_old_gets_the_oldest_commit_and_then_all_records() {
    on_one_thread(async {
        let memory = founded();
        for _ in 0..50 {
            make(&memory);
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
        assert_eq!(engine.until(oldest).await, Revision(41));

        engine.copy = None;
        engine.have().await;
        engine.send(&FromEngine::SendAll { request: 1 }).await;
        // An engine that does not read stops the store.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let pages = machine.network.pages.get();
        assert!(pages <= 4, "{pages} pages of 1 MiB are in memory");
        let mut received = 0;
        let last = engine
            .until(|message| match message {
                FromLink::Records { request: 1, records, last } => {
                    received += records.len();
                    last.clone()
                }
                _ => None,
            })
            .await;
        assert_eq!((received, Some(last.head)), (100, memory.head()));
        engine.copy = Some(last.head);
        engine.have().await;
        let head = make(&memory);
        engine.reach(head).await;
    });
}

/// A copy that never ends would keep a connection and a transaction of a database for ever.
#[test]
fn a_copy_ends_when_its_engine_is_gone() {
    on_one_thread(async {
        let memory = founded();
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
        engine.until(|message| matches!(message, FromLink::Records { .. }).then_some(())).await;
        drop(engine);
        let ended = tokio::time::timeout(LIMIT, machine.network.copy_given_up.notified());
        ended.await.expect("the copy ends");
    });
}

#[test]
fn a_frozen_engine_delays_nobody() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 0);
        let frozen = machine.engine(0, Some(FIRST)).await;
        let mut engine = machine.engine(1, Some(FIRST)).await;
        for request in 0..40 {
            let mut commit = engine.next();
            let sealed = vec![0; 1 << 20];
            let (kind, id, expect) = (Kind(1), RecordId([0; 16]), Revision(1));
            commit.content = Content::Changes(vec![Change::Reseal { kind, id, expect, sealed }]);
            engine.send(&FromEngine::Commit { request, commit: commit.clone() }).await;
            assert_eq!(engine.answer(request).await, Answer::Done);
            engine.reach(commit.head).await;
        }
        // It goes on where it stopped.
        let mut thawed = frozen;
        thawed.reach(memory.head().unwrap()).await;
    });
}

#[test]
fn a_link_that_is_started_anew_goes_on_with_the_same_commits() {
    on_one_thread(async {
        let memory = founded();
        let mut machine = Machine::new(&memory, 0);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        for request in 0..5 {
            // The commit is made or not when the link dies; nobody knows.
            let made = commit(&mut engine, request).await;
            if request % 2 == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            machine.restart_link();
            engine.reconnect().await;
            engine.send(&FromEngine::Commit { request, commit: made.clone() }).await;
            assert_eq!(engine.answer(request).await, Answer::Done);
            engine.reach(made.head).await;
        }
        assert_eq!(memory.head().unwrap().revision, Revision(6));
    });
}

#[test]
fn an_engine_that_is_started_anew_is_found() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 0);
        for _ in 0..3 {
            let mut engine = machine.engine(0, Some(FIRST)).await;
            commit(&mut engine, 1).await;
            engine.answer(1).await;
        }
    });
}

#[test]
fn a_clone_is_shut_out_and_the_first_machine_goes_on() {
    on_one_thread(async {
        let memory = founded();
        let machine = Machine::new(&memory, 3);
        let mut engine = machine.engine(0, Some(FIRST)).await;
        let first = commit(&mut engine, 1).await;
        assert_eq!(engine.answer(1).await, Answer::Done);

        let clone = Machine::new(&memory, 3);
        let mut cloned = clone.engine(0, Some(FIRST)).await;
        cloned.reach(first.head).await;
        // It waits until it is known whose number it is.
        commit(&mut cloned, 1).await;
        assert!(matches!(cloned.answer(1).await, Answer::Refused(why) if why.contains("in use")));
        commit(&mut cloned, 2).await;
        assert!(matches!(cloned.answer(2).await, Answer::Refused(_)));

        engine.reach(first.head).await;
        commit(&mut engine, 2).await;
        assert_eq!(engine.answer(2).await, Answer::Done);
        assert_eq!(memory.head().unwrap().revision, Revision(3));
    });
}

#[test]
fn a_machine_joins_leaves_and_is_forgotten() {
    on_one_thread(async {
        let memory = founded();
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
        // Asked again, because an answer was lost.
        engines[1].send(&FromEngine::Claim { request: 2, mark: machines[1].0 }).await;
        let Answer::Number(own) = engines[1].answer(2).await else { panic!("no number") };
        engines[1].send(&FromEngine::Forget { request: 3, machine: own }).await;
        assert!(matches!(engines[1].answer(3).await, Answer::Refused(_)));
        // The last one leaves last.
        engines[1].send(&FromEngine::Leave { request: 4, last: true }).await;
        assert!(matches!(engines[1].answer(4).await, Answer::Refused(_)));
        engines[0].send(&FromEngine::Leave { request: 4, last: false }).await;
        assert_eq!(engines[0].answer(4).await, Answer::Done);
        let other = 3 - own;
        assert!(memory.machines.borrow()[&other].has_left());
        engines[1].send(&FromEngine::Forget { request: 7, machine: other }).await;
        assert_eq!(engines[1].answer(7).await, Answer::Done);
        assert_eq!(memory.machines.borrow().keys().copied().collect::<Vec<_>>(), [own]);

        // The copy has to have everything.
        engines[1].send(&FromEngine::Refresh { request: 8 }).await;
        assert_eq!(engines[1].answer(8).await, Answer::Done);
        engines[1].send(&FromEngine::Leave { request: 5, last: true }).await;
        assert_eq!(engines[1].answer(5).await, Answer::Conflict(Some(FIRST)));
        engines[1].copy = Some(FIRST);
        engines[1].have().await;
        engines[1].send(&FromEngine::Leave { request: 6, last: true }).await;
        assert_eq!(engines[1].answer(6).await, Answer::Done);
        assert_eq!(memory.head(), None);
    });
}

#[test]
fn a_store_is_published_in_one_piece() {
    on_one_thread(async {
        let memory = Rc::new(Memory::default());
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
        let commit = Commit { head: FIRST, ..following(FIRST, 0) };
        let end = |request| FromEngine::EndPublish { request, commit: commit.clone() };
        // The end of a publication that never began, and one that is given up.
        engine.send(&end(1)).await;
        assert!(matches!(engine.answer(1).await, Answer::Refused(_)));
        engine.send(&publish(2, true, 0..9)).await;
        assert_eq!(engine.answer(2).await, Answer::Done);
        // The next one, whose messages don't wait for answers.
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
fn twenty_eight_machines_commit_and_know_each_other() {
    on_one_thread(async {
        let memory = founded();
        let machines: Vec<_> = (0..28).map(|number| Machine::new(&memory, number)).collect();
        let work = machines.iter().map(|machine| {
            let (machine, memory) = (machine, Rc::clone(&memory));
            async move {
                let mut engine = machine.engine(0, Some(FIRST)).await;
                let mut request = 0;
                for _ in 0..5 {
                    loop {
                        request += 1;
                        let made = commit(&mut engine, request).await;
                        match engine.answer(request).await {
                            Answer::Done => break engine.reach(made.head).await,
                            Answer::Conflict(Some(head)) => engine.reach(head).await,
                            other => panic!("{other:?}"),
                        }
                    }
                }
                // All machines have applied everything, and each is told so.
                let end = Revision(1 + 28 * 5);
                engine
                    .until(|message| match message {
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
        all(tasks).await;
    });
}

/// Waits for all of these at the same time.
async fn all<F: Future<Output = ()> + Unpin>(mut tasks: Vec<F>) {
    core::future::poll_fn(|context| {
        tasks.retain_mut(|task| core::pin::Pin::new(task).poll(context).is_pending());
        if tasks.is_empty() { core::task::Poll::Ready(()) } else { core::task::Poll::Pending }
    })
    .await;
}
