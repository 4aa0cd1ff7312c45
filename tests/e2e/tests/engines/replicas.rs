//! `hsm cluster info` while a replica can't start.

use std::fs;

use hsm_e2e::{Installation, InstallationOptions, run, wait};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

#[test]
fn cluster_info_lists_a_replica_that_cannot_start_and_fails() {
    let engines = Installation::start(InstallationOptions::default());
    let info = || {
        let arguments = ["--engine", "run", "--output", "json", "cluster", "info"];
        run(&mut engines.command(&hsm_e2e::binary("hsm"), &arguments))
    };
    info().success();

    let lock = engines.path("run/engine-1.lock");
    let obstacle = engines.path("obstacle");
    std::os::unix::fs::symlink(engines.path("state"), &obstacle).unwrap();
    fs::rename(obstacle, &lock).unwrap();
    kill_process(Pid::from_raw(engines.pid(1)).unwrap(), Signal::TERM).unwrap();
    wait::eventually("the socket is gone", || !engines.socket(1).exists());
    let degraded = info();
    assert_eq!(degraded.code, Some(75), "{degraded:?}");
    let json: Value = serde_json::from_str(&degraded.stdout).unwrap();
    let rows = json["data"]["engines"].as_array().unwrap();
    assert_eq!(rows.iter().map(|row| &row["reachable"]).collect::<Vec<_>>(), [true, false]);

    fs::remove_file(lock).unwrap();
    wait::eventually("both replicas answer", || info().code == Some(0));
}
