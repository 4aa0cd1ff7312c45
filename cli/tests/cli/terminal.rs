//! Tests that untrusted text can't control the terminal.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use keycore_audit::{Entry, Log, Subject, file};

/// CSI, a right-to-left override, a line separator and an escape character.
const UNSAFE: [char; 4] = ['\u{9b}', '\u{202e}', '\u{2028}', '\x1b'];

fn hsm(line: &str, directory: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hsm"));
    command.args(line.split(' ')).arg("--dir").arg(directory).env_clear();
    command
}

#[test]
fn no_format_of_the_audit_log_prints_unsafe_characters() {
    let text = format!("before{}after", String::from_iter(UNSAFE));
    let directory = tempfile::tempdir().unwrap();
    let (chain, sink, _) = file::open(directory.path(), 0).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    let mut write = || {
        let subject = Subject::Key { id: None, label: &text };
        log.append(&Entry::by_engine(1_795_000_000_000_000, "Test", subject, &text)).unwrap();
        log.flush().unwrap();
    };
    let check = |printed: &str, is_json: bool| {
        assert!(printed.contains("before") && !printed.contains(UNSAFE), "{printed:?}");
        assert_eq!(printed.contains(r"before\u009b\u202e\u2028\u001bafter"), is_json, "{printed}");
    };
    write();
    for (line, is_json) in [
        ("audit export --format jsonl", true),
        ("audit export --format cloudtrail", true),
        ("audit export --format cloudtrail-file", true),
        ("audit export --format syslog", false),
        ("audit tail --output json", true),
        ("audit tail", false),
    ] {
        let output = hsm(line, directory.path()).output().unwrap();
        check(&String::from_utf8(output.stdout).unwrap(), is_json);
    }

    let mut follow = hsm("audit tail --follow --output json", directory.path());
    let mut tail = follow.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
    let old = lines.next();
    write();
    let new = lines.next();
    tail.kill().unwrap();
    tail.wait().unwrap();
    for line in [old, new] {
        check(&line.unwrap().unwrap(), true);
    }
}

#[test]
fn errors_print_no_unsafe_characters() {
    let missing = format!("/nonexistent/{}", String::from_iter(UNSAFE));
    for line in ["audit verify", "audit verify --output json"] {
        let output = hsm(line, Path::new(&missing)).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(printed.contains("/nonexistent/") && !printed.contains(UNSAFE), "{printed:?}");
    }
}

#[test]
fn a_fifo_in_place_of_a_segment_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let (chain, sink, _) = file::open(directory.path(), 0).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    log.append(&Entry::by_engine(1_795_000_000_000_000, "Test", Subject::None, "")).unwrap();
    log.flush().unwrap();
    drop(log);
    let entries = |path: &Path| std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    for path in entries(directory.path()).flat_map(|replica| entries(&replica)).collect::<Vec<_>>()
    {
        std::fs::remove_file(&path).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
    }
    let output = hsm("audit verify", directory.path()).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(66) && message.contains("not a regular file"),
        "{message}"
    );
}
