//! Conformance tests that every shared store must pass.

use hsm_store_link::{SharedStore, WriteOutcome};
use keycore_link::{Change, Commit, CommitId, Content, Head, Revision};
use tokio::sync::mpsc;

use crate::samples::{
    Records, apply, by_key, commit_on, copy, delete, machine, new_id, publish, put, record,
};

/// Runs all conformance tests. `cluster` opens a cluster of the given name, which does not exist
/// yet.
pub(crate) async fn check<S: SharedStore>(cluster: impl Fn(&str) -> S) {
    publications(&cluster("publications")).await;
    changes(&cluster("changes")).await;
    one_of_two_writers_wins(&cluster("writers"), &cluster("writers")).await;
    a_repeated_commit_is_applied_once(&cluster("repeated")).await;
    machine_entries_use_compare_and_swap(&cluster("machines")).await;
    large_commits(&cluster("large")).await;
    copies_are_consistent_snapshots(&cluster("copies"), &cluster("copies")).await;
    old_commits_are_dropped(&cluster("old")).await;
}

async fn publications(store: &impl SharedStore) {
    let poll = store.look().await.unwrap();
    assert_eq!((poll.head, poll.machines.len()), (None, 0));
    assert_eq!(copy(store).await, (Records::new(), None));
    assert_eq!(store.commits(Revision(0), Revision(9)).await, Ok(vec![]));
    let first = commit_on(Head { revision: Revision(0), id: CommitId([0; 16]) }, vec![]);
    assert_eq!(store.commit(&first).await, Ok(WriteOutcome::Conflict(None)));

    // An aborted publication leaves nothing behind for the next one.
    assert!(store.write_machine(None, &machine(3, 1)).await.unwrap());
    let records: Vec<_> = (0..40).map(|number| record(number, Revision(5))).collect();
    let aborted = new_id();
    let publication = new_id();
    assert_eq!(store.begin_publication(aborted).await, Ok(WriteOutcome::Made));
    assert_eq!(store.publish(aborted, &records).await, Ok(WriteOutcome::Made));
    assert_eq!(store.begin_publication(publication).await, Ok(WriteOutcome::Made));
    assert_eq!(store.publish(aborted, &records).await, Ok(WriteOutcome::Conflict(None)));
    assert_eq!(store.end_publication(aborted, &first).await, Ok(WriteOutcome::Conflict(None)));
    assert_eq!(store.publish(publication, &records[..30]).await, Ok(WriteOutcome::Made));
    assert_eq!(store.look().await.unwrap().head, None);
    assert_eq!(store.end_publication(publication, &first).await, Ok(WriteOutcome::Made));
    assert_eq!(
        store.end_publication(publication, &first).await,
        Ok(WriteOutcome::Made),
        "repeated"
    );
    let poll = store.look().await.unwrap();
    assert_eq!((poll.head, poll.machines), (Some(first.head), vec![machine(3, 1)]));
    let published = by_key(records[..30].to_vec());
    assert_eq!(copy(store).await, (published.clone(), Some(first.clone())));

    // An existing cluster can't be published over.
    let conflict = Ok(WriteOutcome::Conflict(Some(first.head)));
    assert_eq!(store.begin_publication(new_id()).await, conflict);
    assert_eq!(store.publish(publication, &records).await, conflict);
    assert_eq!(copy(store).await.0, published);

    // Removing a cluster requires its current head.
    let second = commit_on(first.head, vec![]);
    assert_eq!(store.commit(&second).await, Ok(WriteOutcome::Made));
    assert_eq!(store.clear(first.head).await, Ok(WriteOutcome::Conflict(Some(second.head))));
    assert_eq!(store.clear(second.head).await, Ok(WriteOutcome::Made));
    assert_eq!(store.clear(second.head).await, Ok(WriteOutcome::Made), "repeated");
    let poll = store.look().await.unwrap();
    assert_eq!((poll.head, poll.machines.len()), (None, 0));
    publish(store, &records[30..]).await;
    assert_eq!(copy(store).await.0, by_key(records[30..].to_vec()));
}

async fn changes(store: &impl SharedStore) {
    let records: Vec<_> = (0..20).map(|number| record(number, Revision(5))).collect();
    let mut model = by_key(records.clone());
    let mut head = publish(store, &records).await;
    let reseal = |number: usize| {
        let record = &records[number];
        let kind = record.kind;
        let id = record.id;
        let expect = record.version;
        Change::Reseal { kind, id, expect, sealed: vec![number as u8; 50] }
    };
    let moved = record(21, Revision(0));
    let mut commits = Vec::new();
    for changes in [
        vec![put(&record(20, Revision(0))), delete(&records[0]), reseal(1), reseal(2)],
        vec![put(&moved), put(&records[4]), reseal(4), delete(&records[5]), put(&records[5])],
        vec![put(&records[6]), delete(&records[6])],
        vec![],
    ] {
        let commit = commit_on(head, changes);
        assert_eq!(store.commit(&commit).await, Ok(WriteOutcome::Made));
        apply(&mut model, &commit);
        head = commit.head;
        commits.push(commit);
        assert_eq!(copy(store).await, (model.clone(), commits.last().cloned()));
    }
    let stale = commit_on(commits[0].head, vec![reseal(7)]);
    assert_eq!(store.commit(&stale).await, Ok(WriteOutcome::Conflict(Some(head))));
    let reseal_of_deleted =
        store.commit(&commit_on(head, vec![reseal(0), delete(&records[8])])).await;
    assert!(matches!(reseal_of_deleted, Ok(WriteOutcome::Refused(_))), "{reseal_of_deleted:?}");
    // After a failover, another commit may have the same number.
    let diverged = commit_on(Head { id: new_id(), ..head }, vec![delete(&records[8]), put(&moved)]);
    assert_eq!(store.commit(&diverged).await, Ok(WriteOutcome::Conflict(Some(head))));
    assert_eq!(copy(store).await.0, model);
    let erasure = Commit { content: Content::Erasure, ..commit_on(head, vec![]) };
    assert_eq!(store.commit(&erasure).await, Ok(WriteOutcome::Made));
    assert_eq!(copy(store).await, (Records::new(), Some(erasure.clone())));
    commits.push(erasure);
    assert_eq!(store.commits(Revision(42), Revision(99)).await.as_ref(), Ok(&commits));
    assert_eq!(store.commits(Revision(43), Revision(45)).await, Ok(commits[1..3].to_vec()));
    assert_eq!(store.commits(Revision(47), Revision(47)).await, Ok(vec![]));
}

async fn one_of_two_writers_wins(a: &impl SharedStore, b: &impl SharedStore) {
    let mut head = publish(a, &[]).await;
    for number in 0..50 {
        let from_a = record(number, Revision(0));
        let from_b = record(number + 100, Revision(0));
        let from_a = commit_on(head, vec![put(&from_a)]);
        let from_b = commit_on(head, vec![put(&from_b)]);
        let (winner, loser_outcome) = match tokio::join!(a.commit(&from_a), b.commit(&from_b)) {
            (Ok(WriteOutcome::Made), Ok(loser_outcome)) => (from_a, loser_outcome),
            (Ok(loser_outcome), Ok(WriteOutcome::Made)) => (from_b, loser_outcome),
            neither => panic!("{neither:?}"),
        };
        assert_eq!(loser_outcome, WriteOutcome::Conflict(Some(winner.head)));
        assert_eq!(b.look().await.unwrap().head, Some(winner.head));
        head = winner.head;
    }
    assert_eq!(copy(a).await.0.len(), 50);
}

async fn a_repeated_commit_is_applied_once(store: &impl SharedStore) {
    let head = publish(store, &[]).await;
    let record = record(1, Revision(0));
    let first = commit_on(head, vec![put(&record)]);
    let second = commit_on(first.head, vec![delete(&record)]);
    for commit in [&first, &first, &second, &first, &second] {
        assert_eq!(store.commit(commit).await, Ok(WriteOutcome::Made));
    }
    assert_eq!(copy(store).await, (Records::new(), Some(second.clone())));
    // Also repeat a reseal, for which the etcd client reads the record before it writes.
    let reseal =
        Change::Reseal { kind: record.kind, id: record.id, expect: Revision(44), sealed: vec![2] };
    let third = commit_on(second.head, vec![put(&record)]);
    let fourth = commit_on(third.head, vec![reseal]);
    for commit in [&third, &fourth, &fourth] {
        assert_eq!(store.commit(commit).await, Ok(WriteOutcome::Made));
    }
}

async fn machine_entries_use_compare_and_swap(store: &impl SharedStore) {
    let [first, second, other] = [machine(12, 1), machine(12, 2), machine(12, 7)];
    assert!(store.write_machine(None, &first).await.unwrap());
    assert!(store.write_machine(None, &first).await.unwrap(), "repeated");
    assert!(!store.write_machine(None, &other).await.unwrap());
    assert!(store.write_machine(Some(&first), &second).await.unwrap());
    assert!(store.write_machine(Some(&first), &second).await.unwrap(), "repeated");
    assert!(!store.write_machine(Some(&first), &other).await.unwrap());
    assert!(store.write_machine(None, &machine(2, 1)).await.unwrap());
    assert_eq!(store.look().await.unwrap().machines, [machine(2, 1), second.clone()]);
    store.remove_machine(12).await.unwrap();
    store.remove_machine(12).await.unwrap();
    assert!(!store.write_machine(Some(&second), &other).await.unwrap());
    assert_eq!(store.look().await.unwrap().machines, [machine(2, 1)]);
}

async fn large_commits(store: &impl SharedStore) {
    let records: Vec<_> = (0..8_900).map(|number| record(number, Revision(0))).collect();
    let head = publish(store, &records).await;
    let all = commit_on(head, records.iter().map(delete).collect());
    assert_eq!(store.commit(&all).await, Ok(WriteOutcome::Made));
    assert_eq!(copy(store).await.0, Records::new());
    let mut long = record(1, Revision(0));
    long.sealed = vec![5; 4_100_000];
    let long = commit_on(all.head, vec![put(&long)]);
    assert_eq!(store.commit(&long).await, Ok(WriteOutcome::Made));
    assert_eq!(store.commits(all.head.revision, Revision(99)).await, Ok(vec![long]));
}

async fn copies_are_consistent_snapshots(store: &impl SharedStore, writer: &impl SharedStore) {
    let records: Vec<_> = (0..12_000).map(|number| record(number, Revision(5))).collect();
    let mut head = publish(store, &records).await;
    let initial = head;
    let (sender, mut pages) = mpsc::channel(1);
    let mut copied = Vec::new();
    // The store reads at most two pages ahead, so these commits change records that it has not read
    // yet.
    let take_and_change = async {
        let mut to_delete = records.chunks(20);
        while let Some(page) = pages.recv().await {
            copied.extend(page);
            let mut changes: Vec<_> = to_delete.next().unwrap().iter().map(delete).collect();
            changes.push(put(&record(20_000 + head.revision.0, Revision(0))));
            let commit = commit_on(head, changes);
            assert_eq!(writer.commit(&commit).await, Ok(WriteOutcome::Made));
            head = commit.head;
        }
    };
    let (last, ()) = tokio::join!(store.records(sender), take_and_change);
    assert_eq!(last.unwrap().unwrap().head, initial);
    assert!(head.revision.0 > initial.revision.0 + 4, "too few pages");
    assert!(by_key(copied) == by_key(records), "the snapshot is inconsistent");

    // A copy without a receiver stops, and leaves the store usable for the next call.
    let (sender, _) = mpsc::channel(1);
    store.records(sender).await.unwrap();
    assert_eq!(store.look().await.unwrap().head, Some(head));
}

async fn old_commits_are_dropped(store: &impl SharedStore) {
    let first = publish(store, &[]).await;
    let mut commits = vec![];
    let mut head = first;
    for _ in 0..4_100 {
        let commit = commit_on(head, vec![]);
        assert_eq!(store.commit(&commit).await, Ok(WriteOutcome::Made));
        head = commit.head;
        commits.push(commit);
    }
    // Fetch until the head is reached, like a link that has missed every commit.
    let mut retained = store.commits(first.revision, head.revision).await.unwrap();
    while let Some(last) = retained.last().filter(|last| last.head != head) {
        let more = store.commits(last.head.revision, head.revision).await.unwrap();
        assert!(!more.is_empty());
        retained.extend(more);
    }
    assert!(retained == commits[4..], "{} commits are kept", retained.len());
}
