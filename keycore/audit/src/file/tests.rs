//! Tests of segment files and crash recovery.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use super::*;
use crate::entry::{Command, Entry, Outcome, Subject};
use crate::{AuditError, Log, Record, Trust, verify, verify_past_failures};

fn entry(detail: &str) -> Entry<'_> {
    Entry {
        time_micros: 1_700_000_000_000_000,
        connection: 2,
        peer: None,
        session: None,
        user: None,
        command: Command::Management,
        opcode: 0x30,
        operation: "GenerateKey",
        subject: Subject::Key { id: None, label: "tls/www.example.org" },
        outcome: Outcome::Done,
        detail,
    }
}

fn open_small(dir: &Path) -> (Log, Recovery) {
    let (chain, sink, recovery) =
        open_with(dir, 0, SegmentLimits { rotate_at: 500, max_segment: 1000 }).unwrap();
    (Log::new(chain, Box::new(sink)), recovery)
}

/// Writes a log of `count` records, each in a batch of its own, in segments of at most 1000 bytes.
fn write_log(count: usize) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open_small(dir.path());
    for n in 0..count {
        log.append(&entry(&n.to_string())).unwrap();
        log.flush().unwrap();
    }
    dir
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    list(&replica_directory(dir, 0)).unwrap().into_iter().map(|(_, path)| path).collect()
}

/// Returns the numbers of the records that `hsm audit verify` reads, also after a failure.
fn readable_records(dir: &Path) -> Vec<u64> {
    let mut sequences = Vec::new();
    let mut collect = |record: &Record<'_>| sequences.push(record.sequence);
    verify_past_failures(dir, Trust::default(), &(0..=0), &mut collect).unwrap();
    sequences
}

#[test]
fn heads_from_recovery_match_those_on_disk() {
    let dir = write_log(20);
    assert!(segments(dir.path()).len() > 1);
    let (mut log, _) = open_small(dir.path());
    let recovered: Vec<_> = (0..=20).map(|sequence| log.head_at(sequence).unwrap()).collect();
    log.append(&entry("started")).unwrap();
    let on_disk: Vec<_> = (0..=20).map(|sequence| log.head_at(sequence).unwrap()).collect();
    assert_eq!(recovered, on_disk);
}

#[test]
fn lookups_read_the_recovered_segment_again_after_the_first_record() {
    let dir = write_log(3);
    let (mut log, _) = open_small(dir.path());
    fs::write(&segments(dir.path())[0], "damaged").unwrap();
    assert!(matches!(log.head_at(2), Ok(HeadLookup::Was(_))));
    log.append(&entry("started")).unwrap();
    assert!(log.head_at(2).is_err());
}

#[test]
fn log_continues_across_segments_and_reopening() {
    let dir = write_log(30);
    assert!(segments(dir.path()).len() > 2);
    let (mut log, recovery) = open_small(dir.path());
    assert_eq!((recovery, log.next_sequence()), (Recovery::default(), 31));
    log.append(&entry("after")).unwrap();
    log.sync().unwrap();
    let report = verify(dir.path(), Trust::default()).unwrap();
    assert_eq!((report.records(), report.replicas[0].head), (31, log.head()));
    for path in segments(dir.path()) {
        let metadata = fs::metadata(&path).unwrap();
        assert!(metadata.len() <= 1000, "{} has {} bytes", path.display(), metadata.len());
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    }
    let mode = fs::metadata(replica_directory(dir.path(), 0)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[test]
fn a_log_has_one_writer() {
    let dir = write_log(1);
    let (first, _) = open_small(dir.path());
    assert!(matches!(open(dir.path(), 0), Err(OpenError::InUse(_))));
    assert!(open(dir.path(), 1).is_ok(), "each replica has its own lock");
    drop(first);
    assert!(open(dir.path(), 0).is_ok());
}

#[test]
fn tail_torn_at_any_byte_is_recovered() {
    let dir = write_log(14);
    let last = segments(dir.path()).pop().unwrap();
    let original = fs::read(&last).unwrap();
    let count_before = list(&replica_directory(dir.path(), 0)).unwrap().last().unwrap().0 - 1;
    for length in 0..original.len() {
        fs::write(&last, &original[..length]).unwrap();
        let readable = readable_records(dir.path());
        let (mut log, recovery) = open_small(dir.path());
        let recovered = log.next_sequence() - 1;
        assert_eq!(readable, Vec::from_iter(1..=recovered), "cut at {length}");
        assert!(
            (count_before..=14).contains(&recovered),
            "cut at {length}: {recovered} records are left"
        );
        if let Some(torn_tail) = &recovery.cut {
            let torn = fs::read(&torn_tail.kept_in).unwrap();
            assert_eq!(torn.len() as u64, torn_tail.length);
            assert!(original[..length].ends_with(&torn));
            fs::remove_file(&torn_tail.kept_in).unwrap();
        }
        log.append(&entry("after the crash")).unwrap();
        log.sync().unwrap();
        let report = verify(dir.path(), Trust::default()).unwrap();
        assert_eq!((report.records(), report.replicas[0].head), (recovered + 1, log.head()));
        // The next round continues this log.
        drop(log);
        for path in segments(dir.path()).into_iter().filter(|path| *path > last) {
            fs::remove_file(path).unwrap();
        }
    }
}

#[test]
fn trailing_zeros_and_garbage_are_a_torn_tail() {
    for tail in [vec![0; 700], vec![0xa5; 700], b"\0\0\0\x02ab".repeat(20)] {
        let dir = write_log(14);
        let last = segments(dir.path()).pop().unwrap();
        fs::write(&last, [fs::read(&last).unwrap(), tail.clone()].concat()).unwrap();
        let (log, recovery) = open_small(dir.path());
        assert_eq!(log.next_sequence(), 15);
        assert_eq!(recovery.cut.unwrap().length, tail.len() as u64);
    }
}

#[test]
fn a_record_changed_in_the_middle_is_not_mistaken_for_a_torn_end() {
    let dir = write_log(14);
    let last = segments(dir.path()).pop().unwrap();
    let original = fs::read(&last).unwrap();
    let mut changed = original.clone();
    changed[HEADER_LEN as usize + 6] ^= 1;
    fs::write(&last, &changed).unwrap();
    let error = open(dir.path(), 0).err().unwrap();
    assert!(matches!(error, OpenError::Damaged { offset: HEADER_LEN, .. }), "{error}");
    assert_eq!(fs::read(&last).unwrap(), changed, "the file is unchanged");
}

#[test]
fn a_hole_cuts_off_no_later_record_even_before_a_torn_tail() {
    for tail in [0, 20] {
        let dir = tempfile::tempdir().unwrap();
        let (chain, sink, _) = open(dir.path(), 0).unwrap();
        let mut log = Log::new(chain, Box::new(sink));
        for _ in 0..30 {
            log.append(&entry("record")).unwrap();
        }
        log.sync().unwrap();
        drop(log);
        let last = segments(dir.path()).pop().unwrap();
        let mut bytes = fs::read(&last).unwrap();
        bytes[200..712].fill(0);
        fs::write(&last, [&bytes[..], &vec![0xa5; tail]].concat()).unwrap();
        assert!(matches!(open(dir.path(), 0), Err(OpenError::Damaged { .. })));
        assert_eq!(inspect_past_damage(dir.path(), 0, None).unwrap().last, 30);
        let readable = readable_records(dir.path());
        assert!(readable.ends_with(&Vec::from_iter(10..=30)), "{readable:?}");
        assert_eq!(open_past_damage(dir.path(), 0).unwrap().0.next, 31);
        assert_eq!(fs::read(&last).unwrap(), bytes);
    }
}

#[test]
fn a_damaged_second_last_hash_does_not_cut_off_the_last_record() {
    let dir = tempfile::tempdir().unwrap();
    let (chain, sink, _) = open(dir.path(), 0).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    let mut ends = Vec::new();
    for _ in 0..3 {
        log.append(&entry("record")).unwrap();
        log.sync().unwrap();
        ends.push(fs::read(&segments(dir.path())[0]).unwrap().len());
    }
    drop(log);
    let last = segments(dir.path()).pop().unwrap();
    let mut bytes = fs::read(&last).unwrap();
    bytes[ends[1] - 1] ^= 1;
    fs::write(&last, &bytes).unwrap();
    assert_eq!(inspect_past_damage(dir.path(), 0, None).unwrap().last, 3);
    assert_eq!(open_past_damage(dir.path(), 0).unwrap().0.next, 4);
    assert_eq!(fs::read(&last).unwrap(), bytes);
}

#[test]
fn a_failed_write_is_overwritten() {
    let dir = write_log(2);
    let (mut log, _) = open_small(dir.path());
    // Simulate the bytes that a partial write leaves after the last record.
    let last = segments(dir.path()).pop().unwrap();
    let original = fs::read(&last).unwrap();
    fs::write(&last, [&original[..], &[0xff; 500]].concat()).unwrap();
    log.append(&entry("next")).unwrap();
    log.sync().unwrap();
    assert_eq!(verify(dir.path(), Trust::default()).unwrap().records(), 3);
}

#[test]
fn unsynced_records_are_rewritten_after_a_failed_fdatasync() {
    let dir = tempfile::tempdir().unwrap();
    let (mut chain, mut sink, _) = open(dir.path(), 0).unwrap();
    let mut batch = Vec::new();
    for n in 0..3 {
        chain.append(&entry(&n.to_string()), &mut batch).unwrap();
    }
    sink.write(&batch).unwrap();
    sink.current.as_mut().unwrap().sync_failed = true;
    sink.sync().unwrap();
    assert!(!sink.current.as_ref().unwrap().sync_failed);
    assert_eq!(verify(dir.path(), Trust::default()).unwrap().records(), 3);

    // Corrupt the second batch on disk.
    batch.clear();
    chain.append(&entry("lost"), &mut batch).unwrap();
    sink.write(&batch).unwrap();
    let current = sink.current.as_mut().unwrap();
    current.sync_failed = true;
    current.file.write_all_at(&[0; 8], current.end - 40).unwrap();
    assert_eq!(sink.sync().unwrap_err().kind(), io::ErrorKind::InvalidData);
    assert!(sink.sync().is_err(), "the error is permanent");
}

#[test]
fn writes_fail_while_the_directory_is_missing() {
    let dir = write_log(0);
    let (mut log, _) = open_small(dir.path());
    let directory = replica_directory(dir.path(), 0);
    let moved = dir.path().join("away");
    fs::rename(&directory, &moved).unwrap();
    log.append(&entry("kept in memory")).unwrap();
    assert!(matches!(log.flush(), Err(AuditError::Sink(_))));
    assert!(!log.healthy());
    fs::rename(&moved, &directory).unwrap();
    log.sync().unwrap();
    assert!(log.healthy());
    assert_eq!(verify(dir.path(), Trust::default()).unwrap().records(), 1);
}

#[test]
fn a_fifo_a_device_or_a_huge_file_in_place_of_a_segment_is_an_error() {
    let fifo = |path: &Path| rustix::fs::mkfifoat(rustix::fs::CWD, path, Mode::RWXU).unwrap();
    let device = |path: &Path| std::os::unix::fs::symlink("/dev/zero", path).unwrap();
    for replace in [&fifo as &dyn Fn(&Path), &device] {
        let dir = write_log(30);
        let last = segments(dir.path()).pop().unwrap();
        fs::remove_file(&last).unwrap();
        replace(&last);
        let errors = [
            open(dir.path(), 0).err().unwrap().to_string(),
            verify(dir.path(), Trust::default()).unwrap_err().to_string(),
            find_tail_start(last.parent().unwrap(), 1).unwrap_err().to_string(),
        ];
        assert!(errors.iter().all(|error| error.contains("not a regular file")), "{errors:?}");
    }

    let dir = write_log(1);
    let lock = replica_directory(dir.path(), 0).join("lock");
    fs::remove_file(&lock).unwrap();
    fifo(&lock);
    verify(dir.path(), Trust::default()).unwrap();

    let dir = write_log(1);
    private_file_options()
        .open(&segments(dir.path())[0])
        .unwrap()
        .set_len(MAX_SEGMENT_LEN + 1)
        .unwrap();
    let error = open(dir.path(), 0).err().unwrap().to_string();
    assert!(error.contains("longer than 268435456 bytes"), "{error}");
}

#[test]
fn a_quick_recovery_finds_the_same_end_and_the_same_damage() {
    let dir = tempfile::tempdir().unwrap();
    let (chain, sink, _) = open(dir.path(), 0).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    let kept = crate::checkpoint::detail(77);
    log.append(&Entry { operation: crate::checkpoint::COPY_OPERATION, ..entry(&kept) }).unwrap();
    for n in 0..500 {
        log.append(&entry(&"x".repeat(n))).unwrap();
    }
    log.sync().unwrap();
    drop(log);
    let path = &segments(dir.path())[0];
    let intact = fs::read(path).unwrap();
    let state = |(chain, mut sink, recovery): Opened| {
        (chain, sink.kept_before, sink.head_at(9).ok(), recovery)
    };
    let mut deferred = 0;
    let offsets = (0..150).step_by(3).chain((150..intact.len()).step_by(3001));
    for offset in offsets.map(Some).chain([None]) {
        let mut bytes = intact.clone();
        if let Some(offset) = offset {
            bytes[offset] ^= 1;
        }
        fs::write(path, &bytes).unwrap();
        let full = open(dir.path(), 0).map(state).map_err(|error| error.to_string());
        fs::write(path, &bytes).unwrap();
        let quick = reopen(dir.path(), 0).and_then(|(opened, unverified)| {
            deferred += usize::from(unverified.is_some());
            unverified.map_or(Ok(()), Unverified::verify).map(|()| state(opened))
        });
        assert_eq!(quick.map_err(|error| error.to_string()), full, "at {offset:?}");
    }
    assert!(deferred > 30, "{deferred}");
}
