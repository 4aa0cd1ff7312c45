//! Each case runs in its own process: the test binary re-executes itself, confines itself and makes
//! one attempt.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::Command;

use super::*;

const ATTEMPT_VAR: &str = "HSM_STORE_LINK_SANDBOX_ATTEMPT";
const SOCKETS_VAR: &str = "HSM_STORE_LINK_SANDBOX_SOCKETS";
const PORTS_VAR: &str = "HSM_STORE_LINK_SANDBOX_PORTS";

/// How an attempt ended.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Succeeded,
    Failed,
    /// Killed by SIGSYS.
    Killed,
}

/// An attempt. Its arguments are the engines' directory and two ports: etcd's, and another one.
type Attempt = fn(&Path, [u16; 2]) -> io::Result<()>;

const ATTEMPTS: &[(&str, Outcome, Attempt)] = &[
    ("connect to an engine", Outcome::Succeeded, |sockets, _| {
        std::fs::read_dir(sockets)?;
        UnixStream::connect(sockets.join("link-0.sock")).map(drop)
    }),
    ("connect to etcd", Outcome::Succeeded, |_, [etcd, _]| {
        TcpStream::connect(("127.0.0.1", etcd)).map(drop)
    }),
    ("connect to another port", Outcome::Failed, |_, [_, other]| {
        TcpStream::connect(("127.0.0.1", other)).map(drop)
    }),
    ("read /etc/passwd", Outcome::Failed, |_, _| std::fs::read("/etc/passwd").map(drop)),
    ("read a sibling of an allowed but missing file", Outcome::Failed, |sockets, _| {
        std::fs::read(sockets.join("other")).map(drop)
    }),
    ("write into the engines' directory", Outcome::Failed, |sockets, _| {
        std::fs::write(sockets.join("link-1.sock"), "")
    }),
    ("exec another program", Outcome::Killed, |_, _| Err(Command::new("/bin/true").exec())),
    ("listen", Outcome::Failed, |_, _| TcpListener::bind("127.0.0.1:0").map(drop)),
];

/// Confines this process and makes the attempt named in the environment.
#[test]
#[ignore = "helper"]
fn attempt() {
    let [Ok(number), Ok(sockets), Ok(ports)] =
        [ATTEMPT_VAR, SOCKETS_VAR, PORTS_VAR].map(std::env::var)
    else {
        panic!("another test starts this one")
    };
    let ports: Vec<u16> = ports.split(' ').map(|port| port.parse().unwrap()).collect();
    let text =
        format!("socket-dir = '{sockets}'\n[etcd]\nendpoints = ['http://127.0.0.1:{}']", ports[0]);
    let mut policy = Policy::new(&Config::parse(&text).unwrap());
    policy.read.push(Path::new(&sockets).join("missing"));
    confine_files(&policy).unwrap();
    confine_system_calls().unwrap();
    let (_, _, attempt) = ATTEMPTS[number.parse::<usize>().unwrap()];
    let outcome = attempt(Path::new(&sockets), [ports[0], ports[1]]);
    std::process::exit(if outcome.is_ok() { 0 } else { 1 });
}

#[test]
fn the_sandbox_allows_only_required_operations() {
    let directory = tempfile::tempdir().unwrap();
    let _engine = UnixListener::bind(directory.path().join("link-0.sock")).unwrap();
    std::fs::write(directory.path().join("other"), "").unwrap();
    let servers = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [etcd, other] = servers.each_ref().map(|server| server.local_addr().unwrap().port());
    for (number, (name, expected, _)) in ATTEMPTS.iter().enumerate() {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", "sandbox::tests::attempt", "--nocapture"])
            .env(ATTEMPT_VAR, number.to_string())
            .env(SOCKETS_VAR, directory.path())
            .env(PORTS_VAR, format!("{etcd} {other}"))
            .output()
            .unwrap();
        let outcome = match (output.status.code(), output.status.signal()) {
            (Some(0), _) => Outcome::Succeeded,
            (Some(1), _) => Outcome::Failed,
            (_, Some(libc::SIGSYS)) => Outcome::Killed,
            _ => panic!("{name}: {output:?}"),
        };
        assert_eq!(&outcome, expected, "{name}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn host_names_allow_the_resolver_files_and_port() {
    let policy = |host| {
        Policy::new(&Config::parse(&format!("[etcd]\nendpoints = ['http://{host}:7']")).unwrap())
    };
    assert_eq!(policy("10.0.0.1").ports, [7]);
    assert_eq!(policy("[::1]").read.len(), 2);
    assert_eq!(policy("etcd.example.org").ports, [7, 53]);
    assert!(policy("etcd.example.org").read.contains(&"/etc".into()));
}

#[test]
fn each_host_of_postgres_has_its_port() {
    let ports = |hosts| {
        Policy::new(&Config::parse(&format!("[postgres]\nhosts = [{hosts}]")).unwrap()).ports
    };
    assert!(ports("'/run/postgresql'").is_empty());
    assert_eq!(ports("'10.0.0.1', 'db.example.org:7'"), [5432, 7, 53]);
}
