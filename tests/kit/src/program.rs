//! Locates the workspace's programs, and runs child processes that are killed on drop.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::declaration::Declaration;
use crate::wait;

/// The file name of the PKCS#11 library.
const LIBRARY: &str = "libhsm_pkcs11.so";

/// Returns the path of one of the workspace's programs, or of `libhsm_pkcs11.so`.
///
/// # Panics
///
/// If the program is not in [`binaries`].
pub fn binary(name: &str) -> PathBuf {
    let path = binaries().join(name);
    assert!(
        path.exists(),
        "{} is missing: run the tests with `cargo xtask test`, and list the program for this \
         test in xtask/src/test/programs.rs",
        path.display()
    );
    path
}

/// The directory of the workspace's programs.
///
/// With nextest, `cargo xtask test` provides one that has only the programs listed for this test.
/// Otherwise it is `HSM_E2E_BIN_DIR`, or the directory into which cargo built the programs.
pub fn binaries() -> PathBuf {
    static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
        let declared = Declaration::current().map(|test| test.programs.clone());
        declared
            .or_else(|| std::env::var_os("HSM_E2E_BIN_DIR").map(PathBuf::from))
            .unwrap_or_else(cargo_directory)
    });
    DIRECTORY.clone()
}

fn cargo_directory() -> PathBuf {
    let test = std::env::current_exe().expect("the test's own path");
    // The test's location depends on cargo's version and on `build.build-dir`, but cargo always
    // adds the programs' directory to the library path. The fallback is for a test without cargo.
    let library_path = std::env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    let directory = std::env::split_paths(&library_path)
        .find(|directory| directory.join("hsm-engine").is_file())
        .unwrap_or_else(|| test.ancestors().nth(2).expect("target directory").to_owned());
    // `cargo test` leaves the library in the build directory, but `hsm` looks for it beside itself.
    if let Some(library) = built_library(&test) {
        link_program(&library, &directory.join(LIBRARY)).expect("a link to the library");
    }
    directory
}

/// Finds the library beside the test, or where Cargo 1.100 builds both: `build/PACKAGE/HASH/out`.
fn built_library(test: &Path) -> Option<PathBuf> {
    let builds = test.ancestors().nth(4).and_then(|build| build.join("hsm-pkcs11").read_dir().ok());
    let builds = builds.into_iter().flatten().flatten();
    builds
        .map(|build| build.path().join("out").join(LIBRARY))
        .chain([test.with_file_name(LIBRARY)])
        .filter_map(|library| Some((library.metadata().ok()?.modified().ok()?, library)))
        .max()
        .map(|(_, newest)| newest)
}

/// Makes `link` a hard link to `program`, or a copy on another file system. Other processes see
/// the old file or the new one.
///
/// A symbolic link would not do, because the programs look for each other beside their real path.
pub fn link_program(program: &Path, link: &Path) -> io::Result<()> {
    let scratch = tempfile::tempdir_in(link.parent().unwrap_or(link))?;
    let temporary = scratch.path().join("link");
    std::fs::hard_link(program, &temporary)
        .or_else(|_| std::fs::copy(program, &temporary).map(drop))?;
    std::fs::rename(temporary, link)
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
