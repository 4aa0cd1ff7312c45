//! Tests that no failure hides another from `hsm audit verify`.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use data_encoding::HEXLOWER;
use keycore_audit::{
    ADMIN_RESET, AuditKey, Entry, Log, ManagementWriter, Retention, Subject, User, file,
};
use keycore_wire::{ClusterId, UserId};
use proptest::prelude::{any, prop_assume};
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngSeed, TestRunner};
use serde_json::{Value, json};

const HEADER_LEN: usize = 56;
const UNSIGNED: &str = "the checkpoint is not signed";
const VERIFY: &str = "verify --public-key key.pem --anchors anchors";

/// Three logs with their key and anchors. Every third record up to 36 is a checkpoint, and segments
/// begin at 1, 9, 18 and 27. Replicas 1 and 2 have only management records left of the first.
#[derive(Clone)]
struct Logs {
    files: BTreeMap<String, Vec<u8>>,
}

#[derive(Debug, Clone, Copy)]
enum Damage {
    Bit,
    Block,
    Truncation,
    Unreadable,
}

#[derive(Debug, Clone, Copy)]
enum Forgery {
    /// A changed record, with new hashes to the end of its segment.
    Segment,
    /// The same, to the end of its log.
    Log,
    ManagementRecord,
    /// The same, with a new file name and a new checksum of the index.
    ManagementIndex,
    Anchor,
    RemovedLog,
}

impl Logs {
    fn new() -> Self {
        Self::with_anchors_up_to(u64::MAX)
    }

    /// Returns the logs with the last anchors that sign no later record than this one.
    fn with_anchors_up_to(sequence: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let pair = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap();
        let key = AuditKey(pair.public_key().as_ref().try_into().unwrap());
        let pem = hsm_certs::to_pem("PUBLIC KEY", &key.to_spki());
        let anchors = [0, 1, 2].map(|replica| {
            let anchors = write_log(dir.path(), replica, &pair, key);
            anchors.into_iter().rfind(|it| it["sequence"].as_u64().unwrap() <= sequence).unwrap()
        });
        let anchors = json!({ "cluster": "01".repeat(16), "public_key": pem, "anchors": anchors });
        fs::write(dir.path().join("key.pem"), pem).unwrap();
        fs::write(dir.path().join("anchors"), anchors.to_string()).unwrap();
        let paths = glob::glob(&format!("{}/**/*", dir.path().display())).unwrap().flatten();
        let files = paths.filter(|path| path.is_file() && !path.ends_with("lock")).map(|path| {
            let name = path.strip_prefix(dir.path()).unwrap().display().to_string();
            (name, fs::read(path).unwrap())
        });
        Self { files: files.collect() }
    }

    fn file(&mut self, name: &str) -> &mut Vec<u8> {
        self.files.get_mut(name).unwrap()
    }

    fn names(&self, prefix: &str, suffix: &str) -> Vec<String> {
        let names = self.files.keys().filter(|it| it.starts_with(prefix) && it.ends_with(suffix));
        names.cloned().collect()
    }

    /// Returns the file and the position of a record.
    fn locate(&self, replica: usize, sequence: usize) -> (String, Range<usize>) {
        let first = (sequence / 9 * 9).clamp(1, 27);
        let name = segment(replica, first);
        let bytes = records(&self.files[&name]).remove(sequence - first);
        (name, bytes)
    }

    fn flip(&mut self, replica: usize, sequence: usize) {
        let (name, bytes) = self.locate(replica, sequence);
        self.file(&name)[bytes.start + 8] ^= 1;
    }

    /// Changes a record, and recomputes the hash chain in that many segments.
    fn rewrite(&mut self, replica: usize, sequence: usize, segments: usize) {
        let (start, bytes) = self.locate(replica, sequence);
        replace(&mut self.file(&start)[bytes], b"genuine", b"altered");
        let mut head = self.files[&start][24..HEADER_LEN].to_vec();
        let names = self.names(&format!("engine-{replica}"), ".log");
        for name in names.iter().filter(|name| **name >= start).take(segments) {
            let bytes = self.file(name);
            bytes[24..HEADER_LEN].copy_from_slice(&head);
            for Range { start, end } in records(bytes) {
                head = sha256(&[&head[..], &bytes[start + 4..end - 32]].concat());
                bytes[end - 32..end].copy_from_slice(&head);
            }
        }
    }

    /// Returns a part of the expected failure, and the bytes without which no one could notice it.
    fn forge(&mut self, kind: Forgery, replica: usize, sequence: usize) -> (String, Vec<Place>) {
        let log = format!("engine-{replica}");
        let index = format!("{log}/management/index");
        match kind {
            Forgery::Segment | Forgery::Log => {
                self.rewrite(replica, sequence, if matches!(kind, Forgery::Log) { 4 } else { 1 });
                let checkpoint = sequence.next_multiple_of(3);
                let (name, Range { start, end }) = self.locate(replica, checkpoint);
                if start == HEADER_LEN && matches!(kind, Forgery::Segment) {
                    let (previous, last) = self.locate(replica, checkpoint - 1);
                    let last = (previous, last.start - 32..last.end);
                    return (format!("{name} at byte 24"), vec![(name, 0..start), last]);
                }
                let failure = format!("{name} at byte {start}, record {checkpoint}: {UNSIGNED}");
                (failure, vec![(name, start - 32..end)])
            }
            Forgery::ManagementRecord | Forgery::ManagementIndex => {
                let name = self.names(&log, ".records").remove(sequence % 2);
                let old = sha256(&self.files[&name]);
                replace(self.file(&name), b"genuine", b"altered");
                let places = vec![(name.clone(), 0..usize::MAX), (index.clone(), 0..usize::MAX)];
                if matches!(kind, Forgery::ManagementRecord) {
                    return (format!("{name}: a management record in this file was"), places);
                }
                let bytes = self.files.remove(&name).unwrap();
                let new = sha256(&bytes);
                let name = format!("{log}/management/{}.records", HEXLOWER.encode(&new));
                self.files.insert(name, bytes);
                let bytes = self.file(&index);
                replace(bytes, &old, &new);
                bytes.truncate(bytes.len() - 32);
                bytes.extend(sha256(bytes));
                (format!("{index}: the index of management records is not signed"), places)
            }
            Forgery::Anchor => {
                let mut anchors: Value = serde_json::from_slice(&self.files["anchors"]).unwrap();
                anchors["anchors"][replica]["sequence"] = sequence.into();
                *self.file("anchors") = anchors.to_string().into_bytes();
                (format!("the anchor of replica {replica} is not signed"), Vec::new())
            }
            Forgery::RemovedLog => {
                self.files.retain(|name, _| !name.starts_with(&log));
                (format!("{log} at byte 0, record 1: the log ends before"), Vec::new())
            }
        }
    }

    /// Returns the bytes that were destroyed.
    fn damage(&mut self, kind: Damage, name: &str, offset: usize) -> Range<usize> {
        let bytes = self.file(name);
        let length = bytes.len();
        match kind {
            Damage::Bit => {
                bytes[offset] ^= 1 << (offset % 8);
                offset..offset + 1
            }
            Damage::Block => {
                bytes.iter_mut().skip(offset).take(100).for_each(|byte| *byte = !*byte);
                offset..offset + 100
            }
            Damage::Truncation => {
                // A cut between records would be reported at the next segment.
                let is_between =
                    name.ends_with(".log") && records(bytes).iter().any(|it| it.start == offset);
                bytes.truncate(offset + usize::from(is_between));
                offset..length
            }
            Damage::Unreadable => {
                self.files.remove(name);
                self.files.insert(format!("{name}/file"), Vec::new());
                0..length
            }
        }
    }

    /// Runs `hsm audit`, and returns its exit code and all its output.
    fn run(&self, arguments: &str) -> (i32, String) {
        let dir = tempfile::tempdir().unwrap();
        for (name, bytes) in &self.files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        let mut hsm = Command::new(env!("CARGO_BIN_EXE_hsm"));
        hsm.current_dir(dir.path()).arg("audit").args(arguments.split(' ')).args(["--dir", "."]);
        let output = hsm.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code().unwrap(), text)
    }

    /// Returns the JSON of a failed verification, after checking that the text states the same.
    fn verify(&self) -> Value {
        let (code, text) = self.run(VERIFY);
        let json = self.run(&format!("{VERIFY} --output json")).1;
        let json: Value = serde_json::from_str(&json).unwrap();
        assert!([65, 66].contains(&code) && json["error_code"] == code, "{text}");
        assert_eq!(json["coverage"]["complete"], false);
        assert!(failures(&json).iter().all(|failure| text.contains(failure)), "{text}");
        for replica in 0..3 {
            let gaps = json["coverage"]["replicas"][replica]["gaps"].to_string();
            for (first, last) in ranges(&json, replica) {
                let last = last.map_or("the end".to_owned(), |last| last.to_string());
                let gap = format!("records {first} to {last} are not authenticated");
                assert!(text.contains(&gap) && gaps.contains(&gap), "{gap}: {text}");
            }
        }
        json
    }
}

type Place = (String, Range<usize>);

/// Writes a log, and returns its anchors.
fn write_log(dir: &Path, replica: u16, pair: &Ed25519KeyPair, key: AuditKey) -> Vec<Value> {
    let sign = |message: &[u8]| Some(pair.sign(message).as_ref().to_vec());
    let signer = (ClusterId([1; 16]), replica);
    let open = || {
        let (chain, sink, _) = file::open(dir, replica).unwrap();
        Log::new(chain, Box::new(sink))
    };
    let mut log = open();
    let web = Some(User { id: Some(UserId([1; 16])), name: "web" });
    let command = keycore_audit::Command::Management;
    let mut anchors = Vec::new();
    for time in (1..=12).map(|seconds| seconds * 1_000_000) {
        for (operation, user) in [("DeleteKey", web), (ADMIN_RESET, None)] {
            let entry = Entry::by_engine(time, operation, Subject::None, "genuine");
            log.append(&Entry { command, user, ..entry }).unwrap();
        }
        anchors.push((time, log.checkpoint(signer, time, sign).unwrap()));
    }
    drop(log);
    // The writer would need 16 MiB for each segment.
    let path = |first| dir.join(segment(replica.into(), first));
    let mut bytes = fs::read(path(1)).unwrap();
    for first in [27_usize, 18, 9] {
        let start = records(&bytes)[first - 1].start;
        let number = (first as u64).to_be_bytes();
        fs::write(path(first), [&bytes[..16], &number[..], &bytes[start - 32..]].concat()).unwrap();
        bytes.truncate(start);
    }
    fs::write(path(1), bytes).unwrap();
    let mut log = open();
    let now = 13_000_000;
    if replica > 0 {
        let retention = Retention { age: None, bytes: Some(0) };
        let mut writer = ManagementWriter::new(&log, &[]).unwrap();
        writer.update(&retention, now, 8, key, sign).unwrap();
        writer.prune(&mut log, &retention, now, 8).unwrap();
    }
    anchors.push((now, log.checkpoint(signer, now, sign).unwrap()));
    let anchors = anchors.into_iter().map(|(time, anchor)| {
        json!({
            "replica": replica,
            "boot": anchor.boot,
            "time_micros": time,
            "sequence": anchor.sequence,
            "head": HEXLOWER.encode(&anchor.head),
            "signature": HEXLOWER.encode(&anchor.signature),
        })
    });
    anchors.collect()
}

fn segment(replica: usize, first: usize) -> String {
    format!("engine-{replica}/{first:020}.log")
}

/// Returns the positions of a segment's records.
fn records(bytes: &[u8]) -> Vec<Range<usize>> {
    let at = |start: usize| {
        Some(start..start + 36 + u32::from_be_bytes(*bytes[start..].first_chunk()?) as usize)
    };
    std::iter::successors(at(HEADER_LEN), |previous| at(previous.end)).collect()
}

fn replace(bytes: &mut [u8], old: &[u8], new: &[u8]) {
    let start = bytes.windows(old.len()).position(|window| window == old).unwrap();
    bytes[start..start + new.len()].copy_from_slice(new);
}

fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest(&SHA256, bytes).as_ref().to_vec()
}

fn failures(json: &Value) -> Vec<&str> {
    json["failures"].as_array().unwrap().iter().map(|it| it["detail"].as_str().unwrap()).collect()
}

fn ranges(json: &Value, replica: usize) -> Vec<(u64, Option<u64>)> {
    let ranges = json["replicas"][replica]["unauthenticated"].as_array().unwrap();
    ranges.iter().map(|it| (it["first"].as_u64().unwrap(), it["last"].as_u64())).collect()
}

#[test]
fn verify_reports_damage_and_a_forgery_in_generated_places() {
    let intact = Logs::new();
    assert_eq!(intact.run(VERIFY).0, 0);
    let damage = select(vec![Damage::Bit, Damage::Block, Damage::Truncation, Damage::Unreadable]);
    let mut forgeries = [Forgery::Segment, Forgery::Log].repeat(3);
    forgeries.extend([Forgery::ManagementRecord, Forgery::ManagementIndex]);
    forgeries.extend([Forgery::Anchor, Forgery::RemovedLog]);
    let changes: Vec<usize> = (1..36).filter(|sequence| sequence % 3 != 0).collect();
    let cases = (damage, any::<[Index; 2]>(), select(forgeries), 0..3_usize, select(changes));
    let mut runner = TestRunner::new(Config {
        cases: if std::env::var_os("HSM_TEST_FULL").is_some() { 600 } else { 100 },
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        max_shrink_iters: 0,
        max_global_rejects: 10_000,
        ..Config::default()
    });
    let result = runner.run(&cases, |(damage, [name, offset], forgery, replica, sequence)| {
        let is_management = matches!(forgery, Forgery::ManagementRecord | Forgery::ManagementIndex);
        let exists = if replica == 0 { !is_management } else { sequence > 9 };
        prop_assume!(exists);
        let mut logs = intact.clone();
        let (forged, evidence) = logs.forge(forgery, replica, sequence);
        // Damage in the same log is the harder case, so it is drawn more often.
        let names = [logs.names("engine", ""), logs.names(&format!("engine-{replica}"), "")];
        let name = name.get(&names.concat()).clone();
        let offset = offset.index(logs.files[&name].len());
        let lost = logs.damage(damage, &name, offset);
        let is_lost = |(file, bytes): &Place| {
            *file == name && bytes.start < lost.end && lost.start < bytes.end
        };
        let json = logs.verify();
        let context = format!("{name} at {offset}: {:#?}", failures(&json));
        if !evidence.iter().any(is_lost) {
            let (forgeries, others): (Vec<_>, Vec<_>) =
                failures(&json).into_iter().partition(|it| it.contains(&forged));
            assert!(!forgeries.is_empty(), "{forged}; {context}");
            assert!(
                others.iter().any(|it| it.contains(&name) && !it.contains(UNSIGNED)),
                "{context}"
            );
            assert_eq!(json["error_code"], 65);
        }
        // Even if the damage has destroyed the evidence, the forgery does not pass as authentic.
        let is_named = |replica, sequence: usize| {
            let mut ranges = ranges(&json, replica).into_iter();
            ranges.any(|(first, last)| (first..=last.unwrap_or(99)).contains(&(sequence as u64)))
        };
        if is_management {
            let gaps = json["coverage"]["replicas"][replica]["gaps"].to_string();
            assert!(gaps.contains("management records before record"), "{gaps}");
        } else if !matches!(forgery, Forgery::Anchor) {
            assert!(is_named(replica, sequence), "{context}");
        }
        for (other, first) in [(0, 1), (1, 9), (2, 9)] {
            let mut lost =
                (first..=36).filter(|sequence| is_lost(&intact.locate(other, *sequence)));
            assert!(lost.all(|sequence| is_named(other, sequence)), "{context}");
            if other != replica && !name.starts_with(&format!("engine-{other}")) {
                assert!(ranges(&json, other).is_empty(), "{context}");
                assert_eq!(json["replicas"][other]["anchored"], true);
            }
        }
        Ok(())
    });
    result.unwrap();
}

#[test]
fn verify_reports_exact_ranges_and_still_lists_admin_resets() {
    let mut logs = Logs::new();
    logs.flip(0, 4);
    logs.rewrite(0, 22, 1);
    logs.file(&segment(1, 18))[0] ^= 1;
    logs.rewrite(1, 28, 1);
    logs.files.remove(&segment(2, 18));
    let json = logs.verify();
    assert_eq!(ranges(&json, 0), [(3, Some(4)), (21, Some(26))]);
    assert_eq!(ranges(&json, 1), [(27, None)]);
    assert_eq!(ranges(&json, 2), [(15, Some(26))]);
    assert_eq!(failures(&json).len(), 7, "{:#?}", failures(&json));
    assert_eq!(json["admin_resets"].as_array().unwrap().len(), 33);
    let text = logs.run(VERIFY).1;
    println!("{text}");
    assert_eq!(text.matches("No anchor confirms").count(), 1, "{text}");
    assert!(text.contains("the end of replica 1") && !text.contains("unchanged"), "{text}");
    assert!(logs.run("verify").1.contains("none authenticated"));
}

#[test]
fn a_successful_verification_names_a_log_that_no_anchor_confirms() {
    let mut logs = Logs::new();
    assert!(logs.run(VERIFY).1.contains("each log agrees with its anchor"));
    let mut file: Value = serde_json::from_slice(logs.file("anchors")).unwrap();
    file["anchors"].as_array_mut().unwrap().pop();
    *logs.file("anchors") = file.to_string().into_bytes();
    let (code, text) = logs.run(VERIFY);
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("no anchor confirms the end of replica 2."), "{text}");
}

#[test]
fn an_anchor_confirms_a_log_that_begins_right_after_its_record() {
    let (code, text) = Logs::with_anchors_up_to(8).run(VERIFY);
    assert!(code == 0 && text.contains("each log agrees with its anchor"), "{text}");
    let (code, text) = Logs::with_anchors_up_to(5).run(VERIFY);
    assert!(code == 0 && text.contains("no anchor confirms the end of replica 1, 2."), "{text}");
}

#[test]
fn verify_reports_a_rollback_after_damage_and_each_missing_log() {
    let mut logs = Logs::new();
    logs.flip(0, 4);
    logs.files.remove(&segment(0, 27));
    logs.files.retain(|name, _| !name.starts_with("engine-1") && !name.starts_with("engine-2"));
    let json = logs.verify();
    assert_eq!(failures(&json).iter().filter(|it| it.contains("was cut off")).count(), 3);
    assert_eq!(ranges(&json, 0), [(3, Some(4)), (24, None)]);
}

#[test]
fn verify_reports_a_range_for_a_forgery_behind_too_many_failures() {
    let mut logs = Logs::new();
    logs.rewrite(0, 22, 1);
    let (name, Range { start, end }) = logs.locate(0, 4);
    let replayed = logs.files[&name][start - 32..end].repeat(1100);
    logs.file(&name).extend(replayed);
    let json = logs.verify();
    assert_eq!(json["replicas"][0]["unlisted_failures"], 103);
    assert_eq!(ranges(&json, 0), [(4, Some(8)), (21, Some(26))]);
}

#[test]
fn verify_reports_a_segment_whose_header_points_backwards() {
    let mut logs = Logs::new();
    let header = logs.files.remove(&segment(0, 9)).unwrap()[..HEADER_LEN].to_vec();
    logs.files.insert(segment(0, 10), header);
    assert_eq!(ranges(&logs.verify(), 0), [(6, Some(17))]);
}

#[test]
fn verify_reports_a_forged_segment_behind_a_renamed_one() {
    let mut logs = Logs::new();
    let genuine = logs.files[&segment(0, 27)].clone();
    logs.rewrite(0, 28, 1);
    logs.files.insert(segment(0, 26), genuine);
    assert_eq!(ranges(&logs.verify(), 0), [(37, Some(37)), (27, None)]);
}

#[test]
fn verify_reports_damage_directly_after_a_rewritten_segment() {
    let mut logs = Logs::new();
    logs.rewrite(0, 17, 1);
    logs.flip(0, 18);
    let json = logs.verify();
    assert_eq!((failures(&json).len(), ranges(&json, 0)), (2, vec![(15, Some(18))]));
}

#[test]
fn export_shows_management_records_beside_a_damaged_file() {
    let intact = Logs::new();
    for name in intact.names("engine-1", ".records") {
        let mut logs = intact.clone();
        logs.damage(Damage::Bit, &name, 0);
        let (code, text) = logs.run("export --format jsonl --replica 1");
        assert_eq!((code, text.matches("genuine").count()), (65, 24 - 3), "{text}");
    }
}
