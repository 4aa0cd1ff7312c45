//! The copy of a shared store stays consistent after a power cut at any write or sync. Recording
//! system calls and building the disk images is shared with the engine's tests.

#[path = "../../../../engine/tests/engine/crash/disk.rs"]
mod disk;
#[path = "../../../../engine/tests/engine/crash/recording.rs"]
mod recording;

use std::collections::HashSet;
use std::fs::File;
use std::io::Write;

use disk::{Disk, PersistedWrites};
use keycore_link::CommitId;
use recording::{ACKNOWLEDGEMENTS, DIRECTORY, Event};

use super::shared::key;
use super::*;
use crate::simulation::{Partition, Simulation};
use crate::{ReplicationState, SharedCopy};

#[test]
#[ignore = "needs strace"]
fn a_power_cut_at_any_write_or_sync_leaves_the_copy_consistent() {
    let recorded = "sqlite::tests::power_cut::recorded";
    let events = recording::record(recorded);
    let (writes, syncs) = recording::count_writes_and_syncs(&events);
    let mut disk = Disk::default();
    let mut seen = HashSet::new();
    let mut acknowledged = Revision(0);
    let mut states = HashSet::new();
    for (index, event) in events.iter().enumerate() {
        if let Event::Acknowledged(revision) = event {
            acknowledged = Revision(revision.parse().unwrap());
            continue;
        }
        disk.apply(event);
        for persisted in [
            PersistedWrites::None,
            PersistedWrites::All,
            PersistedWrites::RandomSubset(index as u64),
        ] {
            let image = disk.after_power_cut(persisted);
            if seen.insert((image.digest(), acknowledged)) {
                let directory = recording::tmpfs_directory();
                image.write_to(directory.path());
                println!(
                    "power cut at {index}, {event}; on disk: {persisted:?}; \
                     acknowledged: {acknowledged}"
                );
                states.insert(check(&directory.path().join("store.db"), acknowledged));
            }
        }
    }
    println!("{writes} writes, {syncs} syncs, {} different disks", seen.len());
    assert!(seen.len() > 200, "the history is too short");
    assert_eq!(states.len(), 4, "some states were not reached: {states:?}");
}

/// Checks the store after a power cut. `acknowledged` is the last acknowledged revision. Returns
/// the name of its replication state.
fn check(path: &Path, acknowledged: Revision) -> &'static str {
    let sharing = Simulation::new(0).machine(path).sharing();
    sharing.set_key(Some(key(7)));
    let mut copy = SharedCopy::open(path, sharing).unwrap();
    let last = copy.store.revision().unwrap();
    let records = copy.records(None, 999).unwrap();
    assert!(last >= acknowledged, "only {last} is left");
    assert_eq!(copy.store.total().unwrap(), records.len() as u64);
    assert!(records.iter().all(|record| record.version <= last));
    let mark = CommitId([1; 16]);
    match copy.replication_state().unwrap() {
        ReplicationState::Own { .. } => "own",
        ReplicationState::Publishing { .. } => {
            copy.abort_publish().unwrap();
            assert_eq!(copy.replication_state().unwrap(), ReplicationState::Own { revision: last });
            "publishing"
        }
        ReplicationState::Joining { .. } => {
            assert_eq!(records, []);
            copy.begin_replacement(1, mark).unwrap();
            "joining"
        }
        ReplicationState::Shared { .. } => {
            // Clear the stored verification results, to force a read of all records.
            let clear_checksums = "UPDATE commits SET sum = NULL, changed = NULL";
            copy.store.db.execute_batch(clear_checksums).unwrap();
            assert!(copy.check().unwrap(), "the records differ from the last commit");
            "shared"
        }
    }
}

/// The recorded child process, which takes a copy through its whole life cycle. The parent test
/// passes the directory in an environment variable.
#[test]
#[ignore = "helper"]
fn recorded() {
    let directory = std::env::var_os(DIRECTORY).expect("another test starts this one");
    let path = Path::new(&directory).join("store.db");
    let mut acknowledged = File::create(Path::new(&directory).join(ACKNOWLEDGEMENTS)).unwrap();
    let other_file = StoreFile::in_memory();
    let cluster = Simulation::new(0);
    let other = cluster.machine(&other_file.path());
    let machine = cluster.machine(&path);
    let other_sharing = other.sharing();
    let sharing = machine.sharing();
    other_sharing.set_key(Some(key(7)));
    sharing.set_key(Some(key(7)));
    let mut store = machine.store(&sharing);
    let mut other_store = other.store(&other_sharing);
    let mut acknowledge = |store: &mut dyn Store| {
        let revision = store.revision().unwrap().to_string();
        assert_eq!(acknowledged.write(revision.as_bytes()).unwrap(), revision.len());
    };
    let create_records = |store: &mut dyn Store, n: u8| {
        let base = store.revision().unwrap();
        let changes = [put(n, None, &[n; 900], &[n]), put(100 + n, None, &[n; 90], &[100 + n])];
        store.commit(base, &changes).unwrap();
    };

    // Join the other machine's cluster, follow it, commit to it, and copy it again.
    (1..=12).for_each(|n| create_records(&mut other_store, n));
    other.publish(&other_sharing).unwrap();
    machine.join(&sharing).unwrap();
    acknowledge(&mut store);
    for n in 13..=16 {
        create_records(&mut other_store, n);
        sharing.set_key((n % 2 == 0).then(|| key(7)));
        assert!(machine.follow());
        acknowledge(&mut store);
    }
    for n in 17..=19 {
        create_records(&mut store, n);
        acknowledge(&mut store);
    }
    machine.partition(Partition::Full);
    cluster.set_commit_retention(1);
    assert!(other.follow());
    let changes = [delete(1, 1), delete(2, 2), put(3, Some(Revision(3)), b"new", &[1])];
    let base = other_store.revision().unwrap();
    other_store.commit(base, &changes).unwrap();
    create_records(&mut other_store, 20);
    machine.partition(Partition::None);
    assert!(machine.follow());
    acknowledge(&mut store);

    // The machine leaves, and publishes its own records.
    let mut copy = SharedCopy::open(&path, std::sync::Arc::clone(&sharing)).unwrap();
    copy.leave(true).unwrap();
    create_records(&mut store, 21);
    acknowledge(&mut store);
    machine.publish(&sharing).unwrap();
    create_records(&mut store, 22);
    acknowledge(&mut store);
}
