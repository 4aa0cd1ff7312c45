//! The records of changes outlive floods of key use, with the principals who made them.

use std::collections::BTreeSet;
use std::fs;

use hsm_e2e::{Installation, InstallationOptions, sample_or_full, wait};
use keycore_client::Identity;
use keycore_client::blocking::Client;
use keycore_wire::{
    Attribute, Attributes, AuditContext, CipherMechanism, DeleteKey, Encrypt, EncryptInContext,
    GenerateKey, IdempotencyKey, KeyAlgorithm, KeyTemplate, RecordEvent,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixture::Cluster;
use crate::tables::{python, run_test_module_in};

/// The smallest retention, in MiB.
const RETENTION: usize = 128;

/// Sends what the gateway sends for encryptions and reads, with a new session key now and then.
fn flood(engines: &Installation, replica: usize, mib: usize) {
    let endpoint = &engines.endpoints()[replica..=replica];
    let mut client = Client::connect(endpoint, wait::DEFAULT_TIMEOUT).unwrap();
    let identity = Identity::from_file("kmsuser".parse().unwrap(), &engines.path("kmsuser"));
    client.login(&identity.unwrap()).unwrap();
    let context = AuditContext { parameters: &"x".repeat(2048), ..AuditContext::default() };
    let keys_per_mib = sample_or_full(2, 32);
    for round in 0..mib * keys_per_mib {
        let mut template = KeyTemplate::new("envelope".parse().unwrap(), Attributes::ENCRYPT);
        template.attributes = template.attributes.set(Attribute::Token, false);
        let idempotency_key = IdempotencyKey(((2 * round + replica) as u128).to_be_bytes());
        let generate = GenerateKey { idempotency_key, algorithm: KeyAlgorithm::Aes256, template };
        let key = client.call(&generate).unwrap().id;
        for _ in 0..256 / keys_per_mib {
            let mechanism = CipherMechanism::AesGcm { aad: b"" };
            let request = Encrypt { key, mechanism, iv: &[], data: b"x" };
            client.call(&EncryptInContext { context, request }).unwrap();
            client.call(&RecordEvent { context, error: "" }).unwrap();
        }
        client.call(&DeleteKey { key }).unwrap();
    }
}

#[test]
#[ignore = "slow; needs kms-clients"]
fn changes_keep_their_principal_after_floods_of_key_use() {
    let configuration = &format!("audit-retention.mib = {RETENTION}\n");
    let options = InstallationOptions { configuration, ..InstallationOptions::default() };
    let mut cluster = Cluster::start_with(options);
    run_test_module_in(&cluster, &python(), "history");
    let engines = &mut cluster.installation;
    engines.hsm("key generate-symmetric aes --label lasting --usage encrypt").success();
    engines.hsm("key delete lasting --yes").success();

    // The sample only fills one segment, which is then removed as retention would.
    let mib = sample_or_full(16, 3 * RETENTION);
    let logs = [0, 1].map(|replica| engines.path(&format!("state/audit/engine-{replica}")));
    for (replica, log) in logs.iter().enumerate() {
        flood(engines, replica, mib);
        wait::eventually("records are copied", || log.join("management/index").exists());
    }
    engines.stop_engines(Signal::TERM);
    for log in logs {
        assert_eq!(fs::remove_file(log.join(format!("{:020}.log", 1))).is_ok(), mib < RETENTION);
    }

    let report = engines.hsm("--output json audit verify --dir state/audit").json();
    let mut changes = BTreeSet::new();
    let mut deleted = BTreeSet::new();
    for log in report["data"]["replicas"].as_array().unwrap() {
        let export = format!(
            "audit export --dir state/audit --format cloudtrail --replica {} --until {}",
            log["replica"],
            log["first_at"].as_str().unwrap().replace('Z', ".999999Z")
        );
        for line in engines.hsm(&export).success().lines() {
            let event: Value = serde_json::from_str(line).unwrap();
            if event["additionalEventData"]["sequence"].as_u64() >= log["first"].as_u64() {
                break;
            }
            let text = |path| event.pointer(path).and_then(Value::as_str).unwrap_or_default();
            if event["eventType"] == "HsmClientEvent" {
                changes.insert([text("/userIdentity/arn"), text("/eventName")].join(" "));
            } else if event["eventName"] == "DeleteKey" {
                let parts = [text("/userIdentity/userName"), text("/requestParameters/label")];
                deleted.insert(parts.join(" "));
            }
        }
    }
    let expected = fs::read_to_string(engines.path("changes.txt")).unwrap();
    assert_eq!(changes, expected.lines().map(str::to_owned).collect());
    assert!(deleted.contains("kmsuser lasting") && !deleted.contains("kmsuser envelope"));
}
