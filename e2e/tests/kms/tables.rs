//! Runs the tests in `tables/`. They are in Python, so that AWS's own library signs the requests
//! and parses the replies.

use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_e2e::{SiteOptions, binary, run, tool};
use rustix::process::Signal;

use crate::fixture::{Cluster, script};

fn python() -> PathBuf {
    tool::from_environment("pypi-kms", "python")
}

fn passes_in(cluster: &Cluster, python: &Path, table: &str) {
    let mut command = cluster.command(python);
    let done = run(command.env("PYTHONPATH", script("tables")).args(["-m", "unittest", table]));
    println!("{}{}", done.stdout, done.stderr);
    assert!(done.code == Some(0) && !done.stderr.contains("Ran 0 tests"), "{table} has failed");
}

fn passes(table: &str) {
    let python = python();
    passes_in(&Cluster::start(), &python, table);
}

#[test]
#[ignore = "needs kms-clients"]
fn xks_follows_its_specification() {
    passes("xks");
}

#[test]
#[ignore = "needs kms-clients"]
fn wrong_requests_get_the_exceptions_of_aws() {
    passes("refusals");
}

#[test]
#[ignore = "needs kms-clients"]
fn each_operation_heeds_state_and_action() {
    passes("operations");
}

#[test]
#[ignore = "needs kms-clients"]
fn another_library_agrees_with_each_algorithm() {
    passes("algorithms");
}

#[test]
#[ignore = "needs kms-clients, faketime"]
fn keys_are_managed_by_two_gateways_at_once() {
    tool::require("faketime");
    passes("management");
}

#[test]
#[ignore = "needs kms-clients"]
fn rights_and_policies_are_enforced() {
    passes("rights");
}

#[test]
#[ignore = "needs kms-clients"]
fn transit_is_as_documented() {
    passes("transit");
}

#[test]
#[ignore = "needs kms-clients"]
fn the_audit_log_has_each_request() {
    passes("audit");
}

#[test]
#[ignore = "needs root, kms-clients"]
fn no_secret_stays_in_memory_or_files() {
    tool::require_root();
    passes("forgetting");
}

#[test]
#[ignore = "needs kms-clients"]
fn the_process_is_checked_watched_and_stopped() {
    passes("process");
}

#[test]
#[ignore = "needs kms-clients"]
fn a_full_store_refuses_cleanly() {
    let python = python();
    let options = SiteOptions { configuration: "max-user-objects = 10\n", ..Default::default() };
    passes_in(&Cluster::start_with(options), &python, "full_store");
}

#[test]
#[ignore = "needs kms-clients"]
fn engines_may_die_and_freeze() {
    let python = python();
    let mut cluster = Cluster::start();
    let file = cluster.site.path("engine.toml");
    let three = std::fs::read_to_string(&file).unwrap().replace("replicas = 2", "replicas = 3");
    std::fs::write(file, three).unwrap();
    cluster.site.stop_engines(Signal::TERM);
    cluster.site.start_engines();
    cluster.site.pid(2);
    passes_in(&cluster, &python, "outages");
}

#[test]
#[ignore = "needs kms-clients"]
fn old_ciphertexts_open_after_rotations_and_a_restore() {
    let python = python();
    let safe = tempfile::tempdir().unwrap();
    let [identity, backups] = ["identity", "backups"].map(|name| safe.path().join(name));
    let keygen = ["--output", "json", "backup", "keygen", "--out"];
    let made = run(Command::new(binary("hsm")).args(keygen).arg(&identity)).json();
    let configuration = &format!(
        "[backup]\ndirectory = {backups:?}\nrecipients = [{}]\nevery = 'never'\n",
        made["data"]["recipient"]
    );
    let old = Cluster::start_with(SiteOptions { configuration, ..Default::default() });
    passes_in(&old, &python, "old_ciphertexts.Rotated");
    let backup = backups.join(old.site.json("alice", "backup create")["name"].as_str().unwrap());

    let new = Cluster::empty(SiteOptions::default());
    std::fs::copy(old.site.path("kept.json"), new.site.path("kept.json")).unwrap();
    drop(old);
    let mut restore = new.site.hsm_at(&[0, 1], "backup restore --identity");
    run(restore.arg(identity).arg(backup)).success();
    passes_in(&new, &python, "old_ciphertexts.Restored");
}
