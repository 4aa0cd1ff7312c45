//! Tests of the real program with Debian's etcd and PostgreSQL, and fake engines on two machines.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use hsm_hosts::{PostgresServer, Program, address, run, tool, wait};
use keycore_link::{
    Answer, Commit, CommitId, Content, FromEngine, FromLink, Head, Revision, VERSION, decode, frame,
};
use rustix::process::Signal;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

fn program() -> Command {
    Command::new(env!("CARGO_BIN_EXE_hsm-store-link"))
}

/// One etcd member, which is killed at the end of the test.
struct Etcd {
    _program: Program,
    _directory: TempDir,
    /// The `[etcd]` table for the link's configuration.
    table: String,
}

impl Etcd {
    fn start(flags: &[&str]) -> Self {
        let etcd = tool::require("etcd");
        let directory = tempfile::tempdir().unwrap();
        let [client, peer] = address::free();
        let [endpoint, peer] = [client, peer].map(|address| format!("http://{address}"));
        let mut command = Command::new(etcd);
        command
            .args(["--log-level=error", "--data-dir"])
            .arg(directory.path())
            .args(["--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("default={peer}")])
            .args(flags)
            .stderr(Stdio::null());
        let program = Program::start(&mut command);
        wait::until("etcd answers", TIMEOUT, || {
            let mut stream = TcpStream::connect(client).ok()?;
            stream.write_all(b"GET /health HTTP/1.0\r\n\r\n").ok()?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).ok()?;
            answer.contains("\"true\"").then_some(())
        });
        Self { _program: program, _directory: directory, table: etcd_table(&endpoint) }
    }
}

pub(crate) const FLAGS: [&str; 2] = ["--max-txn-ops=10000", "--max-request-bytes=8388608"];

/// A machine: a running link, and a directory for its engines' sockets.
pub(crate) struct Machine {
    directory: TempDir,
    config: PathBuf,
    pub(crate) link: Program,
}

impl Machine {
    pub(crate) fn start(store: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = config(directory.path(), store);
        let link = Program::start(program().args(["run", "--config"]).arg(&config));
        Self { directory, config, link }
    }

    /// Connects a fake engine whose local copy has the head `copy`.
    pub(crate) fn engine(&self, machine: Option<u16>, copy: Option<Head>) -> Engine {
        // Recreate the directory, as systemd does whenever the engines start.
        let sockets = self.directory.path().join("engines");
        let _may_be_missing = std::fs::remove_dir_all(&sockets);
        std::fs::create_dir(&sockets).unwrap();
        let listener = UnixListener::bind(sockets.join("link-0.sock")).unwrap();
        listener.set_nonblocking(true).unwrap();
        let (stream, _) = wait::until("the link connects", TIMEOUT, || listener.accept().ok());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut engine = Engine { stream, copy, deadline: Instant::now() + 3 * TIMEOUT };
        engine.send(&FromEngine::Hello {
            version: VERSION,
            machine: machine.map(|number| (number, CommitId([number as u8; 16]))),
            replica: 0,
            zone: None,
            address: None,
            stale_for_secs: 3600,
        });
        engine.send_have();
        engine
    }
}

/// Writes the configuration file of a machine.
fn config(directory: &Path, store: &str) -> PathBuf {
    let path = directory.join("link.toml");
    let text = format!("socket-dir = {:?}\n{store}\n", directory.join("engines"));
    std::fs::write(&path, text).unwrap();
    path
}

fn etcd_table(endpoint: &str) -> String {
    format!("[etcd]\nendpoints = [{endpoint:?}]")
}

pub(crate) fn postgres_table(hosts: &[String]) -> String {
    format!("[postgres]\nhosts = {hosts:?}")
}

/// Runs `check` until it exits with `code` and prints `expected`, since a busy store may time out.
/// Returns its output.
#[track_caller]
pub(crate) fn check(store: &str, code: i32, expected: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path(), store);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let checked = run(program().args(["check", "--config"]).arg(&config));
        let output = if code == 0 { &checked.stdout } else { &checked.stderr };
        if checked.code == Some(code) && output.contains(expected) {
            return output.clone();
        }
        assert!(Instant::now() < deadline, "{checked:?}");
    }
}

pub(crate) struct Engine {
    stream: UnixStream,
    copy: Option<Head>,
    /// Updates never stop, so waiting for a specific message needs its own deadline.
    deadline: Instant,
}

impl Engine {
    pub(crate) fn send(&mut self, message: &FromEngine) {
        self.stream.write_all(&frame(message).unwrap()).unwrap();
    }

    fn send_have(&mut self) {
        let applied = self.copy.map_or(Revision(0), |head| head.revision);
        self.send(&FromEngine::Have { copy: self.copy, applied });
    }

    pub(crate) fn receive(&mut self) -> FromLink {
        assert!(Instant::now() < self.deadline, "timed out waiting for a message");
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).unwrap();
        let mut message = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut message).unwrap();
        decode(&message).unwrap()
    }

    pub(crate) fn answer(&mut self, id: u64) -> Answer {
        loop {
            match self.receive() {
                FromLink::Answer { request, answer } if request == id => return answer,
                _ => {}
            }
        }
    }

    /// Waits for a warning that contains `expected`, or with `None`, until there is no warning.
    pub(crate) fn await_warning(&mut self, expected: Option<&str>) {
        let is_expected = |warnings: &[String]| match expected {
            Some(text) => warnings.iter().any(|warning| warning.contains(text)),
            None => warnings.is_empty(),
        };
        while !matches!(self.receive(), FromLink::Condition(condition)
            if is_expected(&condition.warnings))
        {}
    }

    /// Repeats a request with id 0 until it succeeds, since a busy store may be unreachable.
    fn retry(&mut self, request: &FromEngine) {
        wait::until("the request is done", TIMEOUT, || {
            self.send(request);
            (self.answer(0) == Answer::Done).then_some(())
        });
    }

    /// Waits for the update that contains this commit.
    fn catch_up_to(&mut self, head: Head) {
        while self.copy != Some(head) {
            if let FromLink::News { commits, .. } = self.receive()
                && let Some(last) = commits.last()
            {
                self.copy = Some(last.head);
            }
        }
        self.send_have();
    }
}

fn commit(base: Head) -> Commit {
    let revision = base.revision.next();
    let mut id = [0; 16];
    id[..8].copy_from_slice(&revision.0.to_be_bytes());
    Commit {
        before: base.id,
        head: Head { revision, id: CommitId(id) },
        machine: 0,
        content: Content::Changes(Vec::new()),
        mac: [0; 32],
    }
}

#[test]
#[ignore = "needs etcd"]
fn commits_reach_the_other_machine_through_etcd() {
    let etcd = Etcd::start(&FLAGS);
    commits_reach(&Machine::start(&etcd.table), &Machine::start(&etcd.table));
}

/// One sandboxed link connects through the Unix socket, and the other through TCP.
#[test]
#[ignore = "needs postgresql"]
fn commits_reach_the_other_machine_through_postgres() {
    let server = PostgresServer::primary();
    let hosts = [server.socket(), server.address().to_string()];
    let [one, other] = hosts.map(|host| Machine::start(&postgres_table(&[host])));
    commits_reach(&one, &other);
}

fn commits_reach(one: &Machine, other: &Machine) {
    let mut writer = one.engine(Some(0), None);
    while !matches!(writer.receive(), FromLink::News { head: None, .. }) {}
    let first = commit(Head { revision: Revision(0), id: CommitId([0; 16]) });
    writer.retry(&FromEngine::Publish { request: 0, first: true, records: Vec::new() });
    writer.retry(&FromEngine::EndPublish { request: 0, commit: first.clone() });
    let mut head = first.head;
    let mut reader = other.engine(Some(1), Some(head));
    let mut latencies = Vec::new();
    for _ in 0..100 {
        let next = commit(head);
        head = next.head;
        let started_at = Instant::now();
        writer.retry(&FromEngine::Commit { request: 0, commit: next });
        reader.catch_up_to(head);
        latencies.push(started_at.elapsed());
        writer.copy = Some(head);
        writer.send_have();
    }
    latencies.sort();
    println!("median {:?}, 90 of 100 {:?}, all {:?}", latencies[50], latencies[90], latencies[99]);
}

#[test]
#[ignore = "needs etcd"]
fn the_program_stops_on_sigterm_and_resumes_after_a_restart() {
    let etcd = Etcd::start(&FLAGS);
    let mut machine = Machine::start(&etcd.table);
    let mut engine = machine.engine(None, None);
    while !matches!(engine.receive(), FromLink::News { head: None, .. }) {}
    machine.link.signal(Signal::TERM);
    assert_eq!(machine.link.wait(TIMEOUT), Some(0));
    machine.link = Program::start(program().args(["run", "--config"]).arg(&machine.config));
    let mut engine = machine.engine(None, None);
    while !matches!(engine.receive(), FromLink::News { head: None, .. }) {}
    // Replace the socket directory that existed when the link started.
    drop(engine);
    let mut engine = machine.engine(None, None);
    while !matches!(engine.receive(), FromLink::News { head: None, .. }) {}
}

#[test]
#[ignore = "needs etcd"]
fn check_reports_configuration_and_etcd_problems() {
    check("[etcd]\nendpoint = []", 64, "line 3: unknown key `endpoint`");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("http://{}", silent.local_addr().unwrap());
    check(&etcd_table(&silent), 70, "etcd does not answer");
    let etcd = Etcd::start(&FLAGS[..1]);
    check(&etcd.table, 70, FLAGS[1]);
    let etcd = Etcd::start(&FLAGS);
    let output = check(&etcd.table, 0, "no cluster");
    assert!(
        output.ends_with("link.toml: ok\n") && output.contains("engines does not exist"),
        "{output}"
    );
    let unrelated = Etcd::start(&FLAGS);
    let both = format!("{}, {}", etcd.table.trim_end_matches(']'), &unrelated.table[20..]);
    check(&both, 70, "not members of one etcd cluster");
}

#[test]
#[ignore = "needs postgresql"]
fn check_warns_if_postgres_can_lose_commits() {
    let mut primary = PostgresServer::primary();
    check(&postgres_table(&[primary.address().to_string()]), 0, "warning: without TLS");
    let primary_only = postgres_table(&[primary.socket()]);
    check(&primary_only, 0, "because it has no synchronous standby");
    let mut standby = primary.synchronous_standby();
    let both = postgres_table(&[standby.socket(), primary.socket()]);
    let output = check(&both, 0, "it is a standby");
    assert!(
        !output.contains("warning") && output.contains("PostgreSQL has no cluster"),
        "{output}"
    );
    primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'");
    primary.sql("SELECT pg_reload_conf()");
    check(&both, 0, "list the standbys by name");
    primary.sql("ALTER ROLE hsm SET synchronous_commit = local");
    check(&both, 0, "because synchronous_commit is local");
    assert_eq!(primary.sql("SELECT to_regclass('hsm_head')"), "", "check must not create tables");
    standby.promote();
    check(&both, 70, "stop the old primary");
    primary.stop();
    check(&primary_only, 70, "no PostgreSQL primary responds");
    standby.restart_with("fsync = off");
    check(&both, 0, "because fsync is off");
}

#[test]
#[ignore = "needs postgresql"]
fn check_ignores_warnings_at_the_postgres_login() {
    let server = PostgresServer::primary();
    // Each of these makes every login warn.
    server.sql("ALTER ROLE hsm SET default_text_search_config = 'missing'");
    server.sql("UPDATE pg_database SET datcollversion = '0.1' WHERE datname = 'hsm'");
    check(&postgres_table(&[server.socket()]), 0, "because it has no synchronous standby");
}

#[test]
#[ignore = "needs postgresql"]
fn check_reports_missing_postgres_privileges() {
    let server = PostgresServer::primary();
    server.sql("CREATE ROLE link LOGIN; REVOKE CREATE ON SCHEMA public FROM public");
    let table = postgres_table(&[server.socket()]) + "\nuser = 'link'";
    check(&table, 70, "may not create the tables");
    server.sql(include_str!("../../src/postgres/tables.sql"));
    let output = check(&table, 70, "may not change the tables");
    server.sql(&output[output.find("GRANT").unwrap()..]);
    check(&table, 0, "has no cluster");

    let file = tempfile::NamedTempFile::new().unwrap();
    let table = format!("{table}\npassword-file = {:?}", file.path());
    check(&table, 70, "it contains no password");
    file.as_file().set_permissions(PermissionsExt::from_mode(0o644)).unwrap();
    check(&table, 70, "chmod 600");
}
