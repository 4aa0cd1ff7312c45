//! SIGUSR2 makes the supervisor restart its replicas from a newly installed executable.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use rustix::thread::{CapabilitySet, capabilities};
use tempfile::TempDir;

use crate::fixture::{Daemon, send_signal};

const ENGINE: &str = env!("CARGO_BIN_EXE_hsm-engine");

/// Puts a new file in place of the old one, as package managers do.
fn install(program: &str, file: &Path) {
    assert!(Command::new("install").arg(program).arg(file).status().unwrap().success());
}

fn start_from_a_copy() -> (TempDir, PathBuf, Daemon) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("hsm-engine");
    install(ENGINE, &file);
    let wrapper = ["sh", "-c", r#"shift; exec "$0" "$@""#, file.to_str().unwrap()];
    let daemon = Daemon::start_under(&wrapper, "");
    (directory, file, daemon)
}

#[test]
fn replicas_change_to_the_new_program_and_keep_it() {
    let (_directory, file, daemon) = start_from_a_copy();
    let before = [0, 1].map(|index| (index, daemon.replica_pid(index)));
    install(ENGINE, &file);
    send_signal(daemon.pid(), Signal::USR2);
    let [first, _] = before.map(|(index, pid)| daemon.await_replica(index, pid));
    daemon.await_log("all engines run the new program");
    // Engines are not dumpable, so reading `/proc/PID/exe` needs a capability that root lacks in
    // most containers.
    if capabilities(None).unwrap().effective.contains(CapabilitySet::SYS_PTRACE) {
        assert_eq!(fs::read_link(format!("/proc/{first}/exe")).unwrap(), file);
    }

    fs::remove_file(&file).unwrap();
    send_signal(first, Signal::KILL);
    daemon.await_replica(0, Some(first));
}

#[test]
fn a_broken_new_program_leaves_the_engines_running() {
    let (_directory, file, daemon) = start_from_a_copy();
    let before = [0, 1].map(|index| daemon.replica_pid(index));
    fs::remove_file(&file).unwrap();
    send_signal(daemon.pid(), Signal::USR2);
    daemon.await_log("No such file");
    install("/bin/false", &file);
    send_signal(daemon.pid(), Signal::USR2);
    daemon.await_log("its check failed (exit status: 1)");
    assert_eq!([0, 1].map(|index| daemon.replica_pid(index)), before);

    // This executable passes the check, but never becomes ready.
    install("/bin/true", &file);
    send_signal(daemon.pid(), Signal::USR2);
    daemon.await_log("the new program did not start");
    daemon.await_replica(0, before[0]);
    assert_eq!(daemon.replica_pid(1), before[1]);
}
