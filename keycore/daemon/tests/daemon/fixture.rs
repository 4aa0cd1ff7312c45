//! Runs a daemon in a temporary directory. Dropping it kills the daemon and its replicas.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use hsm_hosts::engines::{EngineDirectory, UNSEAL_KEY};
use hsm_hosts::{Program, wait};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::peer::Peer;

/// Timeout for any step of a test. Only a bug can exceed it.
// Workers generate RSA keys at low priority, which can take minutes on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);

/// The directories and the configuration of a daemon, which need not be running.
pub(crate) struct TestEnv {
    engines: EngineDirectory,
    _dir: TempDir,
}

pub(crate) struct Daemon {
    env: TestEnv,
    supervisor: Program,
}

impl TestEnv {
    /// Writes a configuration with what every test needs, followed by `config`.
    pub(crate) fn new(config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o700)).unwrap();
        let engines = EngineDirectory::new(dir.path());
        let settings = format!("worker-threads = 2\n{config}\n");
        engines.prepare(UNSEAL_KEY, &settings).unwrap();
        Self { engines, _dir: dir }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.engines.path(name)
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.engines.config()
    }

    pub(crate) fn write_unseal(&self, secret: &str) {
        self.engines.write_secret("unseal", secret).unwrap();
    }

    /// Returns the program's log so far.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    /// Runs the program until it exits, and returns its exit status and its log.
    pub(crate) fn run_to_exit(&self, command: &str) -> (ExitStatus, String) {
        let mut program = Program::start(self.command(command).stdin(Stdio::null()));
        let status = await_some("the program to end", || program.child().try_wait().unwrap());
        (status, self.log())
    }

    /// Runs a command with this configuration. Returns its exit code, and its standard output
    /// followed by its standard error.
    pub(crate) fn run(&self, args: &[&str]) -> (Option<i32>, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_hsm-engine"));
        let output =
            command.args(args).arg("--config").arg(self.config()).stdin(Stdio::null()).output();
        let output = output.unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(text).unwrap())
    }

    /// Starts the daemon. `prefix` is an optional wrapper command, such as `unshare`.
    fn spawn(&self, prefix: &[&str]) -> Program {
        let mut run = self.command_under(prefix, "run");
        Program::start(run.arg("--exit-with-stdin").stdin(Stdio::piped()))
    }

    fn command(&self, command: &str) -> Command {
        self.command_under(&[], command)
    }

    fn command_under(&self, prefix: &[&str], command: &str) -> Command {
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let mut argv = prefix.iter().copied().chain([env!("CARGO_BIN_EXE_hsm-engine")]);
        let mut run = Command::new(argv.next().unwrap());
        run.args(argv)
            .arg(command)
            .arg("--config")
            .arg(self.config())
            .stdout(Stdio::null())
            .stderr(log);
        run.env_remove("CREDENTIALS_DIRECTORY");
        run
    }
}

impl Daemon {
    /// Starts a supervisor and waits until all replicas serve.
    pub(crate) fn start(config: &str) -> Self {
        Self::start_under(&[], config)
    }

    /// Like `start`, but through a wrapper command, such as `unshare`.
    pub(crate) fn start_under(prefix: &[&str], config: &str) -> Self {
        let env = TestEnv::new(config);
        let supervisor = env.spawn(prefix);
        let daemon = Self { env, supervisor };
        let replicas =
            if fs::read_to_string(daemon.env.config()).unwrap().contains("replicas = 1\n") {
                1
            } else {
                2
            };
        for index in 0..replicas {
            daemon.await_replica(index, None);
        }
        daemon
    }

    /// Starts another supervisor after the first has exited.
    pub(crate) fn restart(&mut self) {
        self.supervisor = self.env.spawn(&[]);
    }

    pub(crate) fn env(&self) -> &TestEnv {
        &self.env
    }

    pub(crate) fn pid(&self) -> u32 {
        self.supervisor.pid().as_raw_pid().cast_unsigned()
    }

    pub(crate) fn socket(&self, index: u16) -> PathBuf {
        self.env.engines.replica(index).socket()
    }

    pub(crate) fn connect(&self, index: u16) -> Peer {
        Peer::connect(&self.socket(index)).unwrap()
    }

    pub(crate) fn replica_pid(&self, index: u16) -> Option<u32> {
        let pid = self.env.engines.replica(index).pid().ok()?;
        Some(pid.as_raw_pid().cast_unsigned())
    }

    /// Waits until replica `index` serves in a process other than `before`; returns its process id.
    pub(crate) fn await_replica(&self, index: u16, before: Option<u32>) -> u32 {
        await_some(&format!("replica {index}; the log:\n{}", self.env.log()), || {
            let pid = self.replica_pid(index).filter(|&pid| Some(pid) != before)?;
            Peer::connect(&self.socket(index)).ok()?.try_hello().ok().map(|_| pid)
        })
    }

    pub(crate) fn await_log(&self, text: &str) {
        await_some(&format!("{text:?} in the log"), || self.env.log().contains(text).then_some(()));
    }

    /// Closes the daemon's standard input, which makes the daemon stop.
    pub(crate) fn close_stdin(&mut self) {
        self.supervisor.child().stdin = None;
    }

    pub(crate) fn await_exit(&mut self) -> ExitStatus {
        let log = self.env.log();
        await_some(&format!("the supervisor to end; the log:\n{log}"), || {
            self.supervisor.child().try_wait().unwrap()
        })
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The replicas exit as well, because their standard input closes. Other tests check that.
        self.supervisor.kill();
        if std::thread::panicking() {
            eprintln!("the daemon's log:\n{}", self.env.log());
        }
    }
}

/// Calls `poll` until it returns a value. For events in other processes that have no notification.
#[track_caller]
pub(crate) fn await_some<T>(description: &str, poll: impl FnMut() -> Option<T>) -> T {
    wait::until(description, TIMEOUT, poll)
}

pub(crate) fn send_signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(i32::try_from(pid).unwrap()).unwrap(), signal).unwrap();
}

pub(crate) fn await_gone(pid: u32) {
    await_some(&format!("process {pid} to be gone"), || {
        (!wait::is_running(pid.cast_signed())).then_some(())
    });
}
