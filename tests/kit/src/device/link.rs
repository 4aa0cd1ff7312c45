//! Configures and runs `hsm-device-link`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::program::{Program, binary};
use crate::wait;

/// Timeouts that never expire on a loaded machine.
const GENEROUS: [&str; 4] =
    ["call-timeout = '1m'", "max-wait = '1m'", "restart-wait = '1m'", "start-timeout = '80s'"];

/// Returns a link's configuration, without its directories. The timeouts are a minute, unless
/// `lines` sets them.
pub fn link_settings(uri: &str, lines: &str, env: &[(String, String)]) -> String {
    let is_set = |default: &str| {
        lines.lines().any(|line| line.split([' ', '=']).next() == default.split(' ').next())
    };
    let defaults: Vec<_> = GENEROUS.into_iter().filter(|default| !is_set(default)).collect();
    let env: String = env.iter().map(|(name, value)| format!("{name} = {value:?}\n")).collect();
    format!("uri = {uri:?}\n{}\n{lines}\n[env]\n{env}", defaults.join("\n"))
}

/// A running link. Its child exits with it.
#[derive(Debug)]
pub struct DeviceLink {
    /// The parent process.
    pub program: Program,
    config: PathBuf,
}

impl DeviceLink {
    /// Writes `NAME.toml` in `directory`, which also holds the link's state, and returns its path.
    pub fn configure(directory: &Path, name: &str, socket_dir: &Path, settings: &str) -> PathBuf {
        let config = directory.join(format!("{name}.toml"));
        let text = format!("socket-dir = {socket_dir:?}\nstate-dir = {directory:?}\n{settings}");
        fs::write(&config, text).expect("a writable directory");
        config
    }

    /// Configures and starts a link, without waiting for it. It logs to `NAME.log`.
    pub fn start(directory: &Path, name: &str, socket_dir: &Path, settings: &str) -> Self {
        let config = Self::configure(directory, name, socket_dir, settings);
        let log = File::create(config.with_extension("log")).expect("a writable directory");
        let mut command = Self::command("run", &config);
        Self { program: Program::start(command.stdin(Stdio::null()).stderr(log)), config }
    }

    /// Returns one of the link's commands.
    pub fn command(subcommand: &str, config: &Path) -> Command {
        let mut command = Command::new(binary("hsm-device-link"));
        command.args([subcommand, "--config"]).arg(config);
        command.env_remove("CREDENTIALS_DIRECTORY").env_remove("NOTIFY_SOCKET");
        command
    }

    /// The configuration file.
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// Returns the log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.config.with_extension("log")).unwrap_or_default()
    }

    /// Waits until the log contains `text`.
    #[track_caller]
    pub fn await_log(&self, text: &str) {
        wait::until(text, wait::DEFAULT_TIMEOUT, || self.log().contains(text).then_some(()));
    }

    /// Waits until a child has opened the device, and returns its process id.
    #[track_caller]
    pub fn child_pid(&self) -> i32 {
        wait::until("the link's child is ready", wait::DEFAULT_TIMEOUT, || {
            let log = self.log();
            let pid = log.rsplit_once(" pid=")?.1.split_once(' ')?.0.parse().ok()?;
            wait::is_running(pid).then_some(pid)
        })
    }

    /// Kills the child once it is ready, and waits until it is gone. Returns its process id.
    #[track_caller]
    pub fn kill_child(&self) -> i32 {
        let pid = self.child_pid();
        kill_process(Pid::from_raw(pid).expect("a process id"), Signal::KILL).expect("the child");
        wait::until("the child exits", wait::DEFAULT_TIMEOUT, || {
            (!wait::is_running(pid)).then_some(())
        });
        pid
    }
}

impl Drop for DeviceLink {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of hsm-device-link:\n{}", self.log());
        }
    }
}
