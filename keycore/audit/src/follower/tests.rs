//! Tests of resuming. Each change of a log must look the same to a running and a new follower.

use std::fs;

use keycore_wire::ClusterId;

use super::*;
use crate::file::SegmentLimits;
use crate::{Entry, Log, Subject};

/// Appends segments of three records each: a checkpoint, and two of `operation`.
fn append(dir: &Path, replica: u16, segments: usize, operation: &str) {
    let limits = SegmentLimits { rotate_at: 100, max_segment: 100_000 };
    let (chain, sink, _) = file::open_with(dir, replica, limits).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    for _ in 0..segments {
        log.checkpoint((ClusterId([1; 16]), 0), 1, |_| Some(vec![0; 64])).unwrap();
        for _ in 0..2 {
            log.append(&Entry::by_engine(1, operation, Subject::None, "")).unwrap();
        }
        log.flush().unwrap();
    }
}

fn segment(dir: &Path, first: u64) -> PathBuf {
    dir.join(format!("engine-0/{first:020}.log"))
}

fn edit(dir: &Path, first: u64, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(segment(dir, first)).unwrap();
    change(&mut bytes);
    fs::write(segment(dir, first), bytes).unwrap();
}

/// Describes all available steps.
fn drain(follower: &mut Follower) -> String {
    let mut words = Vec::new();
    while let Some(step) = follower.poll().unwrap() {
        assert!(words.len() < 100, "{words:?}");
        for gap in step.gaps {
            let range = gap.range.map(|(first, last)| format!(":{first}-{last}"));
            words.push(format!("{}{}", gap.cause.name(), range.unwrap_or_default()));
        }
        words.extend(step.record.map(|record| record.sequence().to_string()));
    }
    words.join(" ")
}

/// Checks the steps after `change`, for followers that have read 6 records of replica 0.
#[track_caller]
fn assert_steps(expected: &str, change: impl FnOnce(&Path)) {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    append(dir, 0, 2, "Old");
    let mut running = Follower::new(dir, &[], Cursor::new()).unwrap();
    assert_eq!(drain(&mut running), "1 2 3 4 5 6");
    change(dir);
    let resumed = Follower::new(dir, &[], running.cursor().clone()).unwrap();
    for mut follower in [resumed, running] {
        assert_eq!(drain(&mut follower), expected);
        assert_eq!(drain(&mut follower), "");
    }
}

#[test]
fn a_cursor_resumes_after_every_record() {
    let dir = tempfile::tempdir().unwrap();
    (0..3).for_each(|replica| append(dir.path(), replica, 3, "Old"));
    let mut cursor = Cursor::new();
    for replica in [0, 2] {
        for sequence in 1..=9 {
            let mut follower = Follower::new(dir.path(), &[0, 2], cursor).unwrap();
            let step = follower.poll().unwrap().unwrap();
            assert!(step.gaps.is_empty());
            assert_eq!((step.replica, step.record.unwrap().sequence()), (replica, sequence));
            cursor = follower.cursor().clone();
        }
    }
    assert_steps("1 2 3", |dir| append(dir, 1, 1, "New"));
    // The engine restores a deleted segment as a new file.
    assert_steps("7 8 9", |dir| {
        fs::copy(segment(dir, 4), dir.join("copy")).unwrap();
        fs::rename(dir.join("copy"), segment(dir, 4)).unwrap();
        let (chain, sink, _) = file::open(dir, 0).unwrap();
        let mut log = Log::new(chain, Box::new(sink));
        (0..3).for_each(|_| log.append(&Entry::by_engine(1, "New", Subject::None, "")).unwrap());
        log.flush().unwrap();
    });
}

#[test]
fn a_cursor_reveals_only_unread_records_as_missing() {
    for (removed, expected) in [
        (&[1, 4][..], "7 8 9 10 11 12"),
        (&[1, 4, 7], "pruned:7-9 10 11 12"),
        (&[7], "damaged:7-9 10 11 12"),
    ] {
        assert_steps(expected, |dir| {
            append(dir, 0, 2, "New");
            removed.iter().for_each(|&first| fs::remove_file(segment(dir, first)).unwrap());
        });
    }
    for (first, expected) in [(4, "7 8 9"), (7, "damaged:7-7 8 9")] {
        assert_steps(expected, |dir| {
            append(dir, 0, 1, "New");
            edit(dir, first, |bytes| bytes[100] ^= 1);
        });
    }
    assert_steps("7 8 damaged", |dir| {
        append(dir, 0, 1, "New");
        edit(dir, 7, |bytes| *bytes.last_mut().unwrap() ^= 1);
    });
    assert_steps("damaged 7 8 9", |dir| {
        let other = tempfile::tempdir().unwrap();
        append(other.path(), 0, 5, "Foreign");
        append(dir, 0, 1, "New");
        edit(dir, 4, |bytes| bytes.extend(fs::read(segment(other.path(), 13)).unwrap()));
    });
    assert_steps("7 lost 8 lost 9", |dir| append(dir, 0, 1, "AuditLoss"));
}

#[test]
fn a_cursor_of_another_history_starts_again() {
    assert_steps("restored 1 2 3 4 5", |dir| edit(dir, 4, |it| it.truncate(it.len() - 1)));
    for (segments, expected) in [(0, ""), (1, " 4 5 6"), (2, " 4 5 6 7 8 9")] {
        assert_steps(&format!("restored 1 2 3{expected}"), |dir| {
            fs::remove_file(segment(dir, 4)).unwrap();
            append(dir, 0, segments, "New");
        });
    }
    assert_steps("restored", |dir| {
        fs::rename(dir.join("engine-0"), dir.join("evidence"))
            .and_then(|()| fs::create_dir(dir.join("engine-1")))
            .unwrap();
    });
}
