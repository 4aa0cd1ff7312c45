//! Histories of several machines, with everything that the link can do wrong.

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

/// What a client was told of a record that it wanted to make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Told {
    Made,
    NotMade,
    Unknown,
}

/// Makes a record and counts it, in one commit.
fn make(store: &mut SharedStore, id: RecordId) -> Told {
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
            Ok(_) => return Told::Made,
            Err(CommitError::Conflict) => {}
            Err(CommitError::Store(StoreError::Unreachable)) => return Told::NotMade,
            Err(CommitError::Store(StoreError::OutcomeUnknown)) => return Told::Unknown,
            Err(error) => panic!("{error}"),
        }
    }
    Told::NotMade
}

/// Three machines with two replicas each make records, while the link fails and machines are cut
/// off. Returns what the clients were told, or what is wrong in the end.
fn history(seed: u64, bug: Option<Bug>) -> Result<BTreeMap<RecordId, Told>, String> {
    let directory = directory();
    let cluster = Simulation::new(seed);
    let machines: Vec<_> = (0..MACHINES)
        .map(|number| cluster.machine(&directory.path().join(format!("{number}.db"))))
        .collect();
    let replicas: Vec<_> = machines
        .iter()
        .flat_map(|machine| [machine, machine])
        .map(|of| (of, of.sharing()))
        .collect();
    machines[0].publish(&replicas[0].1).unwrap();
    for (machine, sharing) in &replicas[2..] {
        if !machine.follow() {
            machine.join(sharing).unwrap();
        }
    }
    replicas.iter().for_each(|(_, sharing)| sharing.set_key(Some(key())));
    let mut stores: Vec<_> = replicas.iter().map(|(of, sharing)| of.store(sharing)).collect();
    cluster.set_faults(Faults::MANY);
    if let Some(bug) = bug {
        cluster.plant(bug);
    }

    let told = Mutex::new(BTreeMap::new());
    for round in 0..5 {
        let cut = &machines[(round + usize::try_from(seed).unwrap()) % machines.len()];
        cut.cut([Cut::Nothing, Cut::Everything, Cut::Answers][round % 3]);
        // After a second the link knows that the shared store is out of reach.
        cluster.advance(Duration::from_millis(if seed.is_multiple_of(2) { 1500 } else { 500 }));
        let tasks = stores.iter_mut().enumerate().map(|(number, store)| {
            let (told, id) = (&told, RecordId([u8::try_from(10 * round + number).unwrap(); 16]));
            let task = move || {
                let outcome = make(store, id);
                told.lock().unwrap().insert(id, outcome);
            };
            Box::new(task) as Box<dyn FnOnce() + Send>
        });
        cluster.at_once(tasks.collect());
        cut.cut(Cut::Nothing);
    }
    cluster.settle();

    let (told, records) = (told.into_inner().unwrap(), cluster.records());
    for (machine, sharing) in &replicas {
        if let Some(trouble) = sharing.link().trouble() {
            return Err(trouble);
        }
        if machine.records() != records {
            return Err(format!("machine {} has other records", machine.number()));
        }
    }
    let there = |id| records.iter().any(|record| record.id == id);
    for (&id, &outcome) in &told {
        if there(id) != (outcome == Told::Made) && outcome != Told::Unknown {
            return Err(format!("{id:?} was told to be {outcome:?}"));
        }
    }
    let counted = records.iter().find(|record| record.id == COUNTER).map_or(0, |of| of.sealed[0]);
    if usize::from(counted) + 1 != records.len().max(1) {
        return Err(format!("{counted} counted, {} records", records.len()));
    }
    Ok(told)
}

#[test]
fn what_clients_were_told_is_true_on_all_machines() {
    let mut outcomes = Vec::new();
    for seed in 0..25 {
        let told = history(seed, None).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
        outcomes.extend(told.into_values());
    }
    for outcome in [Told::Made, Told::NotMade, Told::Unknown] {
        let often = outcomes.iter().filter(|told| **told == outcome).count();
        assert!(often > 20, "{outcome:?} only {often} times");
    }
}

#[test]
fn a_history_finds_each_planted_bug() {
    for bug in [Bug::UnknownIsNotMade, Bug::AcknowledgedEarly, Bug::ConflictWithoutId] {
        assert!((0..25).any(|seed| history(seed, Some(bug)).is_err()), "{bug:?}");
    }
}

#[test]
fn a_seed_decides_everything() {
    for seed in 100..103 {
        assert_eq!(history(seed, None), history(seed, None));
    }
    assert_ne!(history(100, None), history(101, None));
}

/// Two machines that share an empty store, with a replica each.
fn two() -> (TempDir, Simulation, [(Machine, Arc<crate::Sharing>); 2]) {
    let (directory, cluster) = (directory(), Simulation::new(1));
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
fn commits_that_the_shared_store_lost_are_made_again() {
    let (_directory, cluster, [(one, sharing), (two, other)]) = two();
    let mut store = one.store(&sharing);
    (1..=5).for_each(|n| assert_eq!(make(&mut store, id(n)), Told::Made));
    let records = cluster.records();
    cluster.forget_commits(3);
    assert_ne!(cluster.records(), records);
    assert!(two.follow() && one.follow() && two.follow());
    assert_eq!(cluster.records(), records);
    assert_eq!(two.records(), records);
    assert_eq!(make(&mut two.store(&other), id(6)), Told::Made);
}

#[test]
fn machines_that_have_parted_say_so_and_change_nothing() {
    let (_directory, cluster, [(one, sharing), (two, other)]) = two();
    (1..=2).for_each(|n| assert_eq!(make(&mut one.store(&sharing), id(n)), Told::Made));
    cluster.forget_commits(1);
    assert!(two.follow());
    assert_eq!(make(&mut two.store(&other), id(3)), Told::Made);
    let before = one.records();
    assert!(!one.follow());
    assert!(sharing.link().trouble().is_some());
    assert_eq!(make(&mut one.store(&sharing), id(4)), Told::NotMade);
    assert_eq!(one.records(), before);
    assert_eq!(other.link().trouble(), None);
}

#[test]
fn a_machine_that_was_away_for_long_copies_everything() {
    let (_directory, cluster, [(one, sharing), (two, _other)]) = two();
    cluster.keep_commits(3);
    two.cut(Cut::Everything);
    (1..=9).for_each(|n| assert_eq!(make(&mut one.store(&sharing), id(n)), Told::Made));
    two.cut(Cut::Nothing);
    assert!(two.follow());
    assert_eq!(two.records(), cluster.records());
    assert_eq!(two.records().len(), 10);
}

#[test]
fn a_machine_is_in_contact_as_long_as_it_hears_something() {
    let (_directory, cluster, [(one, sharing), (two, other)]) = two();
    cluster.advance(Duration::from_secs(5));
    assert_eq!(sharing.link().contact(), Some(cluster.now()));
    two.cut(Cut::Everything);
    cluster.advance(Duration::from_secs(2));
    assert_eq!(other.link().contact(), Some(Duration::from_secs(5)));
    assert!(!other.link().refresh());
    assert_eq!(make(&mut two.store(&other), id(1)), Told::NotMade);
    assert_eq!(make(&mut one.store(&sharing), id(1)), Told::Made);
    let silent: Vec<_> = sharing.link().machines().iter().map(|seen| seen.silent_millis).collect();
    assert_eq!(silent, [0, 2000]);
    assert!(sharing.link().forget(1));
    assert_eq!(sharing.link().machines().len(), 1);
    assert_eq!(two.store(&other).revision().unwrap(), Revision(0));
}
