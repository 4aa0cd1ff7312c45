//! Real engines, links and etcd on the loopback interface, for tests that restore or exchange their
//! files. Needs no privileges, but can't partition the network.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_e2e::writers::{Rng, random_idempotency_key};
use hsm_e2e::{
    CommandOutput, PostgresServer, Program, address, binary, run, tool, wait, write_private,
};
use hsm_hosts::PASSWORD;
use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Error, Identity};
use keycore_wire::{
    Attributes, DeleteKey, GenerateKey, KeyAlgorithm, KeyId, KeyTemplate, Operation, Sign,
    SignatureScheme,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// A server that links can use as their shared store.
pub(crate) trait Store {
    /// Returns its table in `link.toml`.
    fn table(&self) -> String;
}

impl Store for Etcd {
    fn table(&self) -> String {
        format!("[etcd]\nendpoints = [{:?}]", self.url())
    }
}

impl Store for PostgresServer {
    fn table(&self) -> String {
        format!("[postgres]\nhosts = [{:?}]", self.socket())
    }
}

/// A single-member etcd.
pub(crate) struct Etcd {
    program: Option<Program>,
    directory: TempDir,
    addresses: [SocketAddr; 2],
    flags: Vec<&'static str>,
}

impl Etcd {
    pub(crate) fn start(flags: &[&'static str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let addresses = address::free();
        let mut etcd = Self { program: None, directory, addresses, flags: flags.to_vec() };
        etcd.restart();
        etcd
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.addresses[0])
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn member_flags(&self) -> [String; 3] {
        let peer = format!("http://{}", self.addresses[1]);
        [
            format!("--data-dir={}", self.data().display()),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=default={peer}"),
        ]
    }

    pub(crate) fn stop(&mut self) {
        self.program = None;
    }

    pub(crate) fn restart(&mut self) {
        self.stop();
        let url = self.url();
        let mut command = Command::new(tool::require("etcd"));
        command
            .args(self.member_flags())
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .arg(format!("--listen-peer-urls=http://{}", self.addresses[1]))
            .args(["--max-txn-ops=10000", "--max-request-bytes=8388608"])
            .args(["--heartbeat-interval=40", "--election-timeout=200"])
            .args(&self.flags)
            .stderr(File::create(self.directory.path().join("log")).unwrap());
        self.program = Some(Program::start(&mut command));
        address::await_port("etcd", self.addresses[0]);
        wait::eventually("etcd answers", || self.control(&["get", "/"]).code == Some(0));
    }

    pub(crate) fn control(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new(tool::require("etcdctl"));
        run(command.env("ETCDCTL_API", "3").args(["--endpoints", &self.url()]).args(arguments))
    }

    pub(crate) fn save(&self, snapshot: &Path) {
        self.control(&["snapshot", "save", snapshot.to_str().unwrap()]).success();
    }

    /// Replaces all data by a snapshot, or by nothing.
    pub(crate) fn restore(&mut self, snapshot: Option<&Path>) {
        self.stop();
        fs::remove_dir_all(self.data()).unwrap();
        if let Some(snapshot) = snapshot {
            let flags = self.member_flags();
            let mut arguments = vec!["snapshot", "restore", snapshot.to_str().unwrap()];
            arguments.extend(flags.iter().map(String::as_str));
            self.control(&arguments).success();
        }
        self.restart();
    }
}

/// A machine with one engine and its link. The user `web` logs in there by this process's uid.
pub(crate) struct Node {
    engines: Option<Program>,
    link: Option<Program>,
    directory: TempDir,
    /// The clock offset in faketime's notation. Takes effect at the next start.
    pub(crate) clock: Option<&'static str>,
}

impl Node {
    /// Writes the files, and starts nothing.
    pub(crate) fn new(store: &impl Store) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let node = Self { engines: None, link: None, directory, clock: None };
        node.write("password", PASSWORD);
        node.write("unseal", &unseal_secret(1));
        node.configure_engines("");
        node.use_store(store);
        node
    }

    /// Starts a machine with a new cluster in its own store.
    pub(crate) fn bootstrap(store: &impl Store) -> Self {
        let mut node = Self::new(store);
        node.start_engines();
        node.await_engines();
        node.hsm("cluster init").success();
        node.hsm("cluster activate --admin alice --new-password-file password").success();
        node.admin("user create web --role crypto-user --new-password-file password");
        node.allow_this_uid();
        node
    }

    /// Starts a cluster of `COUNT` machines that are in contact.
    pub(crate) fn cluster<const COUNT: usize>(store: &impl Store) -> [Self; COUNT] {
        let nodes = std::array::from_fn(|index| {
            let mut node = if index == 0 { Self::bootstrap(store) } else { Self::new(store) };
            node.start();
            node.await_engines();
            node.retry_store(if index == 0 { "publish" } else { "join" });
            if index > 0 {
                node.allow_this_uid();
            }
            node
        });
        // Each machine has to have seen all the others.
        for node in &nodes {
            wait::eventually("all machines are known", || {
                let known = fs::read(node.path("state/membership.json")).unwrap_or_default();
                let known: Value = serde_json::from_slice(&known).unwrap_or_default();
                known["machines"].as_array().is_some_and(|machines| machines.len() == COUNT)
            });
        }
        nodes
    }

    fn allow_this_uid(&self) {
        let uid = rustix::process::geteuid().as_raw();
        self.admin(&format!("user set-peer-uid web --peer-uid {uid}"));
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes or replaces a file that only its owner can read.
    pub(crate) fn write(&self, name: &str, text: &str) {
        let _may_be_missing = fs::remove_file(self.path(name));
        write_private(&self.path(name), text);
    }

    /// `settings` go above the table `[cluster]`.
    pub(crate) fn configure_engines(&self, settings: &str) {
        let [state, run, unseal] = ["state", "run", "unseal"].map(|name| self.path(name));
        let unseal = if settings.contains("custodians") {
            String::new()
        } else {
            format!("unseal-file = {unseal:?}")
        };
        let text = format!(
            "state-dir = {state:?}\nsocket-dir = {run:?}\n{unseal}\nreplicas = 1\n\
             worker-threads = 2\n{settings}\n[cluster]\n"
        );
        self.write("engine.toml", &text);
    }

    /// Takes effect at the link's next start.
    pub(crate) fn use_store(&self, store: &impl Store) {
        self.write("link.toml", &format!("socket-dir = {:?}\n{}", self.path("run"), store.table()));
    }

    pub(crate) fn configure_link(&self, cluster: &str, endpoints: &[String]) {
        let run = self.path("run");
        let text = format!(
            "cluster = {cluster:?}\nsocket-dir = {run:?}\n[etcd]\nendpoints = {endpoints:?}"
        );
        self.write("link.toml", &text);
    }

    fn spawn(&self, program: &str, name: &str) -> Program {
        let log = File::options().create(true).append(true).open(self.path(&format!("{name}.log")));
        let mut command = Command::new(binary(program));
        command.args(["run", "--config"]).arg(self.path(&format!("{name}.toml")));
        if let Some(offset) = self.clock {
            // Preload faketime's library directly: its wrapper would fork and not forward signals.
            tool::require("faketime");
            command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
            command.env("FAKETIME", offset);
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        Program::start(command.stderr(log.unwrap()))
    }

    pub(crate) fn start(&mut self) {
        self.start_link();
        self.start_engines();
    }

    pub(crate) fn stop(&mut self) {
        self.stop_engines();
        self.stop_link();
    }

    pub(crate) fn start_link(&mut self) {
        if self.link.is_none() {
            self.link = Some(self.spawn("hsm-store-link", "link"));
        }
    }

    pub(crate) fn stop_link(&mut self) {
        self.link = None;
    }

    /// Starts the engines without waiting for them.
    pub(crate) fn start_engines(&mut self) {
        if !self.engines_are_running() {
            self.engines = Some(self.spawn("hsm-engine", "engine"));
        }
    }

    pub(crate) fn stop_engines(&mut self) {
        if self.engines_are_running()
            && let Some(mut engines) = self.engines.take()
        {
            engines.signal(Signal::TERM);
            engines.wait(wait::DEFAULT_TIMEOUT);
        }
    }

    pub(crate) fn engines_are_running(&mut self) -> bool {
        self.engines.as_mut().is_some_and(|engines| engines.child().try_wait().unwrap().is_none())
    }

    pub(crate) fn await_engines(&self) {
        wait::eventually("the engine listens", || self.connect().is_ok());
    }

    /// The log of `engine` or `link`.
    pub(crate) fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }

    /// Copies the state directory of the paused engine, as a snapshot of a disk does.
    pub(crate) fn save(&self, snapshot: &Path) {
        let pid = fs::read_to_string(self.path("run/engine-0.pid")).unwrap();
        let pid = Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
        kill_process(pid, Signal::STOP).unwrap();
        let copied = run(Command::new("cp").arg("-a").arg(self.path("state")).arg(snapshot));
        kill_process(pid, Signal::CONT).unwrap();
        copied.success();
    }

    /// Replaces the state directory of a stopped machine.
    pub(crate) fn restore(&self, snapshot: &Path) {
        let _may_be_missing = fs::remove_dir_all(self.path("state"));
        run(Command::new("cp").arg("-a").arg(snapshot).arg(self.path("state"))).success();
    }

    pub(crate) fn sql(&self, statements: &str) {
        let mut sqlite = Command::new(tool::require("sqlite3"));
        run(sqlite
            .args(["-cmd", ".timeout 20000"])
            .arg(self.path("state/store.db"))
            .arg(statements))
        .success();
    }

    /// Deletes all but the newest commit from the copy, as 4,096 later changes would.
    pub(crate) fn forget_old_commits(&self) {
        self.sql("DELETE FROM commits WHERE revision < (SELECT max(revision) FROM commits)");
    }

    /// Runs one of the programs in the machine's directory.
    pub(crate) fn run(&self, program: &str, line: &str) -> CommandOutput {
        let mut command = Command::new(binary(program));
        command.current_dir(self.path("")).env("XDG_RUNTIME_DIR", self.path(""));
        run(command.env("HSM_ENGINES", self.path("run")).args(line.split_whitespace()))
    }

    pub(crate) fn hsm(&self, line: &str) -> CommandOutput {
        self.run("hsm", line)
    }

    /// Repeats a command of the admin until it succeeds.
    #[track_caller]
    pub(crate) fn admin(&self, line: &str) -> String {
        until_success(|| self.hsm(&format!("--user alice --password-file password {line}")))
    }

    /// Runs `hsm-engine store`.
    pub(crate) fn store(&self, line: &str) -> CommandOutput {
        self.run("hsm-engine", &format!("store {line} --config engine.toml"))
    }

    /// Repeats `hsm-engine store` until it succeeds: on a busy machine etcd may time out.
    #[track_caller]
    pub(crate) fn retry_store(&self, line: &str) -> String {
        until_success(|| self.store(line))
    }

    /// Waits until the output of `store status` contains `expected`, and returns that command's
    /// result.
    #[track_caller]
    pub(crate) fn await_status(&self, expected: &str) -> CommandOutput {
        wait::until(expected, wait::DEFAULT_TIMEOUT, || {
            Some(self.store("status")).filter(|status| status.stdout.contains(expected))
        })
    }

    fn connect(&self) -> Result<Client, Error> {
        Client::connect(&[Endpoint::Unix(self.path("run/engine-0.sock"))], Duration::from_secs(20))
    }

    /// Sends a request as `web`.
    pub(crate) fn call<T: Operation>(&self, request: &T) -> Result<T::Reply, Error> {
        let mut client = self.connect()?;
        client.login(&Identity::with_process_uid("web".parse().unwrap()))?;
        client.call(request)
    }

    pub(crate) fn try_generate(&self) -> Result<KeyId, Error> {
        let idempotency_key = random_idempotency_key(&mut Rng::new());
        let label = format!("key-{:x}", u128::from_le_bytes(idempotency_key.0));
        let template = KeyTemplate::new(label.parse().unwrap(), Attributes::SIGN);
        let request = GenerateKey { idempotency_key, algorithm: KeyAlgorithm::P256, template };
        self.call(&request).map(|key| key.id)
    }

    #[track_caller]
    pub(crate) fn generate(&self) -> KeyId {
        wait::until("a key is generated", wait::DEFAULT_TIMEOUT, || self.try_generate().ok())
    }

    #[track_caller]
    pub(crate) fn delete(&self, key: KeyId) {
        wait::eventually("the key is deleted", || match self.call(&DeleteKey { key }) {
            Err(Error::Refused(refusal)) => refusal.code == keycore_wire::RefusalCode::NotFound,
            deleted => deleted.is_ok(),
        });
    }

    pub(crate) fn signs(&self, key: KeyId) -> bool {
        self.call(&Sign { key, scheme: SignatureScheme::EcdsaP256Sha256, message: b"m" }).is_ok()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        for name in ["engine", "link"].into_iter().filter(|_| std::thread::panicking()) {
            let log = self.log(name);
            for line in log.lines().skip(log.lines().count().saturating_sub(15)) {
                eprintln!("{} {name}: {line}", self.path("").display());
            }
        }
    }
}

/// 32 bytes in hexadecimal that the engine accepts as a random key.
pub(crate) fn unseal_secret(seed: u64) -> String {
    let mut rng = Rng::seeded(seed);
    [(); 4].map(|()| format!("{:016x}", rng.below(u64::MAX))).concat()
}

#[track_caller]
fn until_success(command: impl Fn() -> CommandOutput) -> String {
    wait::until("the command succeeds", wait::DEFAULT_TIMEOUT, || {
        let output = command();
        eprint!("{}", output.stderr);
        (output.code == Some(0)).then_some(output.stdout)
    })
}
