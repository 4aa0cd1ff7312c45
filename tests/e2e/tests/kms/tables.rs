//! Runs the tests in `tables/`. They are in Python, so that AWS's own library signs the requests
//! and parses the replies.

use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_e2e::{InstallationOptions, address, binary, run, tool};
use rustix::process::Signal;

use crate::fixture::{Cluster, script};

pub(crate) fn python() -> PathBuf {
    tool::from_environment("pypi-kms", "python")
}

pub(crate) fn run_test_module_in(cluster: &Cluster, python: &Path, module: &str) {
    let mut command = cluster.command(python);
    let [openbao] = address::free();
    command.env("HSM_TEST_OPENBAO_ADDRESS", openbao.to_string());
    let output = run(command.env("PYTHONPATH", script("tables")).args(["-m", "unittest", module]));
    println!("{}{}", output.stdout, output.stderr);
    assert!(
        output.code == Some(0) && !output.stderr.contains("Ran 0 tests"),
        "{module} has failed"
    );
}

fn run_test_module(module: &str) {
    let python = python();
    run_test_module_in(&Cluster::start(), &python, module);
}

#[test]
#[ignore = "needs kms-clients"]
fn xks_follows_its_specification() {
    run_test_module("xks");
}

#[test]
#[ignore = "needs kms-clients"]
fn invalid_requests_get_the_same_exceptions_as_on_aws() {
    run_test_module("refusals");
}

#[test]
#[ignore = "needs kms-clients"]
fn each_operation_checks_key_state_and_permission() {
    run_test_module("operations");
}

#[test]
#[ignore = "needs kms-clients"]
fn each_algorithm_interoperates_with_another_library() {
    run_test_module("algorithms");
}

#[test]
#[ignore = "needs kms-clients, faketime"]
fn keys_are_managed_by_two_gateways_at_once() {
    tool::require("faketime");
    run_test_module("management");
}

#[test]
#[ignore = "needs kms-clients"]
fn permissions_and_policies_are_enforced() {
    run_test_module("rights");
}

#[test]
#[ignore = "needs kms-clients"]
fn condition_keys_hold_in_both_apis() {
    run_test_module("conditions");
}

#[test]
#[ignore = "needs kms-clients, faketime"]
fn external_key_material_is_imported_and_expires() {
    tool::require("faketime");
    run_test_module("external");
}

#[test]
#[ignore = "needs kms-clients, faketime"]
fn transit_is_as_documented() {
    tool::require("faketime");
    run_test_module("transit");
}

#[test]
#[ignore = "needs kms-clients"]
fn transit_serves_several_mounts_and_ceph() {
    run_test_module("mounts");
}

#[test]
#[ignore = "needs kms-clients, faketime"]
fn a_tuf_root_is_rotated_and_old_versions_follow_the_mount() {
    tool::require("faketime");
    run_test_module("old_versions");
}

#[test]
#[ignore = "needs kms-clients"]
fn transit_answers_generated_requests_like_openbao() {
    run_test_module("differential");
}

#[test]
#[ignore = "needs kms-clients"]
fn keys_from_openbao_keep_their_data_readable() {
    run_test_module("migration");
}

#[test]
#[ignore = "needs kms-clients"]
fn every_request_is_audited() {
    run_test_module("audit");
}

#[test]
#[ignore = "needs root, kms-clients"]
fn no_secret_stays_in_memory_or_files() {
    tool::require_root();
    run_test_module("forgetting");
}

#[test]
#[ignore = "needs kms-clients"]
fn configuration_metrics_and_shutdown_work() {
    run_test_module("process");
}

#[test]
#[ignore = "needs kms-clients"]
fn a_full_store_refuses_cleanly() {
    let python = python();
    let options =
        InstallationOptions { configuration: "max-user-objects = 10\n", ..Default::default() };
    run_test_module_in(&Cluster::start_with(options), &python, "full_store");
}

#[test]
#[ignore = "needs kms-clients"]
fn requests_survive_killed_and_frozen_engines() {
    let python = python();
    let mut cluster = Cluster::start();
    let file = cluster.installation.path("engine.toml");
    let three_replicas =
        std::fs::read_to_string(&file).unwrap().replace("replicas = 2", "replicas = 3");
    std::fs::write(file, three_replicas).unwrap();
    cluster.installation.stop_engines(Signal::TERM);
    cluster.installation.start_engines();
    // Wait for the third replica.
    cluster.installation.pid(2);
    run_test_module_in(&cluster, &python, "outages");
}

#[test]
#[ignore = "needs kms-clients, faketime"]
fn old_ciphertexts_decrypt_after_rotations_and_a_restore() {
    tool::require("faketime");
    let python = python();
    let offsite = tempfile::tempdir().unwrap();
    let [identity, backups] = ["identity", "backups"].map(|name| offsite.path().join(name));
    let keygen = ["--output", "json", "backup", "keygen", "--out"];
    let created = run(Command::new(binary("hsm")).args(keygen).arg(&identity)).json();
    let configuration = &format!(
        "[backup]\ndirectory = {backups:?}\nrecipients = [{}]\nevery = 'never'\n",
        created["data"]["recipient"]
    );
    let old = Cluster::start_with(InstallationOptions { configuration, ..Default::default() });
    run_test_module_in(&old, &python, "old_ciphertexts.Rotated");
    let backup =
        backups.join(old.installation.json("alice", "backup create")["name"].as_str().unwrap());

    let new = Cluster::empty(InstallationOptions::default());
    std::fs::copy(old.installation.path("kept.json"), new.installation.path("kept.json")).unwrap();
    drop(old);
    let mut restore = new.installation.hsm_at(&[0, 1], "backup restore --identity");
    run(restore.arg(identity).arg(backup)).success();
    run_test_module_in(&new, &python, "old_ciphertexts.Restored");
}
