//! A CPU quota for a group of processes, with cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Pid;

use crate::wait;

const ROOT: &str = "/sys/fs/cgroup";

/// The kernel's default period of a quota.
const PERIOD_MICROS: u32 = 100_000;

/// A cgroup. Dropping this removes it, once its processes have exited.
#[derive(Debug)]
pub struct CpuQuota {
    directory: PathBuf,
    version: Version,
}

impl CpuQuota {
    /// Creates a cgroup with a quota of one core.
    ///
    /// # Panics
    ///
    /// Without root, or without the kernel's cpu controller.
    pub fn create() -> Self {
        let root = Path::new(ROOT);
        let (version, parent) = if root.join("cgroup.controllers").exists() {
            fs::write(root.join("cgroup.subtree_control"), "+cpu")
                .expect("the cpu controller; a container needs the host's cgroup namespace");
            (Version::V2, root.to_owned())
        } else {
            (Version::V1, root.join("cpu"))
        };
        let directory = tempfile::Builder::new().prefix("hsm-test-").tempdir_in(parent);
        let quota = Self { directory: directory.expect("a new cgroup").keep(), version };
        // With ten times the default weight, busy clients can't keep the server below its quota.
        match version {
            Version::V1 => quota.write("cpu.shares", 10_240),
            Version::V2 => quota.write("cpu.weight", 1000),
        }
        quota.set_percent(100);
        quota
    }

    /// Sets the quota, in percent of one core.
    pub fn set_percent(&self, percent: u32) {
        let micros = PERIOD_MICROS / 100 * percent;
        match self.version {
            Version::V1 => self.write("cpu.cfs_quota_us", micros),
            Version::V2 => self.write("cpu.max", micros),
        }
    }

    /// Returns a command that starts in the cgroup, so that its defaults follow the quota.
    pub fn wrap(&self, command: &Command) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo $$ >\"$0\" && exec \"$@\""]);
        shell.arg(self.directory.join("cgroup.procs"));
        shell.arg(command.get_program()).args(command.get_args());
        shell
    }

    /// Moves a running process into the cgroup.
    pub fn add(&self, process: Pid) {
        self.write("cgroup.procs", process.as_raw_pid().unsigned_abs());
    }

    fn write(&self, file: &str, value: u32) {
        let path = self.directory.join(file);
        fs::write(&path, value.to_string())
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        // Engines exit a moment after their supervisor. `wait::until` could panic during a panic.
        let deadline = Instant::now() + wait::DEFAULT_TIMEOUT;
        while fs::remove_dir(&self.directory).is_err() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Version {
    V1,
    V2,
}
