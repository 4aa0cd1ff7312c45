//! Concurrent access from threads and from processes. The processes are copies of this test binary.

use std::process::{Command, Stdio};
use std::thread;

use super::*;

/// Increments the number in record 1 `count` times, as a replica would: read, modify, commit, and
/// retry on conflict.
fn increment(store: &mut SqliteStore, count: u32) {
    for _ in 0..count {
        loop {
            let base = store.revision().unwrap();
            let old = store.load(KEYS, id(1)).unwrap();
            let (expect, number) = match &old {
                None => (None, 0),
                Some(old) => {
                    (Some(old.version), u32::from_be_bytes(old.sealed.clone().try_into().unwrap()))
                }
            };
            match store.commit(base, &[put(1, expect, &(number + 1).to_be_bytes(), &[1])]) {
                Ok(_) => break,
                Err(CommitError::Conflict) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }
}

fn counter_value(file: &StoreFile) -> u32 {
    let record = file.open().load(KEYS, id(1)).unwrap().unwrap();
    u32::from_be_bytes(record.sealed.try_into().unwrap())
}

#[test]
fn threads_that_open_and_commit_at_once_lose_nothing() {
    let file = StoreFile::new();
    thread::scope(|scope| {
        for _ in 0..4 {
            // The first thread creates the store.
            scope.spawn(|| increment(&mut file.open(), 25));
        }
    });
    assert_eq!(counter_value(&file), 100);
    assert_eq!(file.open().revision().unwrap(), Revision(100), "one commit for each step");
}

#[test]
fn processes_that_commit_at_once_lose_nothing() {
    let file = StoreFile::new();
    let children: Vec<_> = (0..3)
        .map(|_| {
            Command::new(std::env::current_exe().unwrap())
                .args([
                    "--exact",
                    "sqlite::tests::sharing::committing_child_process",
                    "--ignored",
                    "--quiet",
                ])
                .env("KEYCORE_STORE_TEST", file.path())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap()
        })
        .collect();
    for child in children {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(counter_value(&file), 60);
}

#[test]
#[ignore = "helper"]
fn committing_child_process() {
    let path = std::env::var_os("KEYCORE_STORE_TEST").expect("another test starts this one");
    increment(&mut SqliteStore::open(Path::new(&path)).unwrap(), 20);
}

#[test]
fn a_follower_sees_the_commits_of_others_and_of_itself() {
    let file = StoreFile::new();
    let mut one = file.open();
    let mut two = file.open();
    for round in 0..20 {
        let (writer, other) =
            if round % 3 == 0 { (&mut one, &mut two) } else { (&mut two, &mut one) };
        increment(writer, 1);
        assert_eq!(writer.revision().unwrap(), Revision(round + 1));
        let (now, changes) = other.changes_since(Revision(round)).unwrap();
        assert_eq!((now, changes), (Revision(round + 1), Changes::These(vec![(KEYS, id(1))])));
    }
}
