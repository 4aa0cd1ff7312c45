//! Tests of finding and signalling engine processes.

use std::path::Path;
use std::process::Child;

use super::*;
use crate::drill::tests::{FakeEngine, spawn};

fn state_of(pid: i32) -> char {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.rsplit(')').next().unwrap().trim_start().chars().next().unwrap()
}

fn write_pid(state_dir: &Path, text: &str) {
    std::fs::create_dir_all(state_dir.join("run")).unwrap();
    std::fs::write(state_dir.join("run/engine-0.pid"), text).unwrap();
}

fn pid(child: &Child) -> String {
    format!("{}\n", child.id())
}

#[test]
fn only_a_live_engine_process_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let replica = Replica::new(directory.path(), 0);
    assert!(matches!(replica.process(), Err(ReplicaError::PidFile { .. })));
    for garbage in ["", "x", "-5", "0", "1", "99999999999"] {
        write_pid(directory.path(), garbage);
        assert!(matches!(replica.process(), Err(ReplicaError::NoPid { .. })), "{garbage}");
    }
    let mut other = std::process::Command::new("sleep").arg("60").spawn().unwrap();
    write_pid(directory.path(), &pid(&other));
    let refused = replica.process();
    assert!(
        matches!(&refused, Err(ReplicaError::NotAnEngine { name, .. }) if name == "sleep"),
        "{refused:?}"
    );
    other.kill().unwrap();
    // A zombie is not an engine, and neither is a process that no longer exists.
    assert!(other.try_wait().is_ok());
    other.wait().unwrap();
    assert!(matches!(replica.process(), Err(ReplicaError::Gone { .. })));
    let mut engine = spawn(directory.path());
    write_pid(directory.path(), &pid(&engine));
    assert_eq!(replica.process().unwrap().pid(), i32::try_from(engine.id()).unwrap());
    engine.kill().unwrap();
    engine.wait().unwrap();
}

#[test]
fn a_frozen_engine_is_resumed_on_drop() {
    let engine = FakeEngine::start();
    let process = engine.replica().process().unwrap();
    let pid = process.pid();
    let frozen = process.freeze().unwrap();
    let deadline = Instant::now() + Duration::from_secs(5);
    while state_of(pid) != 'T' {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
    drop(frozen);
    while state_of(pid) == 'T' {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
}

#[tokio::test]
async fn restart_is_detected_when_a_new_process_accepts() {
    let engine = FakeEngine::start();
    let replica = engine.replica();
    let pid = replica.process().unwrap().pid();
    let short_deadline = || Instant::now() + Duration::from_millis(30);
    assert_eq!(replica.wait_for_restart(pid, short_deadline()).await, None, "the PID is unchanged");
    assert_eq!(replica.wait_for_restart(pid + 1, short_deadline()).await, Some(pid));
    std::fs::remove_file(engine.socket()).unwrap();
    assert_eq!(
        replica.wait_for_restart(pid + 1, short_deadline()).await,
        None,
        "the socket is missing"
    );
}

#[test]
fn a_listener_that_is_not_an_engine_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("engine-0.sock");
    let replica = Replica::listening_at(&socket, 0);
    let no_listener = replica.process();
    assert!(matches!(no_listener, Err(ReplicaError::Socket { .. })), "{no_listener:?}");
    // This test listens at the socket, but is not an engine.
    let _listening = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let refused = replica.process();
    let own_pid = i32::try_from(std::process::id()).unwrap();
    assert!(
        matches!(&refused, Err(ReplicaError::OtherListens { pid, .. }) if *pid == own_pid),
        "{refused:?}"
    );
}

/// The environment variable that passes the socket path to the helper test below.
const SOCKET_ENV_VAR: &str = "HSM_TEST_SOCKET_OF_ANOTHER_CONTAINER";

/// Looks for the engine from inside another container.
#[test]
#[ignore = "helper"]
fn find_engine_from_another_container() {
    let socket = std::env::var_os(SOCKET_ENV_VAR).expect("another test starts this one");
    let refused = Replica::listening_at(Path::new(&socket), 0).process();
    assert!(matches!(refused, Err(ReplicaError::Elsewhere { .. })), "{refused:?}");
}

#[test]
#[ignore = "needs namespaces"]
fn an_engine_in_another_container_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("engine-0.sock");
    let _listening = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let run = |flags: &[&str], program: &Path, arguments: &[&str]| {
        let mut command = std::process::Command::new("unshare");
        command.args(flags).args(["--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.arg(program).args(arguments).env(SOCKET_ENV_VAR, &socket).output()
    };
    let flag_sets: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];
    let allowed = flag_sets.into_iter().find(|flags| {
        run(flags, Path::new("true"), &[]).is_ok_and(|output| output.status.success())
    });
    let flags = allowed.expect("permission to create a PID namespace");
    let test = "drill::replica::tests::find_engine_from_another_container";
    let output =
        run(flags, &std::env::current_exe().unwrap(), &["--ignored", "--exact", test]).unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
}

#[test]
fn a_replica_is_recognized_by_its_comm() {
    for comm in ["hsm-engine", "hsm-engine-0", "hsm-engine-63"] {
        assert_eq!(program_in_comm(comm), PROGRAM);
    }
    for comm in ["sleep", "worker-0", "hsm-engine-", "hsm-engine-x"] {
        assert_eq!(program_in_comm(comm), comm);
    }
}
