//! Start-up and logging of `hsm-kms`. These tests need no engine.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{Program, binary, wait};

const TIMEOUT: Duration = Duration::from_secs(60);

const UNSIGNED_REQUEST: &[u8] =
    b"POST / HTTP/1.0\r\nX-Amz-Target: TrentService.ListKeys\r\nContent-Length: 2\r\n\r\n{}";

#[test]
fn suppressed_warnings_are_counted() {
    let directory = tempfile::tempdir().unwrap();
    let _gateway = start(directory.path());
    let mut sent = 0;
    wait::until("a warning reports suppressed lines", TIMEOUT, || {
        let mut stream = UnixStream::connect(directory.path().join("kms.sock")).unwrap();
        stream.write_all(UNSIGNED_REQUEST).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
        sent += 1;
        let log = fs::read_to_string(directory.path().join("log")).unwrap();
        let counts: Vec<u64> = log
            .lines()
            .filter(|line| line.contains("request unauthenticated"))
            .map(|line| line.rsplit_once(" more=").unwrap().1.parse().unwrap())
            .collect();
        // If the last request was logged, each request has its own line or is counted in one.
        let total: u64 = counts.iter().map(|suppressed| 1 + suppressed).sum();
        (total == sent && counts.iter().any(|&suppressed| suppressed > 0)).then_some(())
    });
}

/// Starts a gateway, and waits until it reports readiness to an abstract socket.
fn start(directory: &Path) -> Program {
    let name = format!("hsm-kms-test-{}", std::process::id());
    let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let config = directory.join("kms.toml");
    fs::write(&config, "listen = ['unix:kms.sock']\n[hsm]\nengines = ['run']\n").unwrap();
    let mut command = Command::new(binary("hsm-kms"));
    command.args(["run", "--config"]).arg(config).env("NOTIFY_SOCKET", format!("@{name}"));
    let gateway = Program::start(command.stderr(File::create(directory.join("log")).unwrap()));
    let mut message = [0; 32];
    let length = manager.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
    gateway
}
