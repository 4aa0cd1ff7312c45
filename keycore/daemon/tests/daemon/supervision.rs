//! The supervisor and its replicas start and stop together.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use hsm_hosts::engines::{EngineDirectory, Unseal};
use hsm_hosts::wait;
use keycore_client::blocking::Client;
use keycore_wire::{ClusterInfo, InitializeCluster};
use rustix::process::Signal;

use crate::fixture::{Daemon, await_gone, send_signal};

fn replicas(daemon: &Daemon) -> [u32; 2] {
    [0, 1].map(|index| daemon.replica_pid(index).unwrap())
}

fn assert_cleaned_up(daemon: &Daemon) {
    for name in ["engine-0.sock", "engine-0.pid", "engine-1.sock", "engine-1.pid", "supervisor.pid"]
    {
        assert!(!daemon.env().path("run").join(name).exists(), "{name} is left");
    }
}

#[test]
fn eof_on_standard_input_stops_all_processes() {
    let mut daemon = Daemon::start("");
    let pids = replicas(&daemon);
    for index in [0, 1] {
        daemon.connect(index).greet().ping();
    }
    daemon.close_stdin();
    assert_eq!(daemon.await_exit().code(), Some(0));
    pids.into_iter().for_each(await_gone);
    assert_cleaned_up(&daemon);
}

#[test]
fn signals_stop_all_processes() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut daemon = Daemon::start("");
        let pids = replicas(&daemon);
        let idle = daemon.connect(0).greet();
        send_signal(daemon.pid(), signal);
        assert_eq!(daemon.await_exit().code(), Some(0));
        pids.into_iter().for_each(await_gone);
        assert_cleaned_up(&daemon);
        assert!(idle.sees_disconnect());
    }
}

#[test]
fn sighup_reloads_the_replicas_one_at_a_time() {
    let daemon = Daemon::start("");
    let before = replicas(&daemon);
    let good = std::fs::read_to_string(daemon.env().config()).unwrap();
    for (text, reason) in [
        ("replicas = 'many'", "expected a whole number"),
        ("replicas = 3", "requires a restart"),
        ("unseal-file = '/no/unseal'", "/no/unseal"),
    ] {
        let others = good.lines().filter(|line| !line.starts_with(text.split(' ').next().unwrap()));
        let changed: Vec<_> = others.chain([text]).collect();
        std::fs::write(daemon.env().config(), changed.join("\n")).unwrap();
        send_signal(daemon.pid(), Signal::HUP);
        daemon.await_log(reason);
    }
    assert_eq!(replicas(&daemon), before);

    // SIGHUP to a single replica has no effect.
    send_signal(before[1], Signal::HUP);
    daemon.await_log("SIGHUP does nothing here");

    std::fs::write(daemon.env().config(), format!("{good}zone = 'hall-3'\n")).unwrap();
    send_signal(daemon.pid(), Signal::HUP);
    daemon.await_replica(0, Some(before[0]));
    daemon.await_replica(1, Some(before[1]));
    for index in [0, 1] {
        let info = daemon.connect(index).greet().call(&ClusterInfo).unwrap();
        assert_eq!(info.zone.unwrap().as_str(), "hall-3");
    }
}

#[test]
fn a_killed_replica_comes_back_while_the_other_serves() {
    let daemon = Daemon::start("");
    let mut other = daemon.connect(1).greet();
    let mut pid = daemon.replica_pid(0).unwrap();
    for _ in 0..3 {
        send_signal(pid, Signal::KILL);
        other.ping();
        pid = daemon.await_replica(0, Some(pid));
    }
    daemon.await_log("signal 9 (SIGKILL)");
    daemon.connect(0).greet().ping();
    other.ping();
}

#[test]
#[ignore = "slow"]
fn a_silent_replica_is_replaced_only_if_that_helps() {
    let [frozen, paused, without_secret, mut custodians] = [(); 4].map(|()| Daemon::start(""));
    custodians.close_stdin();
    custodians.await_exit();
    let directory = EngineDirectory::new(&custodians.env().path(""));
    directory.configure(Unseal::Custodians, "").unwrap();
    custodians.restart();
    std::fs::remove_file(without_secret.env().path("unseal")).unwrap();
    let machine = [paused.pid(), replicas(&paused)[0], replicas(&paused)[1]];
    machine.iter().for_each(|&pid| send_signal(pid, Signal::STOP));
    let [replaced, kept @ ..] = [&frozen, &without_secret, &custodians].map(|daemon| {
        let pid = daemon.await_replica(1, None);
        send_signal(pid, Signal::STOP);
        pid
    });
    let healthy = replicas(&frozen)[0];
    send_signal(frozen.pid(), Signal::HUP);
    wait::eventually("the reload continues", || frozen.replica_pid(0) != Some(healthy));
    assert_ne!(frozen.replica_pid(1), Some(replaced), "the last working replica was stopped");
    frozen.await_log("has not answered for 30 s");

    // The supervisor wakes up first.
    send_signal(machine[0], Signal::CONT);
    paused.await_log("engine does not answer");
    machine.iter().for_each(|&pid| send_signal(pid, Signal::CONT));
    for (daemon, pid) in [(&without_secret, kept[0]), (&custodians, kept[1]), (&paused, machine[2])]
    {
        daemon.await_log("over: engine does not answer");
        daemon.connect(1).greet().ping();
        assert_eq!(daemon.replica_pid(1), Some(pid));
    }
}

#[test]
#[ignore = "needs privileged, strace"]
fn a_replica_whose_commit_hangs_is_replaced_although_it_answers() {
    let daemon = Daemon::start("session-lifetime = '60s'");
    let [pid, other] = replicas(&daemon);
    let log = daemon.env().path("strace");
    let mut strace = std::process::Command::new(hsm_hosts::tool::require("strace"));
    strace.args(["-f", "-p", &pid.to_string(), "--inject=pwrite64:delay_enter=200s", "-P"]);
    strace.arg(daemon.env().path("state/store.db-wal"));
    let tracer = hsm_hosts::Program::start(strace.stderr(std::fs::File::create(&log).unwrap()));
    wait::eventually("strace attaches", || {
        std::fs::read_to_string(&log).unwrap().contains("attached")
    });
    let endpoint = keycore_client::Endpoint::Unix(daemon.socket(0));
    let mut client = Client::connect(&[endpoint], Duration::from_secs(5)).unwrap();
    assert!(client.call(&InitializeCluster).is_err());
    daemon.connect(0).greet().ping();
    wait::eventually("the replica is killed", || daemon.env().log().contains("replacing it"));
    drop(tracer);
    daemon.await_replica(0, Some(pid));
    daemon.connect(1).greet().call(&InitializeCluster).unwrap();
    assert_eq!(daemon.replica_pid(1), Some(other));
}

#[test]
fn a_restarted_replica_knows_of_the_others_and_has_their_priority() {
    let is_restart = |pid: u32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap();
        line.split(|&byte| byte == 0).any(|argument| argument == b"--give-way")
    };
    // The priority of the main thread, which runs the event loop.
    let priority = |pid: u32| {
        let pid = rustix::process::Pid::from_raw(pid.cast_signed());
        rustix::process::getpriority_process(pid).unwrap()
    };
    let daemon = Daemon::start("");
    let [first, other] = replicas(&daemon);
    assert!(
        !is_restart(first) && !is_restart(other),
        "the first replicas verify their logs before they serve"
    );
    send_signal(first, Signal::KILL);
    let next = daemon.await_replica(0, Some(first));
    assert!(is_restart(next));
    assert_eq!(priority(next), priority(other), "the event loop has normal priority");
}

#[test]
fn a_replica_that_exits_cleanly_is_restarted() {
    let daemon = Daemon::start("replicas = 1");
    let pid = daemon.replica_pid(0).unwrap();
    send_signal(pid, Signal::TERM);
    daemon.await_replica(0, Some(pid));
    daemon.await_log("exit status 0");
}

#[test]
fn no_replica_outlives_a_killed_supervisor_not_even_a_stopped_one() {
    let mut daemon = Daemon::start("");
    let pids = replicas(&daemon);
    send_signal(pids[1], Signal::STOP);
    send_signal(daemon.pid(), Signal::KILL);
    assert!(!daemon.await_exit().success());
    pids.into_iter().for_each(await_gone);
}

#[test]
fn a_new_supervisor_takes_over_from_a_killed_one() {
    let mut daemon = Daemon::start("");
    let before = replicas(&daemon);
    send_signal(daemon.pid(), Signal::KILL);
    daemon.await_exit();
    daemon.restart();
    for index in [0, 1] {
        daemon.await_replica(index, Some(before[usize::from(index)]));
        daemon.connect(index).greet().ping();
    }
}

#[test]
fn readiness_is_reported_to_an_abstract_socket() {
    let name = format!("hsm-engine-test-{}", std::process::id());
    let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let _daemon = Daemon::start_under(&["env", &format!("NOTIFY_SOCKET=@{name}")], "replicas = 1");
    let mut message = [0; 32];
    let length = manager.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
}
