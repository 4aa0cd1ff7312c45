//! Tests exact pruning, the tie of a name to its token, and the keys that failures leave.

use std::io::{Read, Write};
use std::path::Path;
use std::process::Stdio;

use hsm_e2e::{CommandOutput, Program, binary, run, wait};
use hsm_hosts::device::{DeviceLink, TestDevice};
use serde_json::Value;

use crate::cluster::{DEVICE_SITE, DeviceCluster};
use crate::lifecycle::private_keys;

const CKR_FUNCTION_FAILED: u32 = 0x6;
const CKR_ACTION_PROHIBITED: u32 = 0x1b;
const CKR_FUNCTION_REJECTED: u32 = 0x200;

fn bound(device: &TestDevice) -> DeviceCluster {
    let cluster = DeviceCluster::start(&device.settings(), "");
    cluster.bind();
    cluster
}

fn generate(cluster: &DeviceCluster, label: &str) -> CommandOutput {
    let line = "key generate-asymmetric-pair ec --curve p256 --usage tls-server --label";
    cluster.engines.as_user("web", &*format!("{line} {label}"))
}

fn delete(cluster: &DeviceCluster, label: &str) {
    cluster.engines.json("web", &*format!("key delete {label} --yes --wait"));
}

fn prune(cluster: &DeviceCluster, flags: &str) -> Value {
    cluster.engines.json("alice", &*format!("device prune main --yes{flags}"))
}

fn tool(device: &TestDevice, line: &str) -> String {
    device.tool(&line.split(' ').collect::<Vec<_>>()).success()
}

fn check(cluster: &DeviceCluster, arguments: &[&str]) -> CommandOutput {
    let mut command = DeviceLink::command("check", &cluster.engines.path("main.toml"));
    run(command.args(["--seconds", "0"]).args(arguments))
}

#[track_caller]
fn assert_fails(output: &CommandOutput, text: &str) {
    assert!(output.code != Some(0) && output.stderr.contains(text), "{output:?}");
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_key_that_is_deleted_during_the_prompt_is_not_destroyed() {
    let device = TestDevice::softhsm();
    let cluster = bound(&device);
    for label in ["listed", "late"] {
        generate(&cluster, label).success();
    }
    delete(&cluster, "listed");
    let line = format!(
        "'{}' --engine {} --user alice --password-file alice device prune main",
        binary("hsm").display(),
        cluster.engines.socket(0).display()
    );
    let arguments = ["--quiet", "--return", "--command", &line, "/dev/null"];
    let mut command = cluster.engines.command(Path::new("script"), &arguments);
    let mut terminal = Program::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let mut keyboard = terminal.child().stdin.take().unwrap();
    let mut screen = terminal.child().stdout.take().unwrap();
    let mut text = String::new();
    while !text.ends_with("Type yes: ") {
        let mut byte = [0];
        assert!(screen.read_exact(&mut byte).is_ok(), "{text}");
        text.push(byte[0].into());
    }
    delete(&cluster, "late");
    keyboard.write_all(b"yes\n").unwrap();
    screen.read_to_string(&mut text).unwrap();
    assert_eq!(terminal.wait(wait::DEFAULT_TIMEOUT), Some(0), "{text}");
    assert!(text.contains("these 1 keys") && text.contains("destroyed 1 keys"), "{text}");
    assert_eq!((private_keys(&device), cluster.device_keys().len()), (1, 1));
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_key_that_is_not_found_keeps_its_record_until_it_is_forgotten() {
    let device = TestDevice::softhsm();
    let mut cluster = bound(&device);
    generate(&cluster, "gone").success();
    delete(&cluster, "gone");
    let id = cluster.device_keys()[0]["object_id"].as_str().unwrap().to_owned();
    tool(&device, &format!("--delete-object --type privkey --id {id}"));
    cluster.start_link(&device.settings());
    let missing = cluster.engines.as_user("alice", "device prune main --yes");
    assert_fails(&missing, "--forget-missing");
    assert!(missing.code == Some(1) && missing.stdout.contains("destroyed 0 keys"), "{missing:?}");
    assert_eq!(cluster.device_keys().len(), 1);

    let forgotten = prune(&cluster, " --forget-missing");
    assert_eq!((&forgotten["destroyed"], &forgotten["forgotten"]), (&0.into(), &1.into()));
    assert!(cluster.device_keys().is_empty());
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_key_is_destroyed_only_if_the_device_shows_it_and_then_no_longer_has_it() {
    let device = TestDevice::test_token();
    device.faults("C_FindObjects since-login");
    let mut cluster = bound(&device);
    generate(&cluster, "www").success();
    delete(&cluster, "www");
    device.faults("C_DestroyObject ignore");
    assert_fails(&cluster.engines.as_user("alice", "device prune main --yes"), "still has the key");
    assert_eq!(cluster.device_keys().len(), 1);

    // The key returns after the link's login, as if another machine had generated it.
    let id = cluster.device_keys()[0]["object_id"].as_str().unwrap().to_owned();
    tool(&device, &format!("--delete-object --type privkey --id {id}"));
    device.faults("C_FindObjects since-login");
    cluster.start_link(&device.settings());
    assert_eq!(cluster.engines.as_user("alice", "device prune main --yes").code, Some(1));
    tool(&device, &format!("--keypairgen --key-type EC:prime256v1 --id {id} --label hsm-{id}"));
    wait::eventually("a new login finds the key", || {
        cluster.engines.as_user("alice", "device prune main --yes").code == Some(0)
    });
    assert_eq!((private_keys(&device), cluster.device_keys().len()), (0, 0));
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_name_is_tied_to_its_token_until_it_is_moved() {
    let [device, other] = [TestDevice::test_token(), TestDevice::softhsm()];
    tool(&other, "--keypairgen --key-type EC:prime256v1 --id 01");
    let mut cluster = bound(&device);
    for label in ["kept", "deleted"] {
        generate(&cluster, label).success();
    }
    delete(&cluster, "deleted");
    cluster.start_link(&other.settings());
    let admin = |cluster: &DeviceCluster, line: &str| cluster.engines.as_user("alice", line);
    assert_fails(&generate(&cluster, "new"), "hsm device move");
    for line in [
        "device prune main --yes --forget-missing",
        "device adopt main pkcs11:id=%01 --owner web --usage sign --label foreign",
    ] {
        assert_fails(&admin(&cluster, line), "in another token");
    }
    assert!(admin(&cluster, "device list").stderr.contains("hsm device move"));
    assert_fails(&admin(&cluster, "device move main --yes"), "lacks the key kept");
    assert_eq!((private_keys(&other), cluster.device_keys().len()), (1, 2));

    // A copy of the first token, with another serial number.
    device.faults("C_GetTokenInfo serial 2");
    cluster.start_link(&device.settings());
    admin(&cluster, "device list --check").success();
    assert_fails(&generate(&cluster, "new"), "hsm device move");
    admin(&cluster, "device move main --yes").success();
    assert_eq!(prune(&cluster, "")["destroyed"], 1);

    cluster.start_link(&other.settings());
    admin(&cluster, "device move main --yes --allow-missing").success();
    generate(&cluster, "new").success();
    assert_eq!((private_keys(&device), private_keys(&other)), (1, 2));
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_token_may_assign_ids_and_fail_after_generating() {
    let device = TestDevice::test_token();
    let mut cluster = bound(&device);
    let rejects = format!("C_GenerateKeyPair then-fail {CKR_FUNCTION_REJECTED}");
    for quirk in ["C_GenerateKeyPair small", &rejects] {
        device.faults(&format!("C_GenerateKeyPair own-id\n{quirk}"));
        check(&cluster, &[]).success();
        generate(&cluster, "www").success();
        assert_eq!(private_keys(&device), 1, "{quirk}");
        cluster.start_link(&device.settings());
        cluster.engines.json("alice", "device list --check");
        delete(&cluster, "www");

        let label = cluster.device_keys()[0]["object_label"].as_str().unwrap().to_owned();
        let adopt = format!("device adopt main pkcs11:object={label} --owner web --label www");
        cluster.engines.json("alice", &*format!("{adopt} --usage tls-server"));
        delete(&cluster, "www");
        assert_eq!(prune(&cluster, "")["destroyed"], 1, "{quirk}");
        assert_eq!(tool(&device, "--list-objects"), "", "{quirk}");
    }
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn every_key_that_a_failure_leaves_is_listed_and_pruned() {
    let device = TestDevice::test_token();
    let cluster = bound(&device);
    device.faults("C_GenerateKeyPair capacity 1");
    assert_fails(&generate(&cluster, "full"), "no space");
    assert_eq!(private_keys(&device), 0);

    device.faults(&format!("C_DestroyObject fail {CKR_ACTION_PROHIBITED}"));
    assert_fails(&check(&cluster, &[]), "hsm device prune");
    device.faults(&format!(
        "C_FindObjects late 600000\nC_GenerateKeyPair then-fail {CKR_FUNCTION_FAILED}"
    ));
    assert_ne!(generate(&cluster, "hidden").code, Some(0));
    device.faults("");
    let left = private_keys(&device);
    assert!(left >= 2, "{left}");
    let listed = cluster.engines.as_user("alice", "device list").success();
    assert!(listed.contains("hsm-check-") && listed.matches("prunable").count() > left, "{listed}");

    let pruned = prune(&cluster, "");
    assert_eq!((&pruned["destroyed"], private_keys(&device)), (&left.into(), 0), "{pruned}");
    prune(&cluster, " --forget-missing");
    assert!(cluster.device_keys().is_empty());
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_key_without_an_id_signs_although_another_gets_its_label() {
    let device = TestDevice::softhsm();
    let add_key = format!("--keypairgen --key-type EC:prime256v1 --label {DEVICE_SITE}");
    tool(&device, &add_key);
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    let adopt = format!("device adopt main pkcs11:object={DEVICE_SITE} --owner web");
    cluster.engines.json("alice", &*format!("{adopt} --usage tls-server"));
    assert_eq!(cluster.device_keys()[0]["object_id"], "");
    for _ in 0..3 {
        tool(&device, &add_key);
    }
    cluster.start_link(&device.settings());
    assert_eq!(
        cluster.engines.json("alice", "device list --check")["keys"][0]["state"],
        "verified"
    );
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn refusals_name_their_real_cause() {
    let device = TestDevice::softhsm();
    for key in ["rsa:1024 --id 01", "rsa:2048 --id 02 --label rsa", "EC:prime256v1 --id 03"] {
        tool(&device, &format!("--keypairgen --key-type {key}"));
    }
    tool(&device, "--delete-object --type pubkey --id 03");
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    let adopt = "--owner web --usage tls-server --label rsa";
    let small =
        cluster.engines.as_user("alice", &*format!("device adopt main pkcs11:id=%01 {adopt}"));
    assert_fails(&small, "the key can't be used: the modulus");
    assert_fails(&check(&cluster, &["--key", "pkcs11:id=%03"]), "1 of 1 keys can't be tested");

    cluster.engines.json("alice", &*format!("device adopt main pkcs11:id=%02 {adopt}"));
    tool(&device, "--keypairgen --key-type EC:prime256v1 --id 02 --label rsa");
    cluster.start_link(&device.settings());
    let ambiguous = cluster.engines.as_user("alice", "device list --check");
    assert_fails(&ambiguous, "more than one key");
    assert!(!ambiguous.stderr.contains("RSA-PSS"), "{ambiguous:?}");
}
