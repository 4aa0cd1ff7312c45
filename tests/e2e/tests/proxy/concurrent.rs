//! Compares the proxy with nginx and HAProxy under concurrent load, while their upstreams change.
//!
//! All three get the same requests at the same time, and share upstreams that run nginx, Node and
//! gRPC. `concurrent/load.js` has the clients, `events.js` the events, and `verdict.js` the rules:
//!
//! * The proxy fails no request that both peers serve, unless it was in flight on a killed server.
//! * No request is executed twice, except a GET whose server was killed.
//! * No response reaches the wrong client.
//!
//! Everything except the engines runs in its own namespaces, with fixed ports and a name server.
//! `HSM_TEST_SEED` selects other requests, another order of events, and other servers for them.

use std::fs;
use std::process::Command;

use hsm_e2e::{binary, front, run, tool};
use serde_json::json;

use crate::testbed::{self, Testbed};

/// How many lines of the proxy's log a failure shows.
const MAX_LOG_LINES: usize = 200;

#[test]
#[ignore = "needs privileged, nginx, haproxy, node, python-grpc, iproute2"]
fn no_client_pays_for_another_or_for_a_deployment() {
    let seed = std::env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    assert!(passes(&Testbed::start(), seed), "seed {seed} has findings");
}

#[test]
#[ignore = "manual: takes minutes; needs privileged, nginx, haproxy, node, python-grpc, iproute2"]
fn twenty_seeds() {
    let testbed = Testbed::start();
    let failed: Vec<_> = (1..=20).filter(|&seed| !passes(&testbed, seed)).collect();
    assert!(failed.is_empty(), "the seeds {failed:?} have findings");
}

/// Runs one seed, and prints its figures and findings.
fn passes(testbed: &Testbed, seed: u64) -> bool {
    tool::require_privileged();
    let [node, nginx, haproxy, ip, ss] =
        tool::require_all(["node", "nginx", "haproxy", "ip", "ss"]);
    let programs = json!({
        "hsm-proxy": binary("hsm-proxy"),
        "nginx": nginx,
        "haproxy": haproxy,
        "python": tool::python(&["grpc"]),
        "ip": ip,
        "ss": ss,
    });
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    fs::copy(&testbed.key, directory.join("site.key")).unwrap();
    fs::copy(&testbed.certificate, directory.join("site.pem")).unwrap();
    let listen = ([127, 0, 0, 1], 8443).into();
    let base = front::configuration(&testbed.stack, &testbed.certificate, listen, "respond:404");
    fs::write(directory.join("base.toml"), base).unwrap();

    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    // In so short a run, the optimizing compiler costs more CPU time than it saves.
    command.arg(node).args(["--no-opt", "--min-semi-space-size=16"]);
    command.arg(testbed::source_path("concurrent/main.js")).arg(seed.to_string());
    let output = run(command.env("HSM_TEST_PROGRAMS", programs.to_string()).current_dir(directory));
    println!("{}{}", output.stdout, output.stderr);
    let has_passed = output.code == Some(0);
    if !has_passed {
        let log = fs::read_to_string(directory.join("ours.log")).unwrap_or_default();
        let lines: Vec<_> = log.lines().take(MAX_LOG_LINES).collect();
        println!("log of hsm-proxy:\n{}", lines.join("\n"));
    }
    has_passed
}
