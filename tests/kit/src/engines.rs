//! Sets up the engines of one machine: their files, their replicas and the first users.

use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal, kill_process};

use crate::file::{try_write_private, with_path};
use crate::wait;

/// An unseal secret that counts as a random key. With a passphrase, each start of a replica would
/// take as long as five logins.
pub const UNSEAL_KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A directory with `engine.toml`, the state directory `state` and the socket directory `run`.
#[derive(Debug, Clone)]
pub struct EngineDirectory(PathBuf);

impl EngineDirectory {
    /// Refers to `path` without creating anything.
    pub fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Writes `secret` to the file `unseal`, and a configuration that ends with `settings`.
    pub fn prepare(&self, secret: &str, settings: &str) -> io::Result<()> {
        self.write_secret("unseal", secret)?;
        self.configure(Unseal::File(&self.path("unseal")), settings)
    }

    /// Writes a configuration that ends with `settings`.
    pub fn configure(&self, unseal: Unseal<'_>, settings: &str) -> io::Result<()> {
        let unseal = match unseal {
            Unseal::File(path) => format!("unseal-file = {path:?}"),
            Unseal::Custodians => "unseal = \"custodians\"".to_owned(),
        };
        let text = format!(
            "state-dir = {:?}\nsocket-dir = {:?}\n{unseal}\n{settings}",
            self.path("state"),
            self.path("run"),
        );
        let config = self.config();
        fs::write(&config, text).map_err(with_path(&config))
    }

    /// Writes a file that only its owner can read.
    pub fn write_secret(&self, name: &str, secret: &str) -> io::Result<()> {
        try_write_private(&self.path(name), secret)
    }

    /// Creates `state` and `run`, for a replica that runs without a supervisor.
    pub fn create_subdirectories(&self) -> io::Result<()> {
        ["state", "run"].into_iter().try_for_each(|name| {
            let path = self.path(name);
            fs::DirBuilder::new().mode(0o700).create(&path).map_err(with_path(&path))
        })
    }

    /// Returns the path of a file in the directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of `engine.toml`.
    pub fn config(&self) -> PathBuf {
        self.path("engine.toml")
    }

    /// Returns the replica with this index.
    pub fn replica(&self, index: u16) -> Replica {
        Replica { socket: self.path(&format!("run/engine-{index}.sock")) }
    }

    /// Returns the command that starts the supervisor. `programs` is the directory of the binaries.
    pub fn run_command(&self, programs: &Path) -> Command {
        let mut command = Command::new(programs.join("hsm-engine"));
        command.args(["run", "--config"]).arg(self.config());
        command
    }

    /// Runs `hsm` against replica 0. If it fails, the error contains its standard error.
    pub fn hsm(&self, programs: &Path, arguments: &[&str]) -> io::Result<()> {
        let program = programs.join("hsm");
        let mut command = Command::new(&program);
        command.arg("--engine").arg(self.replica(0).socket()).args(arguments);
        let output = command.output().map_err(with_path(&program))?;
        if output.status.success() {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "hsm {} failed ({}): {}",
            arguments.join(" "),
            output.status,
            String::from_utf8_lossy(&output.stderr).trim_end(),
        )))
    }

    /// Initializes and activates the cluster of the running engines, and creates crypto users.
    pub fn initialize(
        &self,
        programs: &Path,
        admin: User<'_>,
        users: &[User<'_>],
    ) -> io::Result<()> {
        self.hsm(programs, &["cluster", "init"])?;
        admin.activate(users).iter().try_for_each(|arguments| self.hsm(programs, arguments))
    }
}

/// How the engines are unsealed.
#[derive(Debug, Clone, Copy)]
pub enum Unseal<'a> {
    /// With the secret in this file.
    File(&'a Path),
    /// With the custodians' shares.
    Custodians,
}

/// A replica, identified by its files in the socket directory. It need not be running.
#[derive(Debug, Clone)]
pub struct Replica {
    socket: PathBuf,
}

impl Replica {
    /// Returns the path of its Unix socket.
    pub fn socket(&self) -> PathBuf {
        self.socket.clone()
    }

    /// Returns whether its Unix socket accepts connections.
    pub fn is_listening(&self) -> bool {
        UnixStream::connect(&self.socket).is_ok()
    }

    /// Reads its pid file, which the replica writes once its socket and port are listening.
    pub fn pid(&self) -> io::Result<Pid> {
        let path = self.socket.with_extension("pid");
        let text = fs::read_to_string(&path).map_err(with_path(&path))?;
        let pid = text.strip_suffix('\n').and_then(|line| Pid::from_raw(line.parse().ok()?));
        pid.ok_or_else(|| io::Error::other(format!("{} holds no process id", path.display())))
    }

    /// Waits until its pid file names a running process, and returns the process id.
    ///
    /// # Panics
    ///
    /// On timeout.
    #[track_caller]
    pub fn await_running(&self) -> Pid {
        wait::until("the engine's pid file names a running process", START_TIMEOUT, || {
            self.pid().ok().filter(|pid| wait::is_running(pid.as_raw_pid()))
        })
    }

    /// Waits until it is running, sends it a signal, and returns its process id.
    ///
    /// # Panics
    ///
    /// On timeout, or if the signal can't be sent.
    #[track_caller]
    pub fn signal(&self, signal: Signal) -> Pid {
        let pid = self.await_running();
        kill_process(pid, signal).expect("an engine that this test started");
        pid
    }
}

/// A user who logs in with a password file. The methods return arguments for `hsm`.
#[derive(Debug, Clone, Copy)]
pub struct User<'a> {
    name: &'a str,
    password_file: &'a str,
}

impl<'a> User<'a> {
    /// Describes a user. `password_file` is absolute, or relative to the directory `hsm` runs in.
    pub const fn new(name: &'a str, password_file: &'a str) -> Self {
        Self { name, password_file }
    }

    /// Returns the arguments that run a command as this user.
    pub fn run(self, arguments: &[&'a str]) -> Vec<&'a str> {
        [&["--user", self.name, "--password-file", self.password_file], arguments].concat()
    }

    /// Returns the arguments with which this admin creates a crypto user.
    pub fn create(self, user: Self) -> Vec<&'a str> {
        let create = ["user", "create", user.name, "--role", "crypto-user"];
        self.run(&[&create[..], &["--new-password-file", user.password_file]].concat())
    }

    /// Returns the commands that activate an initialized cluster with this admin, and then create
    /// crypto users.
    pub fn activate(self, users: &[Self]) -> Vec<Vec<&'a str>> {
        let Self { name, password_file } = self;
        let activate =
            vec!["cluster", "activate", "--admin", name, "--new-password-file", password_file];
        [activate].into_iter().chain(users.iter().map(|&user| self.create(user))).collect()
    }
}
