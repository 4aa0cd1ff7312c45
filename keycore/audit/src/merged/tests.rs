//! Tests of reading and following several logs.

use std::fs;
use std::io::Write;

use keycore_wire::ClusterId;

use super::*;
use crate::entry::{Entry, Subject};
use crate::file::{self, SegmentLimits};
use crate::{Log, Violation};

/// Opens a replica's log whose segments end at `rotate_at` bytes.
fn writer(dir: &Path, replica: u16, rotate_at: u64) -> Log {
    let sizes = SegmentLimits { rotate_at, max_segment: rotate_at };
    let (chain, sink, _) = file::open_with(dir, replica, sizes).unwrap();
    Log::new(chain, Box::new(sink))
}

fn write(log: &mut Log, times: impl IntoIterator<Item = u64>) {
    for time in times {
        log.append(&Entry::by_engine(time, "Event", Subject::None, "of a test")).unwrap();
        log.flush().unwrap();
    }
}

/// Reads all records that are available now; returns the replica and the time of each.
fn read_available(merged: &mut Merged) -> Vec<(u16, u64)> {
    let mut seen = Vec::new();
    while let Some(record) = merged.next().unwrap() {
        seen.push((record.replica, record.entry.time_micros));
    }
    seen
}

#[test]
fn following_continues_across_segments_restarts_and_new_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = writer(dir.path(), 0, 400);
    write(&mut log, 1..=2);
    let mut merged = Merged::new(dir.path(), &[], true).unwrap();
    assert_eq!(read_available(&mut merged), [(0, 1), (0, 2)]);
    assert_eq!(read_available(&mut merged), []);
    write(&mut log, 3..=20);
    let directory = file::replica_directory(dir.path(), 0);
    assert!(file::list(&directory).unwrap().len() > 3);
    assert_eq!(read_available(&mut merged), (3..=20).map(|time| (0, time)).collect::<Vec<_>>());

    // Simulate an engine killed during a write. At its next start, it moves the incomplete record
    // aside and continues the log.
    drop(log);
    let (_, last) = file::list(&directory).unwrap().pop().unwrap();
    let mut file = fs::OpenOptions::new().append(true).open(last).unwrap();
    file.write_all(&[0, 0, 0, 60, 1, 2, 3]).unwrap();
    assert_eq!(read_available(&mut merged), []);
    let mut log = writer(dir.path(), 0, 400);
    write(&mut log, [21]);
    assert_eq!(read_available(&mut merged), [(0, 21)]);

    write(&mut writer(dir.path(), 2, 400), [22]);
    assert_eq!(read_available(&mut merged), [], "a new log is read from the next call on");
    write(&mut log, [23]);
    assert_eq!(read_available(&mut merged), [(2, 22), (0, 23)]);
}

#[test]
fn latest_reads_only_the_last_segments() {
    let dir = tempfile::tempdir().unwrap();
    // A new segment begins at each checkpoint, and only there.
    let (chain, sink, _) =
        file::open_with(dir.path(), 0, SegmentLimits { rotate_at: 100, max_segment: 100_000 })
            .unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    for time in 1..=20 {
        log.checkpoint((ClusterId([1; 16]), 0), time * 10, |_| Some(vec![0; 64])).unwrap();
        write(&mut log, [time * 10 + 1]);
    }
    write(&mut writer(dir.path(), 1, 1 << 20), [5, 195, 300]);
    let all = read_available(&mut Merged::new(dir.path(), &[], false).unwrap());
    let mut latest = Merged::latest(dir.path(), &[], false, 1).unwrap();
    let complete_since = latest.complete_since().unwrap();
    assert!(complete_since > 150, "{complete_since}");
    let read = read_available(&mut latest);
    assert!(read.len() < 10, "{read:?}");
    let from = |records: &[(u16, u64)]| {
        records.iter().copied().filter(|(_, time)| *time >= complete_since).collect::<Vec<_>>()
    };
    assert_eq!(from(&read), from(&all));
    assert_eq!(Merged::latest(dir.path(), &[], false, usize::MAX).unwrap().complete_since(), None);
}

#[test]
fn only_selected_replicas_are_read_and_corruption_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    for replica in 0..3 {
        write(&mut writer(dir.path(), replica, 1 << 20), 1..=3);
    }
    assert_eq!(read_available(&mut Merged::new(dir.path(), &[1], false).unwrap()).len(), 3);
    assert!(matches!(Merged::new(dir.path(), &[7], false), Err(VerifyError::Empty(_))));
    let (_, path) = file::list(&file::replica_directory(dir.path(), 2)).unwrap().pop().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, bytes).unwrap();
    let mut merged = Merged::new(dir.path(), &[], false).unwrap();
    let error = loop {
        match merged.next() {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the corruption was not detected"),
            Err(error) => break error,
        }
    };
    assert!(
        matches!(error, VerifyError::Broken { sequence: 3, wrong: Violation::Hash, .. }),
        "{error}"
    );
}
