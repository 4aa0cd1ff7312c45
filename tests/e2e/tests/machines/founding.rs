//! The script with which the chart and the AWS template create or join a cluster.

use std::fs::File;
use std::process::Command;

use hsm_e2e::{Program, binary, wait};

use crate::loopback::{Etcd, Node};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart/scripts/cluster.sh");

#[test]
#[ignore = "needs etcd"]
fn the_script_creates_a_cluster_only_if_the_shared_store_has_none() {
    let etcd = Etcd::start(&[]);
    let mut node = Node::new(&etcd);
    node.start_engines();
    node.await_engines();
    let has_no_cluster = |node: &Node| node.store("status --json").json()["no_cluster"] == true;
    assert!(!has_no_cluster(&node));

    node.start_link();
    let programs = binary("hsm").parent().unwrap().display().to_string();
    let mut script = Command::new("sh");
    script.arg(SCRIPT).env("PATH", format!("{programs}:/usr/bin:/bin"));
    script.envs([("FIRST", "true"), ("SHARED", "true"), ("BEGIN", "secret")]);
    script.env("CONFIG", node.path("engine.toml")).env("HSM_ENGINES", node.path("run"));
    script.envs(["STATE", "SECRETS", "TMPDIR"].map(|name| (name, node.path(""))));
    let log = File::create(node.path("script.log")).unwrap();
    // It exits at the next step, which lacks the admin's password.
    Program::start(script.stdout(log)).wait(wait::DEFAULT_TIMEOUT);
    assert!(node.path("founding").exists(), "{}", node.log("script"));

    node.hsm("cluster activate --admin alice --new-password-file password").success();
    node.retry_store("publish");
    wait::eventually("the store has a cluster", || !has_no_cluster(&node));
}
