//! Start-up of the program. These tests need no shared store.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hsm_hosts::Program;
use rustix::fs::{CWD, Mode, mkfifoat};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn notifies_an_abstract_socket_and_is_locked_down() {
    let directory = tempfile::tempdir().unwrap();
    let name = format!("hsm-store-link-test-{}", std::process::id());
    let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let store = TcpListener::bind("127.0.0.1:0").unwrap();
    let table = format!("[etcd]\nendpoints = ['http://{}']", store.local_addr().unwrap());
    let mut command = command("run", directory.path(), &table);
    let link = Program::start(command.env("NOTIFY_SOCKET", format!("@{name}")));

    let mut message = [0; 32];
    let length = manager.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");

    let path = format!("/proc/{}/limits", link.pid().as_raw_pid());
    let limits = fs::read_to_string(&path).unwrap();
    let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).unwrap();
    assert_eq!(core.split_whitespace().collect::<Vec<_>>(), ["0", "0", "bytes"]);
    // The files of a process that is not dumpable belong to root.
    let user = rustix::process::geteuid();
    assert!(user.is_root() || fs::metadata(&path).unwrap().uid() != user.as_raw());
}

#[test]
fn fifo_as_a_password_file_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let fifo = directory.path().join("password");
    mkfifoat(CWD, &fifo, Mode::RUSR | Mode::WUSR).unwrap();
    let store = TcpListener::bind("127.0.0.1:0").unwrap();
    let host = store.local_addr().unwrap();
    let table = format!("[postgres]\nhosts = ['{host}']\npassword-file = {fifo:?}");
    let log = directory.path().join("stderr");
    let mut command = command("check", directory.path(), &table);
    let code = Program::start(command.stderr(File::create(&log).unwrap())).wait(TIMEOUT);
    let message = fs::read_to_string(log).unwrap();
    assert_eq!(code, Some(70), "{message}");
    assert!(message.contains("password: it is not a regular file"), "{message}");
}

/// Writes a configuration with the table `store`, and returns a command that uses it.
fn command(subcommand: &str, directory: &Path, store: &str) -> Command {
    let config = directory.join("link.toml");
    fs::write(&config, format!("socket-dir = {:?}\n{store}\n", directory.join("engines"))).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_hsm-store-link"));
    command.args([subcommand, "--config"]).arg(config);
    command
}
