//! Locates the workspace's programs, and runs child processes that are killed on drop.

use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::wait;

/// Returns the path of one of the workspace's programs, or of `libhsm_pkcs11.so`.
///
/// `cargo xtask test` passes the directory in `HSM_E2E_BIN_DIR`. Without that, it is derived from
/// the path of the test's executable.
///
/// # Panics
///
/// If the program does not exist.
pub fn binary(name: &str) -> PathBuf {
    let path = binaries().join(name);
    assert!(path.exists(), "{} is missing: run the tests with `cargo xtask test`", path.display());
    path
}

/// The directory of the workspace's binaries.
pub fn binaries() -> PathBuf {
    std::env::var_os("HSM_E2E_BIN_DIR").map_or_else(
        || {
            let test = std::env::current_exe().expect("the test's own path");
            test.parent().and_then(|deps| deps.parent()).expect("target directory").to_owned()
        },
        PathBuf::from,
    )
}

/// The exit code and output of a program.
#[derive(Debug)]
pub struct CommandOutput {
    /// Exit code; `None` if the program was killed by a signal.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts that the program succeeded, and returns its standard output.
    ///
    /// # Panics
    ///
    /// If its exit code is not 0; the message has its output.
    #[track_caller]
    pub fn success(self) -> String {
        assert_eq!(self.code, Some(0), "stdout: {}\nstderr: {}", self.stdout, self.stderr);
        self.stdout
    }

    /// Like [`Self::success`], and parses the output as JSON.
    ///
    /// # Panics
    ///
    /// If its exit code is not 0, or if the output is not JSON.
    #[track_caller]
    pub fn json(self) -> Value {
        let text = self.success();
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }
}

/// Runs a program to completion, and captures its output.
///
/// # Panics
///
/// If it can't be started.
pub fn run(command: &mut Command) -> CommandOutput {
    let output = command
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    CommandOutput {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Program {
    child: Child,
}

impl Program {
    /// Spawns the command.
    ///
    /// # Panics
    ///
    /// If it can't be started.
    pub fn start(command: &mut Command) -> Self {
        Self::try_start(command).unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Like [`Self::start`], but returns the error.
    pub fn try_start(command: &mut Command) -> io::Result<Self> {
        Ok(Self { child: command.spawn()? })
    }

    /// The underlying child process.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// The process id.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Sends the process a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("the process that this test started");
    }

    /// Waits until the process exits. Returns its exit code, or `None` if a signal killed it.
    ///
    /// # Panics
    ///
    /// On timeout.
    pub fn wait(&mut self, timeout: Duration) -> Option<i32> {
        wait::until("the process exits", timeout, || {
            self.child.try_wait().expect("a child of this process")
        })
        .code()
    }

    /// Sends `SIGTERM` and waits. Returns the exit status, or `None` on timeout.
    pub fn terminate(&mut self, timeout: Duration) -> Option<ExitStatus> {
        // Once the child has been reaped, its process id may belong to another process.
        if let Ok(Some(status)) = self.child.try_wait() {
            return Some(status);
        }
        let _ = kill_process(self.pid(), Signal::TERM);
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(status);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        None
    }

    /// Sends `SIGKILL` unless the process has exited, and reaps it.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}
