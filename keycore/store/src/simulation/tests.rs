//! Simulated histories of several machines, with all link faults.

use std::collections::BTreeMap;
use std::sync::Mutex;

use keycore_link::{Change, IndexTag, Kind, RecordId, Revision};
use tempfile::TempDir;

use super::*;
use crate::{CommitError, CommitKey, SharedStore, Store, StoreError};

const MACHINES: u8 = 3;
const COUNTER: RecordId = RecordId([0xff; 16]);

fn directory() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }.unwrap()
}

fn key() -> CommitKey {
    CommitKey::new([7; 32].into())
}

/// The outcome reported to a client that tried to create a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Committed,
    Failed,
    Unknown,
}

/// Creates a record and increments the counter, in one commit.
fn create_record(store: &mut SharedStore, id: RecordId) -> Outcome {
    for _ in 0..20 {
        let base = store.revision().unwrap();
        let counter = store.load(Kind(1), COUNTER).unwrap();
        let count = counter.as_ref().map_or(0, |counter| counter.sealed[0]);
        let put = |id, expect, sealed| {
            let index = vec![IndexTag([id; 32])];
            Change::Put {
                kind: Kind(1),
                id: RecordId([id; 16]),
                expect,
                sealed,
                index,
                group: None,
            }
        };
        let version = counter.map(|counter| counter.version);
        let changes = [put(0xff, version, vec![count + 1]), put(id.0[0], None, Vec::new())];
        match store.commit(base, &changes) {
            Ok(_) => return Outcome::Committed,
            Err(CommitError::Conflict) => {}
            Err(CommitError::Store(StoreError::Unreachable)) => return Outcome::Failed,
            Err(CommitError::Store(StoreError::OutcomeUnknown)) => return Outcome::Unknown,
            Err(error) => panic!("{error}"),
        }
    }
    Outcome::Failed
}

/// Runs three machines with two replicas each, which create records during link faults and
/// partitions. Returns the outcomes reported to the clients, or the violated invariant.
fn run_history(seed: u64, bug: Option<Bug>) -> Result<BTreeMap<RecordId, Outcome>, String> {
    let directory = directory();
    let cluster = Simulation::new(seed);
    let machines: Vec<_> = (0..MACHINES)
        .map(|number| cluster.machine(&directory.path().join(format!("{number}.db"))))
        .collect();
    let replicas: Vec<_> = machines
        .iter()
        .flat_map(|machine| [machine, machine])
        .map(|machine| (machine, machine.sharing()))
        .collect();
    machines[0].publish(&replicas[0].1).unwrap();
    for (machine, sharing) in &replicas[2..] {
        if !machine.follow() {
            machine.join(sharing).unwrap();
        }
    }
    replicas.iter().for_each(|(_, sharing)| sharing.set_key(Some(key())));
    let mut stores: Vec<_> =
        replicas.iter().map(|(machine, sharing)| machine.store(sharing)).collect();
    cluster.set_faults(Faults::MANY);
    if let Some(bug) = bug {
        cluster.inject_bug(bug);
    }

    let reported = Mutex::new(BTreeMap::new());
    for round in 0..5 {
        let victim = &machines[(round + usize::try_from(seed).unwrap()) % machines.len()];
        victim.partition([Partition::None, Partition::Full, Partition::RepliesOnly][round % 3]);
        // After a second, the link considers the shared store unreachable.
        cluster.advance(Duration::from_millis(if seed.is_multiple_of(2) { 1500 } else { 500 }));
        let tasks = stores.iter_mut().enumerate().map(|(number, store)| {
            let reported = &reported;
            let id = RecordId([u8::try_from(10 * round + number).unwrap(); 16]);
            let task = move || {
                let outcome = create_record(store, id);
                reported.lock().unwrap().insert(id, outcome);
            };
            Box::new(task) as Box<dyn FnOnce() + Send>
        });
        cluster.run_concurrently(tasks.collect());
        victim.partition(Partition::None);
    }
    cluster.settle();

    let reported = reported.into_inner().unwrap();
    let records = cluster.records();
    for (machine, sharing) in &replicas {
        if let Some(error) = sharing.link().trouble() {
            return Err(error);
        }
        if machine.records() != records {
            return Err(format!("machine {} has other records", machine.number()));
        }
    }
    let exists = |id| records.iter().any(|record| record.id == id);
    for (&id, &outcome) in &reported {
        if exists(id) != (outcome == Outcome::Committed) && outcome != Outcome::Unknown {
            return Err(format!("{id:?} was reported as {outcome:?}"));
        }
    }
    let counted =
        records.iter().find(|record| record.id == COUNTER).map_or(0, |record| record.sealed[0]);
    if usize::from(counted) + 1 != records.len().max(1) {
        return Err(format!("{counted} counted, {} records", records.len()));
    }
    Ok(reported)
}

#[test]
fn reported_outcomes_hold_on_all_machines() {
    let mut outcomes = Vec::new();
    for seed in 0..25 {
        let reported =
            run_history(seed, None).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        outcomes.extend(reported.into_values());
    }
    for outcome in [Outcome::Committed, Outcome::Failed, Outcome::Unknown] {
        let count = outcomes.iter().filter(|reported| **reported == outcome).count();
        assert!(count > 20, "{outcome:?} only {count} times");
    }
}

#[test]
fn histories_detect_each_injected_bug() {
    for bug in [Bug::TimeoutReportedAsFailure, Bug::AcknowledgedEarly, Bug::ConflictWithoutIdCheck]
    {
        assert!((0..25).any(|seed| run_history(seed, Some(bug)).is_err()), "{bug:?}");
    }
}

#[test]
fn histories_are_deterministic() {
    for seed in 100..103 {
        assert_eq!(run_history(seed, None), run_history(seed, None));
    }
    assert_ne!(run_history(100, None), run_history(101, None));
}

/// Sets up two machines that share an empty store, with one replica each.
fn two_machines() -> (TempDir, Simulation, [(Machine, Arc<crate::Sharing>); 2]) {
    let directory = directory();
    let cluster = Simulation::new(1);
    let machines = ["one.db", "two.db"].map(|name| {
        let machine = cluster.machine(&directory.path().join(name));
        let sharing = machine.sharing();
        (machine, sharing)
    });
    machines[0].0.publish(&machines[0].1).unwrap();
    machines[1].0.join(&machines[1].1).unwrap();
    machines.iter().for_each(|(_, sharing)| sharing.set_key(Some(key())));
    (directory, cluster, machines)
}

fn id(n: u8) -> RecordId {
    RecordId([n; 16])
}

#[test]
fn commits_lost_by_the_shared_store_are_resent() {
    let (_directory, cluster, [(one, sharing), (two, other)]) = two_machines();
    let mut store = one.store(&sharing);
    (1..=5).for_each(|n| assert_eq!(create_record(&mut store, id(n)), Outcome::Committed));
    let records = cluster.records();
    cluster.drop_latest_commits(3);
    assert_ne!(cluster.records(), records);
    assert!(two.follow() && one.follow() && two.follow());
    assert_eq!(cluster.records(), records);
    assert_eq!(two.records(), records);
    assert_eq!(create_record(&mut two.store(&other), id(6)), Outcome::Committed);
}

#[test]
fn diverged_machine_reports_it_and_changes_nothing() {
    let (_directory, cluster, [(one, sharing), (two, other)]) = two_machines();
    (1..=2).for_each(|n| {
        assert_eq!(create_record(&mut one.store(&sharing), id(n)), Outcome::Committed);
    });
    cluster.drop_latest_commits(1);
    assert!(two.follow());
    assert_eq!(create_record(&mut two.store(&other), id(3)), Outcome::Committed);
    let before = one.records();
    assert!(!one.follow());
    assert!(sharing.link().trouble().is_some());
    assert_eq!(create_record(&mut one.store(&sharing), id(4)), Outcome::Failed);
    assert_eq!(one.records(), before);
    assert_eq!(other.link().trouble(), None);
}

#[test]
fn machine_far_behind_copies_all_records() {
    let (_directory, cluster, [(one, sharing), (two, _other)]) = two_machines();
    cluster.set_commit_retention(3);
    two.partition(Partition::Full);
    (1..=9).for_each(|n| {
        assert_eq!(create_record(&mut one.store(&sharing), id(n)), Outcome::Committed);
    });
    two.partition(Partition::None);
    assert!(two.follow());
    assert_eq!(two.records(), cluster.records());
    assert_eq!(two.records().len(), 10);
}

#[test]
fn contact_time_advances_only_while_connected() {
    let (_directory, cluster, [(one, sharing), (two, other)]) = two_machines();
    cluster.advance(Duration::from_secs(5));
    assert_eq!(sharing.link().contact(), Some(cluster.now()));
    two.partition(Partition::Full);
    cluster.advance(Duration::from_secs(2));
    assert_eq!(other.link().contact(), Some(Duration::from_secs(5)));
    assert!(!other.link().refresh());
    assert_eq!(create_record(&mut two.store(&other), id(1)), Outcome::Failed);
    assert_eq!(create_record(&mut one.store(&sharing), id(1)), Outcome::Committed);
    let silent: Vec<_> =
        sharing.link().machines().iter().map(|observed| observed.silent_millis).collect();
    assert_eq!(silent, [0, 2000]);
    assert!(sharing.link().forget(1));
    assert_eq!(sharing.link().machines().len(), 1);
    assert_eq!(two.store(&other).revision().unwrap(), Revision(0));
}
