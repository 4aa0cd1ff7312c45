//! Tests that `hsm audit` shows and verifies the management records of deleted segments.

use std::fs;
use std::path::Path;
use std::process::Command;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use keycore_audit::{
    ADMIN_RESET, AuditKey, Entry, Log, ManagementWriter, Retention, Subject, User, file,
};
use keycore_wire::{ClusterId, UserId};
use serde_json::{Value, json};

const LIMIT: usize = 2 << 20;

/// Records a key deletion and an admin reset, and then signatures of ten times the retention.
fn write_log(dir: &Path) {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap();
    let key = AuditKey(pair.public_key().as_ref().try_into().unwrap());
    fs::write(dir.join("key.pem"), hsm_certs::to_pem("PUBLIC KEY", &key.to_spki())).unwrap();
    let sign = |message: &[u8]| Some(pair.sign(message).as_ref().to_vec());
    let (chain, sink, _) = file::open(dir, 0).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    let mut writer = ManagementWriter::new(&log, &[]).unwrap();
    let web = Some(User { id: Some(UserId([1; 16])), name: "web" });
    for (operation, user) in [("DeleteKey", web), (ADMIN_RESET, None)] {
        let command = keycore_audit::Command::Management;
        log.append(&Entry { command, user, ..Entry::by_engine(1, operation, Subject::None, "") })
            .unwrap();
    }
    let detail = "x".repeat(512);
    let command = keycore_audit::Command::Data;
    let signature = Entry { command, ..Entry::by_engine(2, "Sign", Subject::None, &detail) };
    let retention = Retention { age: None, bytes: Some(LIMIT as u64) };
    for _ in 0..10 {
        (0..LIMIT / detail.len()).for_each(|_| log.append(&signature).unwrap());
        let anchored = log.checkpoint((ClusterId([1; 16]), 0), 2, sign).unwrap().sequence;
        writer.update(&retention, 2, anchored, key, sign).unwrap();
        writer.prune(&mut log, &retention, 2, anchored).unwrap();
    }
}

/// Runs `hsm audit`, and returns its exit code and output.
fn audit(dir: &Path, arguments: &str) -> (i32, String) {
    let mut hsm = Command::new(env!("CARGO_BIN_EXE_hsm"));
    hsm.current_dir(dir).arg("audit").args(arguments.split(' ')).args(["--dir", "."]);
    let output = hsm.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_deletion_and_a_reset_are_shown_and_their_removal_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_log(dir);
    let verify = "verify --public-key key.pem --output json";
    let report: Value = serde_json::from_str(&audit(dir, verify).1).unwrap();
    let replica = &report["data"]["replicas"][0];
    assert!(replica["first"].as_u64().unwrap() > 2, "{report}");
    assert_eq!(replica["management"], json!({ "records": 2, "gaps": [], "evicted": [] }));
    assert_eq!(report["data"]["admin_resets"][0]["sequence"], 2);

    for operation in ["DeleteKey", ADMIN_RESET] {
        let readers = ["tail", "export --format jsonl"]
            .map(|command| format!("{command} --operation {operation}"));
        for command in &readers {
            let (code, text) = audit(dir, command);
            assert_eq!((code, text.matches(operation).count()), (0, 1), "{command}: {text}");
        }
        let files = fs::read_dir(dir.join("engine-0/management")).unwrap();
        let (path, record) = (files.map(|entry| entry.unwrap().path()))
            .map(|path| (path.clone(), fs::read(path).unwrap()))
            .find(|(_, bytes)| String::from_utf8_lossy(bytes).contains(operation))
            .unwrap();
        fs::write(&path, "").unwrap();
        for command in [verify, &readers[0], &readers[1]] {
            assert_eq!(audit(dir, command).0, 65, "{command}");
        }
        fs::write(&path, record).unwrap();
    }

    let tail = "tail --operation DeleteKey --output json";
    let causes = |command| {
        let output: Value = serde_json::from_str(&audit(dir, command).1).unwrap();
        let coverage = output.get("coverage").unwrap_or(&output["data"]["coverage"]);
        let gaps = coverage["replicas"][0]["gaps"].as_array().unwrap();
        assert_eq!(coverage["complete"], gaps.is_empty());
        gaps.iter().map(|gap| gap["cause"].clone()).collect::<Vec<_>>()
    };
    assert_eq!([causes(verify), causes(tail)], [["pruned"], ["pruned"]]);
    assert!(causes("tail --since 1971-01-01 --output json").is_empty());
    fs::remove_dir_all(dir.join("engine-0/management")).unwrap();
    for command in [verify, tail, "export --format jsonl --operation DeleteKey --output json"] {
        assert_eq!(audit(dir, command).0, 65, "{command}");
        assert_eq!(causes(command), ["pruned", "lost", "damaged"], "{command}");
    }
}
