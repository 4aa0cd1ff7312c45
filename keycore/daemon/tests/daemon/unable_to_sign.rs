//! Replicas that answer, but can't sign.

use std::fs;
use std::process::Command;

use hsm_hosts::{Program, tool, wait};
use keycore_wire::InitializeCluster;
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};

use crate::fixture::{Daemon, send_signal};

fn start() -> Daemon {
    start_with("")
}

fn start_with(config: &str) -> Daemon {
    Daemon::start_under(&["sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh"], config)
}

/// Makes the writes of a replica's process fail, and returns its id.
fn break_audit_log(daemon: &Daemon, index: u16) -> u32 {
    let pid = daemon.await_replica(index, None);
    limit_file_size(pid, Some(1));
    daemon.connect(index).greet().call(&InitializeCluster).unwrap_err();
    await_check(daemon, &format!("replica {index} can't sign"));
    pid
}

fn limit_file_size(pid: u32, current: Option<u64>) {
    let limit = Rlimit { current, maximum: None };
    prlimit(Pid::from_raw(pid.cast_signed()), Resource::Fsize, limit).unwrap();
}

/// Delays each wait of replica 0's workers.
fn delay_workers(daemon: &Daemon, delay: &str) -> Program {
    let mut strace = Command::new(tool::require("strace"));
    strace.args(["-qo", "/dev/null", &format!("--inject=futex:delay_enter={delay}")]);
    for task in fs::read_dir(format!("/proc/{}/task", daemon.replica_pid(0).unwrap())).unwrap() {
        let task = task.unwrap();
        if fs::read_to_string(task.path().join("comm")).is_ok_and(|it| it.starts_with("worker-")) {
            strace.arg("-p").arg(task.file_name());
        }
    }
    Program::start(&mut strace)
}

fn await_check(daemon: &Daemon, text: &str) {
    wait::eventually(text, || daemon.env().run(&["check"]).1.contains(text));
}

fn await_log(daemon: &Daemon, text: &str) {
    wait::eventually(text, || daemon.env().log().contains(text));
}

#[test]
fn reloads_and_upgrades_restart_the_broken_replica_first() {
    for signal in [Signal::HUP, Signal::USR2] {
        let daemon = start();
        let signer = daemon.await_replica(0, None);
        let broken = break_audit_log(&daemon, 1);
        send_signal(daemon.pid(), signal);
        wait::eventually("the signer stops", || daemon.replica_pid(0) != Some(signer));
        assert!(daemon.replica_pid(1).is_some_and(|pid| pid != broken));
    }
}

#[test]
#[ignore = "slow"]
fn a_broken_replica_is_restarted_once_unless_all_are_broken() {
    let [one, all] = [start(), start()];
    let kept = [0, 1].map(|index| break_audit_log(&all, index));
    let signer = one.replica_pid(0);
    let first = break_audit_log(&one, 1);
    await_log(&one, "engine can't sign; restarting it");
    one.await_replica(1, Some(first));
    let second = break_audit_log(&one, 1);
    await_log(&one, "its last restart did not help");
    assert_eq!([one.replica_pid(0), one.replica_pid(1)], [signer, Some(second)]);

    await_log(&all, "share the cause");
    kept.iter().for_each(|&pid| limit_file_size(pid, None));
    await_log(&all, "over: engine can't sign");
    assert_eq!([0, 1].map(|index| all.replica_pid(index)), kept.map(Some));
}

#[test]
#[ignore = "needs privileged, strace"]
fn hanging_workers_cause_a_restart_and_slow_ones_do_not() {
    let [slow, hanging] = [start(), start()];
    let [kept, replaced] = [&slow, &hanging].map(|daemon| daemon.replica_pid(0));
    let _tracer = delay_workers(&slow, "4s");
    let tracer = delay_workers(&hanging, "300s");
    await_check(&hanging, "replica 0 can't sign: this engine's worker threads hang");
    await_log(&hanging, "engine can't sign; restarting it");
    drop(tracer);
    hanging.await_replica(0, replaced);
    assert_eq!(slow.replica_pid(0), kept);
    assert!(!slow.env().log().contains("can't sign"));
}

#[test]
#[ignore = "slow"]
fn a_reload_pauses_while_the_restarted_replica_cannot_sign() {
    // The reload waits for the device's link, and then for the frozen replica.
    let daemon = start_with("[[device]]\nname = 'absent'");
    let [first, signer] = [0, 1].map(|index| daemon.await_replica(index, None));
    std::thread::scope(|scope| {
        let reload = scope.spawn(|| daemon.env().run(&["reload"]));
        daemon.await_replica(0, Some(first));
        send_signal(signer, Signal::STOP);
        break_audit_log(&daemon, 0);
        send_signal(signer, Signal::CONT);
        let (code, output) = reload.join().unwrap();
        assert!(code != Some(0) && output.contains("the reload is paused"), "{output}");
    });
    wait::eventually("the reload continues", || daemon.replica_pid(1) != Some(signer));
    assert!(daemon.env().log().contains("engine can't sign; restarting it"));
}
