//! Child processes, which end with the test.

use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::wait;

/// Path of one of the workspace's programs, or of its library `libhsm_pkcs11.so`.
///
/// `cargo xtask test` gives the directory in `HSM_E2E_BIN_DIR`. Otherwise this is the directory of
/// the test's own executable, where cargo puts them.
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

/// The result of a program that has ended.
#[derive(Debug)]
pub struct Finished {
    /// Exit code; `None` if a signal has ended it.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Finished {
    /// Its standard output. Checks that it has succeeded.
    ///
    /// # Panics
    ///
    /// If its exit code is not 0; the message has its output.
    #[track_caller]
    pub fn success(self) -> String {
        assert_eq!(self.code, Some(0), "stdout: {}\nstderr: {}", self.stdout, self.stderr);
        self.stdout
    }

    /// The same as JSON.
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

/// Runs a program to its end.
///
/// # Panics
///
/// If it can't be started.
pub fn run(command: &mut Command) -> Finished {
    let output = command
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    Finished {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// A process that the test started; killed when dropped.
#[derive(Debug)]
pub struct Program {
    child: Child,
}

impl Program {
    /// Starts it.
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

    /// The process itself.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// Its process id.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("the process that this test started");
    }

    /// Waits until it ends. Returns its exit code, or `None` if a signal has ended it.
    ///
    /// # Panics
    ///
    /// If it doesn't end in time.
    pub fn wait(&mut self, limit: Duration) -> Option<i32> {
        wait::until("the process ends", limit, || self.child.try_wait().expect("own child")).code()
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
