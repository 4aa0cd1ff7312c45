//! The servers and peers of one cell. They run as `nobody`, and exit with the cell's namespaces.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::chown;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use hsm_e2e::{CommandOutput, Program, address, run, wait};
use rustix::process::Signal;
use toml::{Table, Value};

use super::rows::SERVERS;

pub(super) const NOBODY: u32 = 65534;

/// An installation in the current directory.
pub(super) struct World {
    settings: Table,
    pub(super) servers: BTreeMap<String, Program>,
    /// Replaces a server's log file.
    pub(super) streams: BTreeMap<String, PathBuf>,
    /// The socket of each server's service manager.
    pub(super) managers: BTreeMap<String, UnixDatagram>,
    /// Counts the changes of the proxy's configuration. The site `b` responds with it.
    pub(super) version: u32,
    /// The sites that get their certificate by ACME.
    pub(super) ordered: Vec<String>,
    _peers: Vec<Program>,
}

impl World {
    /// Starts the peers and writes the servers' configurations.
    pub(super) fn new(settings: Table) -> Self {
        let peers = settings.get("peers").and_then(Value::as_table).into_iter().flatten();
        let peers = peers.map(|(port, peer)| {
            let mut shell = command("sh", &["-c", peer["command"].as_str().unwrap()]);
            let log = File::create(format!("logs/peer-{port}")).unwrap();
            let program = Program::start(shell.stdout(log.try_clone().unwrap()).stderr(log));
            address::await_port(port, SocketAddr::from(([127, 0, 0, 1], port.parse().unwrap())));
            program
        });
        let mut world = Self {
            _peers: peers.collect(),
            settings,
            servers: BTreeMap::new(),
            streams: BTreeMap::new(),
            managers: BTreeMap::new(),
            version: 0,
            ordered: Vec::new(),
        };
        for server in world.names() {
            world.configure(server);
            world.listen_as_manager(server);
        }
        world
    }

    /// Returns the configured servers, in the order of their start.
    pub(super) fn names(&self) -> Vec<&'static str> {
        SERVERS.into_iter().filter(|server| self.settings.contains_key(*server)).collect()
    }

    pub(super) fn configure(&self, server: &str) {
        let mut table = self.settings[server].as_table().unwrap().clone();
        if server == "proxy" {
            let mut sites = vec![self.settings["a"].clone(), self.settings["b"].clone()];
            let body = format!("version {}", self.version);
            sites[1].as_table_mut().unwrap().insert("body".into(), body.into());
            sites.extend(self.ordered.iter().map(|host| {
                let site = format!("host = '{host}'\ncert = 'acme'\nto = 'respond:200'");
                Value::Table(site.parse().unwrap())
            }));
            table.insert("site".into(), sites.into());
        }
        let text = table
            .to_string()
            .replace("@/", absolute("").to_str().unwrap())
            .replace("RECIPIENT", fs::read_to_string("client/recipient").unwrap().trim());
        fs::create_dir_all(server).unwrap();
        replace(&format!("{server}/config.toml"), text.as_bytes());
    }

    pub(super) fn listen_as_manager(&mut self, server: &str) {
        let path = format!("notify/{server}");
        let _ = fs::remove_file(&path);
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_nonblocking(true).unwrap();
        chown(path, Some(NOBODY), None).unwrap();
        self.managers.insert(server.to_owned(), socket);
    }

    /// Reads the pending notifications of a server. Returns whether one reported readiness.
    pub(super) fn reports_ready(&self, server: &str) -> bool {
        let Some(socket) = self.managers.get(server) else { return false };
        let mut buffer = [0; 4096];
        let mut is_ready = false;
        while let Ok(length) = socket.recv(&mut buffer) {
            is_ready |= String::from_utf8_lossy(&buffer[..length]).contains("READY=1");
        }
        is_ready
    }

    /// Starts a server without waiting for it.
    pub(super) fn spawn(&mut self, server: &str, output: Option<File>) {
        let log = self.streams.get(server).cloned();
        let log = log.unwrap_or_else(|| format!("logs/{server}").into());
        let output =
            output.unwrap_or_else(|| File::options().create(true).append(true).open(log).unwrap());
        let config = absolute(&format!("{server}/config.toml"));
        let mut command = command(&format!("hsm-{server}"), &["run", "--config"]);
        command.arg(config).env("NOTIFY_SOCKET", absolute(&format!("notify/{server}")));
        if self.settings[server].get("control").is_some() {
            command.args(["--control-id", "default/edge"]);
        }
        command.stdout(output.try_clone().unwrap()).stderr(output);
        self.servers.insert(server.to_owned(), Program::start(&mut command));
    }

    /// Waits until a server reports readiness. Returns false if it exits or the time is over.
    pub(super) fn await_ready(&mut self, server: &str, limit: Duration) -> bool {
        let start = Instant::now();
        while self.is_running(server) && start.elapsed() < limit {
            if self.reports_ready(server) {
                return true;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        false
    }

    pub(super) fn is_running(&mut self, server: &str) -> bool {
        let program = self.servers.get_mut(server);
        program.is_some_and(|program| program.child().try_wait().unwrap().is_none())
    }

    /// Stops a server, by force if it hangs, and waits for the engines' replicas too.
    pub(super) fn stop(&mut self, server: &str) {
        if let Some(mut program) = self.servers.remove(server) {
            program.terminate(Duration::from_secs(10));
        }
        if server == "engine" {
            let replicas = processes("hsm-engine");
            replicas.iter().for_each(|&pid| signal(pid, Signal::KILL));
            wait::eventually("the replicas exit", || processes("hsm-engine").is_empty());
        }
    }

    /// Runs a server's `check`. If that hangs, the result is a failure.
    pub(super) fn check(server: &str) -> CommandOutput {
        let program = format!("hsm-{server}");
        let config = absolute(&format!("{server}/config.toml"));
        let mut check = command("timeout", &["-sKILL", "30", &program, "check", "--config"]);
        check.arg(config).args((server == "device-link").then_some("--seconds=0"));
        // A process that waits for a file system may survive SIGKILL, and would keep a pipe open.
        let log = File::create("logs/check").unwrap();
        let status = check.stdout(log.try_clone().unwrap()).stderr(log).status().unwrap();
        let stdout = fs::read_to_string("logs/check").unwrap();
        CommandOutput { code: status.code(), stdout, stderr: String::new() }
    }
}

/// Returns a command that runs as `nobody`, with the programs under test on its `PATH`.
pub(super) fn command(program: &str, arguments: &[&str]) -> Command {
    let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", absolute("../bin").display());
    let mut command = Command::new(program);
    command.args(arguments).uid(NOBODY).gid(NOBODY).stdin(Stdio::null()).env_clear();
    command.env("PATH", path).env("HSM_ENGINES", absolute("run/engine"));
    command.env("XDG_RUNTIME_DIR", absolute("client")).env("HOME", absolute("client"));
    command.env("KUBECONFIG", absolute("kube/config"));
    command
}

/// Runs a shell command as root, and asserts that it succeeds.
#[track_caller]
pub(super) fn shell(line: &str) {
    run(Command::new("sh").args(["-ec", line])).success();
}

pub(super) fn absolute(path: &str) -> PathBuf {
    std::env::current_dir().unwrap().join(path)
}

/// Replaces a file at once, by a private one with the old mode.
pub(super) fn replace(path: &str, content: &[u8]) {
    let draft = Path::new(path).with_extension("draft");
    let _ = fs::remove_file(&draft);
    hsm_e2e::write_private(&draft, "");
    fs::write(&draft, content).unwrap();
    if let Ok(old) = fs::metadata(path) {
        fs::set_permissions(&draft, old.permissions()).unwrap();
    }
    chown(&draft, Some(NOBODY), Some(NOBODY)).unwrap();
    fs::rename(draft, path).unwrap();
}

/// Returns the servers and replicas of this PID namespace whose program starts with `prefix`. A
/// device link's child is left out, because replacing it is the link's way to recover.
pub(super) fn processes(prefix: &str) -> Vec<i32> {
    let pids = fs::read_dir("/proc").unwrap().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_server = |pid: &i32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut arguments = line.split('\0');
        let program = arguments.next().and_then(|path| path.rsplit('/').next());
        program.is_some_and(|program| program.starts_with(prefix))
            && match arguments.next() {
                Some("run") => is_own_child(*pid),
                command => command == Some("replica"),
            }
    };
    let mut pids: Vec<_> = pids.filter(is_server).collect();
    pids.sort_unstable();
    pids
}

/// A server's own child looks like the server until it has called `exec`.
fn is_own_child(pid: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.contains(&format!("\nPPid:\t{}\n", std::process::id()))
}

pub(super) fn signal(pid: i32, signal: Signal) {
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    // It may have exited.
    let _ = rustix::process::kill_process(pid, signal);
}
