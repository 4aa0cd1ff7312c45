//! Tests of shared store copies, including that only the cluster's engines can change them.

use std::sync::Arc;

use keycore_link::{Commit, CommitId, Content, Head};

use super::*;
use crate::simulation::{Machine, Simulation};
use crate::sqlite::shared::checking::{Verification, check_records};
use crate::sqlite::shared::tables::{self, Proof};
use crate::{
    ApplyOutcome, CommitKey, MissingCommits, ReplicationState, SharedCopy, SharedStore, Sharing,
};

/// Two machines that share a store, and have the cluster's key.
pub(super) struct Cluster {
    files: [StoreFile; 2],
    machines: [Machine; 2],
    sharing: [Arc<Sharing>; 2],
}

impl Cluster {
    pub(super) fn new() -> Self {
        let cluster = Self::unpublished();
        cluster.machines[0].publish(&cluster.sharing[0]).unwrap();
        cluster.machines[1].join(&cluster.sharing[1]).unwrap();
        cluster.sharing.iter().for_each(|sharing| sharing.set_key(Some(key(7))));
        cluster
    }

    fn unpublished() -> Self {
        let files = [StoreFile::in_memory(), StoreFile::in_memory()];
        let simulation = Simulation::new(0);
        let machines = [0, 1].map(|number: usize| simulation.machine(&files[number].path()));
        let sharing = [0, 1].map(|number: usize| machines[number].sharing());
        Self { files, machines, sharing }
    }

    pub(super) fn store(&self, machine: usize) -> SharedStore {
        self.machines[machine].store(&self.sharing[machine])
    }

    fn copy(&self, machine: usize) -> SharedCopy {
        SharedCopy::open(&self.files[machine].path(), Arc::clone(&self.sharing[machine])).unwrap()
    }

    /// Creates a record on the first machine for each of these numbers.
    fn create_records(&self, numbers: std::ops::RangeInclusive<u8>) {
        let mut store = self.store(0);
        for n in numbers {
            let base = store.revision().unwrap();
            store.commit(base, &[put(n, None, &[n], &[n])]).unwrap();
        }
    }
}

pub(super) fn key(n: u8) -> CommitKey {
    CommitKey::new([n; 32].into())
}

fn format(file: &StoreFile) -> u32 {
    file.open().db.query_row("PRAGMA user_version", [], |row| row.get(0)).unwrap()
}

#[test]
fn unpublished_store_is_local() {
    let cluster = Cluster::unpublished();
    let mut store = cluster.store(0);
    assert!(!store.is_shared().unwrap());
    assert_eq!(store.commit(Revision(0), &[put(1, None, b"one", &[1])]).unwrap(), Revision(1));
    assert_eq!(
        cluster.copy(0).replication_state().unwrap(),
        ReplicationState::Own { revision: Revision(1) }
    );
    assert_eq!(store.erase().unwrap(), Revision(2));
    store.begin_import().unwrap();
    store.abort_import();
    assert_eq!(format(&cluster.files[0]), 1);
}

#[test]
fn handles_notice_that_another_process_publishes_the_store() {
    let cluster = Cluster::unpublished();
    let mut store = cluster.store(0);
    let mut plain = cluster.files[0].open();
    store.commit(Revision(0), &[put(1, None, b"one", &[1])]).unwrap();
    let mut copy = cluster.copy(0);
    let mark = CommitId([3; 16]);
    let head = copy.begin_publish(5, mark).unwrap();
    assert_eq!(
        copy.replication_state().unwrap(),
        ReplicationState::Publishing { machine: 5, mark, head }
    );
    assert_eq!(copy.begin_publish(5, mark).unwrap(), head, "another process can resume");
    let two = [put(2, None, b"two", &[2])];
    let refused = store.commit(Revision(1), &two).unwrap_err();
    assert!(matches!(refused, CommitError::Store(StoreError::Copying { .. })), "{refused}");
    assert!(matches!(copy.founding_commit(), Err(StoreError::Sealed { .. })));
    copy.abort_publish().unwrap();
    assert_eq!(format(&cluster.files[0]), 1);
    assert_eq!(store.commit(Revision(1), &two).unwrap(), Revision(2));

    cluster.sharing[0].set_key(Some(key(7)));
    cluster.machines[0].publish(&cluster.sharing[0]).unwrap();
    assert!(store.is_shared().unwrap() && plain.is_shared().unwrap());
    assert_eq!(store.changes_since(Revision(2)).unwrap().1, Changes::These(vec![]));
    assert_eq!(store.commit(Revision(2), &[delete(2, 2)]).unwrap(), Revision(3));
    assert_eq!(plain.revision().unwrap(), Revision(3));

    let remedy = "only engines with [cluster]";
    let refused = plain.commit(Revision(3), &[delete(1, 1)]).unwrap_err();
    assert!(refused.to_string().contains(remedy), "{refused}");
    assert!(plain.erase().unwrap_err().to_string().contains(remedy));
    for refused in [plain.begin_import(), store.begin_import()] {
        assert!(refused.unwrap_err().to_string().contains("hsm-engine store publish"));
    }
    assert_eq!(plain.total().unwrap(), 1);

    copy.leave(true).unwrap();
    assert_eq!(format(&cluster.files[0]), 1);
    assert_eq!(plain.commit(Revision(3), &[delete(1, 1)]).unwrap(), Revision(4));
    assert_eq!(store.commit(Revision(4), &two).unwrap(), Revision(5));
}

#[test]
fn leaving_a_running_cluster_erases_the_copy() {
    let cluster = Cluster::new();
    cluster.create_records(1..=3);
    assert!(cluster.machines[1].follow());
    let mut follower = cluster.store(1);
    follower.changes_since(Revision(0)).unwrap();
    cluster.copy(1).leave(false).unwrap();
    assert_eq!(follower.total().unwrap(), 0);
    assert_eq!(follower.changes_since(Revision(3)).unwrap(), (Revision(4), Changes::All));
    cluster.copy(1).leave(false).unwrap();
    assert_eq!(follower.revision().unwrap(), Revision(4), "a local store is not erased");
}

#[test]
fn a_machine_with_a_local_cluster_cannot_join() {
    let cluster = Cluster::unpublished();
    cluster.machines[0].publish(&cluster.sharing[0]).unwrap();
    cluster.files[1].open().commit(Revision(0), &[put(1, None, b"mine", &[])]).unwrap();
    let refused = cluster.machines[1].join(&cluster.sharing[1]).unwrap_err();
    assert!(matches!(refused, StoreError::Occupied { .. }), "{refused}");
    assert_eq!(cluster.files[1].open().total().unwrap(), 1);
}

#[test]
fn commits_are_applied_only_in_order_and_unmodified() {
    let cluster = Cluster::new();
    cluster.create_records(1..=3);
    let commits = cluster.copy(0).commits(Revision(0)).unwrap();
    let [one, two, three] = &commits[..] else { panic!("{commits:?}") };
    let mut copy = cluster.copy(1);
    let mut apply = |commit: &Commit| copy.apply(commit).unwrap();
    assert_eq!(apply(two), ApplyOutcome::TooOld, "the first one was dropped");
    let with_other_content =
        |commit: &Commit| Commit { content: two.content.clone(), ..commit.clone() };
    assert_eq!(apply(&with_other_content(one)), ApplyOutcome::Forged);
    assert_eq!(apply(&Commit { content: Content::Erasure, ..one.clone() }), ApplyOutcome::Forged);
    assert_eq!(apply(one), ApplyOutcome::Applied);
    assert_eq!(apply(one), ApplyOutcome::Known);
    // The third commit, with the revision and id of the second.
    let early = Commit { before: one.head.id, head: two.head, ..three.clone() };
    assert_eq!(apply(&early), ApplyOutcome::Forged);
    let another = Head { id: CommitId([1; 16]), ..one.head };
    assert_eq!(apply(&Commit { head: another, ..one.clone() }), ApplyOutcome::Parted);
    assert_eq!(apply(&Commit { before: another.id, ..two.clone() }), ApplyOutcome::Parted);
    assert_eq!((apply(two), apply(three)), (ApplyOutcome::Applied, ApplyOutcome::Applied));
    assert_eq!(cluster.machines[1].records(), cluster.machines[0].records());
}

#[test]
fn commits_applied_while_sealed_are_verified_after_unsealing() {
    for forged in [false, true] {
        let cluster = Cluster::new();
        cluster.create_records(1..=3);
        cluster.sharing[1].set_key(None);
        let mut copy = cluster.copy(1);
        for mut commit in cluster.copy(0).commits(Revision(0)).unwrap() {
            if forged && commit.head.revision == Revision(2) {
                commit.content = Content::Changes(vec![delete(1, 1)]);
            }
            assert_eq!(copy.apply(&commit).unwrap(), ApplyOutcome::Applied);
        }
        let refused = cluster.store(1).commit(Revision(3), &[put(9, None, b"", &[])]).unwrap_err();
        assert!(matches!(refused, CommitError::Store(StoreError::Sealed { .. })), "{refused}");
        assert!(copy.check().unwrap(), "the check passes without a key");

        cluster.sharing[1].set_key(Some(key(7)));
        assert_eq!(copy.check().unwrap(), !forged);
        let next = cluster.store(1).commit(Revision(3), &[put(9, None, b"", &[])]);
        match next {
            Ok(revision) => assert!(!forged && revision == Revision(4)),
            Err(CommitError::Store(StoreError::Forged { .. })) => assert!(forged),
            Err(other) => panic!("{other}"),
        }
    }
}

#[test]
fn full_copy_is_verified() {
    let cluster = Cluster::new();
    cluster.create_records(1..=5);
    let mut source = cluster.copy(0);
    let records = source.records(None, 99).unwrap();
    let last = source.commits(Revision(4)).unwrap();
    let another = ArchivedRecord { sealed: b"forged".to_vec(), ..records[0].clone() };
    let wrong = [
        records[1..].to_vec(),
        [&[another], &records[1..]].concat(),
        [&records[..], &[ArchivedRecord { id: id(9), index: vec![], ..records[0].clone() }]]
            .concat(),
    ];
    let mark = CommitId([1; 16]);
    for sealed in [false, true] {
        cluster.sharing[1].set_key((!sealed).then(|| key(7)));
        let mut copy = cluster.copy(1);
        for records in wrong.iter().chain([&records]) {
            let forged = records.len() != 5 || records[0].sealed == b"forged";
            copy.begin_replacement(1, mark).unwrap();
            records.chunks(2).for_each(|page| copy.replace(page).unwrap());
            let outcome = copy.end_replacement(&last[0]);
            assert_eq!(outcome.is_err(), forged && !sealed, "{outcome:?}");
            // A sealed engine detects the forgery once it is unsealed.
            cluster.sharing[1].set_key(Some(key(7)));
            assert_eq!(copy.check().unwrap(), !(forged && sealed));
            assert_eq!(copy.check().unwrap(), !(forged && sealed), "a second check agrees");
            cluster.sharing[1].set_key((!sealed).then(|| key(7)));
        }
        assert_eq!(cluster.machines[1].records(), cluster.machines[0].records());
    }
}

#[test]
fn records_can_change_while_all_are_checked() {
    let cluster = Cluster::new();
    cluster.create_records(1..=9);
    let mut copy = cluster.copy(1);
    cluster.sharing[1].set_key(None);
    let records = cluster.copy(0).records(None, 99).unwrap();
    let commits = cluster.copy(0).commits(Revision(8)).unwrap();
    copy.begin_replacement(1, CommitId([1; 16])).unwrap();
    copy.replace(&records).unwrap();
    copy.end_replacement(&commits[0]).unwrap();
    // Apply changes after the snapshot for verification has been taken.
    let mut snapshot = cluster.files[1].open();
    snapshot.begin_export().unwrap();
    let changes = [delete(1, 1), put(2, Some(Revision(2)), b"new", &[1]), put(10, None, b"", &[2])];
    cluster.store(0).commit(Revision(9), &changes).unwrap();
    let next = cluster.copy(0).commits(Revision(9)).unwrap();
    assert_eq!(copy.apply(&next[0]).unwrap(), ApplyOutcome::Applied);
    cluster.sharing[1].set_key(Some(key(7)));
    let checked = check_records(&mut copy.store.db, &snapshot.db, &cluster.sharing[1]);
    assert!(matches!(checked.unwrap(), Verification::Authentic(_)));
    assert!(copy.check().unwrap());
    assert_eq!(cluster.store(1).commit(Revision(10), &[delete(2, 10)]).unwrap(), Revision(11));
}

#[test]
fn an_erasure_discards_the_commit_key() {
    let cluster = Cluster::new();
    cluster.create_records(1..=3);
    // Another replica of the second machine applies the erasure, and the commits before it.
    let replica = cluster.machines[1].sharing();
    replica.set_key(Some(key(7)));
    let mut replica_copy =
        SharedCopy::open(&cluster.files[1].path(), Arc::clone(&replica)).unwrap();
    let mut copy = cluster.copy(1);
    // An engine runs this check when it is unsealed.
    assert!(replica_copy.check().unwrap() && copy.check().unwrap());
    let erased = cluster.store(0).erase().unwrap();
    assert_eq!(erased, Revision(4));
    assert!(cluster.sharing[0].key().is_none(), "the key is forgotten");
    let before = cluster.copy(1).replication_state().unwrap();
    assert!(
        matches!(before, ReplicationState::Shared { head, .. } if head.revision == Revision(0))
    );
    assert!(cluster.machines[1].follow());
    assert_eq!(cluster.files[1].open().total().unwrap(), 0);

    cluster.sharing[0].set_key(Some(key(8)));
    cluster.create_records(4..=5);
    for commit in cluster.copy(0).commits(erased).unwrap() {
        // Neither replica may reject the new cluster as forged because of the old key.
        assert_eq!(replica_copy.apply(&commit).unwrap(), ApplyOutcome::Applied);
        assert_eq!(copy.apply(&commit).unwrap(), ApplyOutcome::Known);
    }
    assert!(replica.key().is_none());
    replica.set_key(Some(key(8)));
    assert!(replica_copy.check().unwrap());
}

#[test]
fn different_history_of_the_same_length_is_detected() {
    let cluster = Cluster::new();
    cluster.create_records(1..=3);
    assert!(cluster.machines[1].follow());
    let mut follower = cluster.store(1);
    let mut copy = cluster.copy(1);
    let (now, _) = follower.changes_since(Revision(0)).unwrap();
    assert_eq!(follower.changes_since(now).unwrap(), (now, Changes::These(vec![])));

    let other = Cluster::new();
    other.create_records(4..=6);
    let last = other.copy(0).commits(Revision(2)).unwrap().remove(0);
    assert_eq!(copy.missing_commits(last.head).unwrap(), MissingCommits::Parted);
    copy.begin_replacement(1, CommitId([1; 16])).unwrap();
    copy.replace(&other.copy(0).records(None, 99).unwrap()).unwrap();
    copy.end_replacement(&last).unwrap();
    assert_eq!(follower.changes_since(now).unwrap(), (now, Changes::All));
    assert_eq!(follower.changes_since(now).unwrap(), (now, Changes::These(vec![])));
    // The same holds if more commits are made before the poll.
    let mut late = cluster.store(1);
    late.changes_since(now).unwrap();
    copy.begin_replacement(1, CommitId([1; 16])).unwrap();
    copy.replace(&cluster.copy(0).records(None, 99).unwrap()).unwrap();
    copy.end_replacement(&cluster.copy(0).commits(Revision(2)).unwrap()[0]).unwrap();
    cluster.store(1).commit(now, &[delete(1, 1)]).unwrap();
    assert_eq!(late.changes_since(now).unwrap(), (now.next(), Changes::All));
}

#[test]
fn a_saved_copy_keeps_the_records_until_an_erasure() {
    let cluster = Cluster::new();
    cluster.create_records(1..=3);
    let mut copy = cluster.copy(0);
    let records = copy.records(None, 99).unwrap();
    let saved = copy.save(Revision(3)).unwrap().unwrap();
    cluster.store(0).commit(Revision(3), &[delete(1, 1)]).unwrap();

    let recovered = StoreFile::new();
    fs::copy(&saved, recovered.path()).unwrap();
    let mut old = SharedCopy::open(&recovered.path(), Arc::clone(&cluster.sharing[0])).unwrap();
    assert_eq!(old.records(None, 99).unwrap(), records);
    old.leave(true).unwrap();
    assert!(matches!(old.replication_state().unwrap(), ReplicationState::Own { .. }));

    cluster.store(0).erase().unwrap();
    assert!(!saved.exists());
}

#[test]
fn at_most_three_copies_are_saved() {
    let cluster = Cluster::new();
    let mut copy = cluster.copy(0);
    for n in 1..=4 {
        cluster.create_records(n..=n);
        assert_eq!(copy.save(Revision(n.into())).unwrap().is_some(), n <= 3);
    }
    assert_eq!(saved_copies(&cluster.files[0].path()).unwrap().len(), 3);
}

#[test]
fn commits_missing_from_the_shared_store_are_found() {
    let cluster = Cluster::new();
    cluster.create_records(1..=4);
    let mut copy = cluster.copy(0);
    let commits = copy.commits(Revision(0)).unwrap();
    assert_eq!(
        copy.missing_commits(commits[1].head).unwrap(),
        MissingCommits::These(commits[2..].to_vec())
    );
    assert_eq!(copy.missing_commits(commits[3].head).unwrap(), MissingCommits::These(vec![]));
    let ahead = Head { revision: Revision(9), id: CommitId([1; 16]) };
    assert_eq!(copy.missing_commits(ahead).unwrap(), MissingCommits::These(vec![]));
    let diverged = Head { revision: Revision(2), ..ahead };
    assert_eq!(copy.missing_commits(diverged).unwrap(), MissingCommits::Parted);
}

#[test]
fn old_commits_are_pruned_by_count_and_size() {
    let cluster = Cluster::new();
    let copy = cluster.copy(0);
    let db = copy.store.db.unchecked_transaction().unwrap();
    let retain_commit = |revision, length| {
        let head = Head { revision: Revision(revision), id: CommitId([1; 16]) };
        tables::retain_commit(&db, head, &vec![0; length], &Proof::None).unwrap();
    };
    let retained = || {
        let retained = "SELECT count(*), min(revision) FROM commits";
        db.query_row(retained, [], |row| Ok((row.get::<_, u64>(0)?, row.get::<_, u64>(1)?)))
            .unwrap()
    };
    (1..=5000).for_each(|revision| retain_commit(revision, 10));
    assert_eq!(retained(), (4096, 905));
    (5001..=5010).for_each(|revision| retain_commit(revision, 10 << 20));
    assert_eq!(retained(), (7, 5004), "64 MiB plus the oldest commit");
}

#[test]
fn key_survives_leaving_and_publishing_again() {
    let cluster = Cluster::new();
    cluster.create_records(1..=3);
    cluster.store(0).erase().unwrap();
    cluster.sharing[0].set_key(Some(key(8)));
    cluster.create_records(4..=5);
    cluster.copy(0).leave(true).unwrap();
    cluster.machines[0].publish(&cluster.sharing[0]).unwrap();
    cluster.create_records(6..=6);
    assert_eq!(cluster.store(0).erase().unwrap(), Revision(8));
    assert!(cluster.sharing[0].key().is_none());
}

#[test]
fn a_shared_store_that_is_lost_is_published_again() {
    let cluster = Cluster::new();
    cluster.create_records(1..=3);
    let mut copy = cluster.copy(0);
    let ReplicationState::Shared { machine, mark, head } = copy.replication_state().unwrap() else {
        panic!()
    };
    assert_eq!(copy.begin_publish(machine, mark).unwrap(), head);
    assert_eq!(copy.founding_commit().unwrap().head, head);
    copy.abort_publish().unwrap();
    assert_eq!(copy.replication_state().unwrap(), ReplicationState::Shared { machine, mark, head });
    cluster.machines[0].publish(&cluster.sharing[0]).unwrap();
    cluster.create_records(4..=4);
    assert!(cluster.machines[1].follow());
    assert_eq!(cluster.machines[1].records(), cluster.machines[0].records());
}

#[test]
fn the_last_contact_is_kept_with_the_copy() {
    let cluster = Cluster::new();
    let mut copy = cluster.copy(1);
    assert_eq!(copy.last_contact().unwrap(), None);
    copy.record_contact(1_790_000_000_000).unwrap();
    assert_eq!(cluster.copy(1).last_contact().unwrap(), Some(1_790_000_000_000));
    let synchronous: u8 =
        copy.store.db.query_row("PRAGMA synchronous", [], |row| row.get(0)).unwrap();
    assert_eq!(synchronous, 2, "synchronous is FULL again");
    copy.leave(true).unwrap();
    copy.record_contact(1).unwrap();
    assert_eq!(copy.last_contact().unwrap(), None);
}
