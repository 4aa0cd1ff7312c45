//! Tests of `hsm audit tail` with `--follow` and `--cursor-file`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use keycore_audit::{Entry, Log, Subject, file};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

#[test]
fn follow_prints_new_records_and_exits_on_sigint() {
    let dir = tempfile::tempdir().unwrap();
    let (chain, sink, _) = file::open(dir.path(), 0).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    let mut write = |operation: &str| {
        log.append(&Entry::by_engine(1_795_000_000_000_000, operation, Subject::None, "")).unwrap();
        log.flush().unwrap();
    };
    ["First", "Second", "Other", "Third"].into_iter().for_each(&mut write);
    let mut tail = Command::new(env!("CARGO_BIN_EXE_hsm"))
        .args(["audit", "tail", "--follow", "-n", "2", "--output", "json"])
        .args(["--operation", "First", "--operation", "Second", "--operation", "Third", "--dir"])
        .arg(dir.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
    let mut next = || {
        let line = lines.next().unwrap().unwrap();
        let record: Value = serde_json::from_str(&line).unwrap();
        (record["operation"].as_str().unwrap().to_owned(), record["sequence"].as_u64().unwrap())
    };
    assert_eq!([next(), next()], [("Second".to_owned(), 2), ("Third".to_owned(), 4)]);
    ["Other", "First"].into_iter().for_each(&mut write);
    assert_eq!(next(), ("First".to_owned(), 6));
    kill_process(Pid::from_child(&tail), Signal::INT).unwrap();
    assert!(lines.next().is_none(), "nothing but records");
    assert_eq!(tail.wait().unwrap().code(), Some(0));
}

fn append(dir: &Path, count: usize) {
    append_to(dir, 0, count);
}

fn append_to(dir: &Path, replica: u16, count: usize) {
    let (chain, sink, _) = file::open(dir, replica).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    for _ in 0..count {
        log.append(&Entry::by_engine(1, "Event", Subject::None, "")).unwrap();
        log.flush().unwrap();
    }
}

fn resume(dir: &Path, options: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hsm"));
    let line = format!("audit tail --dir . --output json --cursor-file {options}");
    command.current_dir(dir).args(line.split(' '));
    command
}

/// Returns the exit code, and the value at `pointer` of each line that has one.
fn printed(dir: &Path, options: &str, pointer: &str) -> (i32, Value) {
    let output = resume(dir, options).output().unwrap();
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    let values = lines.filter_map(|line| line.unwrap().pointer(pointer).cloned());
    (output.status.code().unwrap(), values.collect())
}

#[test]
fn a_cursor_file_advances_only_past_written_records() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    append(dir, 3);
    assert_eq!(printed(dir, "cursor -n 2", "/sequence"), (0, json!([1, 2])));
    let full = File::create("/dev/full").unwrap();
    assert!(!resume(dir, "cursor").stdout(full).output().unwrap().status.success());
    assert_eq!(printed(dir, "cursor", "/sequence"), (0, json!([3])));
    assert_eq!(printed(dir, "cursor", ""), (0, json!([])));

    fs::write(dir.join("out"), "{\"torn").unwrap();
    for sequence in [4, 5] {
        let out = File::options().append(true).open(dir.join("out")).unwrap();
        let mut follower = resume(dir, "cursor --follow").stdout(out).spawn().unwrap();
        append(dir, 1);
        hsm_hosts::wait::eventually("the cursor advances", || {
            fs::read_to_string(dir.join("cursor")).unwrap().contains(&format!("[{sequence},"))
        });
        follower.kill().unwrap();
        follower.wait().unwrap();
    }
    let out = fs::read_to_string(dir.join("out")).unwrap();
    let sequence = |line| serde_json::from_str::<Value>(line).unwrap()["sequence"].take();
    assert_eq!(out.lines().skip(1).map(sequence).collect::<Value>(), json!([4, 5]));
}

#[test]
fn a_cursor_file_reports_gaps_and_replaces_no_other_file() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    append(dir, 2);
    let segment = dir.join(format!("engine-0/{:020}.log", 1));
    let mut bytes = fs::read(&segment).unwrap();
    bytes[75] ^= 1;
    fs::write(segment, bytes).unwrap();
    assert_eq!(printed(dir, "filtered --refused", "/gap/last"), (65, json!([1])));
    assert_eq!(printed(dir, "cursor", "/sequence"), (65, json!([2])));
    assert_eq!(printed(dir, "cursor", ""), (0, json!([])));

    fs::write(dir.join("notes"), "text").unwrap();
    for options in ["notes", "-", ".", "missing/new", "new -f -n 1", "new --until 1h"] {
        let (code, gaps) = printed(dir, options, "/gap");
        assert!(code != 0 && gaps == json!([]), "{options}");
    }
    assert_eq!(fs::read_to_string(dir.join("notes")).unwrap(), "text");
}

#[test]
fn a_cursor_file_advances_up_to_an_unreadable_segment() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    append(dir, 2);
    fs::create_dir(dir.join(format!("engine-0/{:020}.log", 3))).unwrap();
    assert_eq!(printed(dir, "cursor", "/sequence"), (66, json!([1, 2])));
    assert_eq!(printed(dir, "cursor", "/sequence"), (66, json!([])));
    append_to(dir, 1, 3);
    assert_eq!(printed(dir, "cursor", "/sequence"), (66, json!([1, 2, 3])));
}
