//! A copy of a shared store is whole after a power cut at any write or sync. The engine's tests
//! have what records a history and makes the disks that a cut leaves.

#[path = "../../../../engine/tests/engine/crash/disk.rs"]
mod disk;
#[path = "../../../../engine/tests/engine/crash/recording.rs"]
mod recording;

use std::collections::HashSet;
use std::fs::File;
use std::io::Write;

use disk::{Disk, Left};
use keycore_link::CommitId;
use recording::{ACKNOWLEDGEMENTS, DIRECTORY, Event};

use super::shared::key;
use super::*;
use crate::simulation::{Cut, Simulation};
use crate::{SharedCopy, Standing};

#[test]
#[ignore = "needs strace"]
fn a_power_cut_at_any_write_or_sync_leaves_the_copy_whole() {
    let recorded = "sqlite::tests::power_cut::recorded";
    let events = recording::record(recorded);
    let (writes, syncs) = recording::census(&events);
    let (mut disk, mut seen) = (Disk::default(), HashSet::new());
    let (mut told, mut standings) = (Revision(0), HashSet::new());
    for (at, event) in events.iter().enumerate() {
        if let Event::Acknowledged(revision) = event {
            told = Revision(revision.parse().unwrap());
            continue;
        }
        disk.apply(event);
        for left in [Left::Nothing, Left::Everything, Left::Picked(at as u64)] {
            let image = disk.after_power_cut(left);
            if seen.insert((image.digest(), told)) {
                let place = recording::fast_directory();
                image.write_to(place.path());
                println!(
                    "a power cut at {at}, {event}, of which the disk has {left:?}; {told} told"
                );
                standings.insert(check(&place.path().join("store.db"), told));
            }
        }
    }
    println!("{writes} writes, {syncs} syncs, {} different disks", seen.len());
    assert!(seen.len() > 200, "the history is too short");
    assert_eq!(standings.len(), 4, "some moments are missing: {standings:?}");
}

/// Checks the store that a power cut left, whose commits up to `told` were acknowledged. Returns
/// what it was.
fn check(path: &Path, told: Revision) -> &'static str {
    let sharing = Simulation::new(0).machine(path).sharing();
    sharing.set_key(Some(key(7)));
    let mut copy = SharedCopy::open(path, sharing).unwrap();
    let (last, records) = (copy.store.revision().unwrap(), copy.records(None, 999).unwrap());
    assert!(last >= told, "only {last} is left");
    assert_eq!(copy.store.total().unwrap(), records.len() as u64);
    assert!(records.iter().all(|record| record.version <= last));
    let mark = CommitId([1; 16]);
    match copy.standing().unwrap() {
        Standing::Own { .. } => "own",
        Standing::Publishing { .. } => {
            copy.abort_publish().unwrap();
            assert_eq!(copy.standing().unwrap(), Standing::Own { revision: last });
            "publishing"
        }
        Standing::Joining { .. } => {
            assert_eq!(records, []);
            copy.begin_replacement(1, mark).unwrap();
            "joining"
        }
        Standing::Shared { .. } => {
            // Reads all records, instead of believing what was noted about them.
            let forget = "UPDATE commits SET sum = NULL, changed = NULL";
            copy.store.db.execute_batch(forget).unwrap();
            assert!(copy.check().unwrap(), "other records than those of the last commit");
            "shared"
        }
    }
}

/// The process that is recorded: everything that happens to a copy. Without the variable that names
/// its directory there is nothing to do.
#[test]
#[ignore = "helper"]
fn recorded() {
    let directory = std::env::var_os(DIRECTORY).expect("another test starts this one");
    let path = Path::new(&directory).join("store.db");
    let mut told = File::create(Path::new(&directory).join(ACKNOWLEDGEMENTS)).unwrap();
    let elsewhere = StoreFile::in_memory();
    let cluster = Simulation::new(0);
    let (other, here) = (cluster.machine(&elsewhere.path()), cluster.machine(&path));
    let (its, sharing) = (other.sharing(), here.sharing());
    its.set_key(Some(key(7)));
    sharing.set_key(Some(key(7)));
    let (mut store, mut others) = (here.store(&sharing), other.store(&its));
    let mut tell = |store: &mut dyn Store| {
        let revision = store.revision().unwrap().to_string();
        assert_eq!(told.write(revision.as_bytes()).unwrap(), revision.len());
    };
    let make = |store: &mut dyn Store, n: u8| {
        let base = store.revision().unwrap();
        let changes = [put(n, None, &[n; 900], &[n]), put(100 + n, None, &[n; 90], &[100 + n])];
        store.commit(base, &changes).unwrap();
    };

    // The other machine's cluster is joined, followed, changed and copied again.
    (1..=12).for_each(|n| make(&mut others, n));
    other.publish(&its).unwrap();
    here.join(&sharing).unwrap();
    tell(&mut store);
    for n in 13..=16 {
        make(&mut others, n);
        sharing.set_key((n % 2 == 0).then(|| key(7)));
        assert!(here.follow());
        tell(&mut store);
    }
    for n in 17..=19 {
        make(&mut store, n);
        tell(&mut store);
    }
    here.cut(Cut::Everything);
    cluster.keep_commits(1);
    assert!(other.follow());
    let gone = [delete(1, 1), delete(2, 2), put(3, Some(Revision(3)), b"new", &[1])];
    let base = others.revision().unwrap();
    others.commit(base, &gone).unwrap();
    make(&mut others, 20);
    here.cut(Cut::Nothing);
    assert!(here.follow());
    tell(&mut store);

    // The machine leaves, and publishes what it has.
    let mut copy = SharedCopy::open(&path, std::sync::Arc::clone(&sharing)).unwrap();
    copy.leave(true).unwrap();
    make(&mut store, 21);
    tell(&mut store);
    here.publish(&sharing).unwrap();
    make(&mut store, 22);
    tell(&mut store);
}
