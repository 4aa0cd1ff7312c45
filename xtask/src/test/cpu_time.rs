//! Measures the CPU time of each test, with all the processes that it starts.
//!
//! `.cargo/runner.sh` moves each test into a cgroup of its own. The shell's `times` would miss the
//! processes that nobody waits for: engines whose supervisor was killed, and simulated machines.

use std::cmp::Reverse;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hsm_hosts::wait;

use super::catalog::TestCase;

/// The mount points of cgroup v2: alone, and beside version 1.
const MOUNT_POINTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// The name of a run's cgroup, before xtask's process id.
const PREFIX: &str = "hsm-tests-";

/// The number of tests that a report lists.
const MAX_LISTED: usize = 30;

/// The parent of the tests' cgroups. Dropping this removes them.
pub(super) struct CpuMeter {
    cgroup: PathBuf,
}

impl CpuMeter {
    /// Returns `None` if this user may not create a cgroup below that of this process.
    pub(super) fn create() -> Option<Self> {
        let cgroups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?;
        let mut mount_points = MOUNT_POINTS.into_iter().map(Path::new);
        let parent = mount_points.find(|path| path.join("cgroup.controllers").exists())?.join(own);
        remove_interrupted_runs(&parent);
        let cgroup = parent.join(format!("{PREFIX}{}", std::process::id()));
        fs::create_dir(&cgroup).ok()?;
        Some(Self { cgroup })
    }

    /// The value of `HSM_E2E_CGROUP`, which `.cargo/runner.sh` reads.
    pub(super) fn cgroup(&self) -> &Path {
        &self.cgroup
    }

    /// Returns the times of those tests that have run.
    pub(super) fn read(&self, tests: &[&TestCase]) -> CpuTimes {
        let mut times = Vec::new();
        for name in tests.iter().map(|test| test.full_name()) {
            if let Some(time) = usage(&self.cgroup.join(name.replace([':', '/'], "."))) {
                times.push((time, name));
            }
        }
        CpuTimes::new(times)
    }
}

impl Drop for CpuMeter {
    fn drop(&mut self) {
        remove(&self.cgroup);
    }
}

/// The user and system time of each test, with the largest first.
pub(super) struct CpuTimes(Vec<(Duration, String)>);

impl CpuTimes {
    fn new(mut times: Vec<(Duration, String)>) -> Self {
        times.sort_by_key(|(time, _)| Reverse(*time));
        Self(times)
    }

    /// One line with the sum.
    pub(super) fn total(&self) -> String {
        let seconds = self.0.iter().map(|(time, _)| time).sum::<Duration>().as_secs_f64();
        format!("xtask: {} tests and their processes used {seconds:.0} CPU-seconds\n", self.0.len())
    }

    /// One line for each of the largest tests.
    pub(super) fn largest(&self) -> String {
        let listed = self.0.iter().take(MAX_LISTED);
        listed.map(|(time, name)| format!("{:>10.1} s {name}\n", time.as_secs_f64())).collect()
    }
}

fn usage(cgroup: &Path) -> Option<Duration> {
    let statistics = fs::read_to_string(cgroup.join("cpu.stat")).ok()?;
    let micros = statistics.lines().find_map(|line| line.strip_prefix("usage_usec "))?;
    micros.parse().ok().map(Duration::from_micros)
}

fn remove_interrupted_runs(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if let Some(pid) = entry.file_name().to_string_lossy().strip_prefix(PREFIX)
            && let Ok(pid) = pid.parse()
            && !wait::is_running(pid)
        {
            remove(&entry.path());
        }
    }
}

/// Removes a cgroup and those below it. One that still has a process is left to the next run.
fn remove(cgroup: &Path) {
    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove(&entry.path());
        }
    }
    let _ = fs::remove_dir(cgroup);
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::process::output_of;

    #[test]
    fn the_total_includes_the_tests_that_are_not_listed() {
        let times = (1..=40).map(|n| (Duration::from_secs(n), format!("test_{n}")));
        let times = CpuTimes::new(times.collect());
        assert_eq!(times.total(), "xtask: 40 tests and their processes used 820 CPU-seconds\n");
        let largest = times.largest();
        assert!(largest.starts_with("      40.0 s test_40\n"), "{largest}");
        assert!(largest.ends_with("      11.0 s test_11\n"), "{largest}");
    }

    #[test]
    #[ignore = "needs privileged"]
    fn the_time_of_an_orphan_counts_for_its_test() {
        let meter = CpuMeter::create().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let binary = directory.path().join("test-0123456789abcdef");
        std::os::unix::fs::symlink("/bin/sh", &binary).unwrap();
        let mut runner = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.cargo/runner.sh"));
        // The orphan keeps the output open until the kernel kills it, after one CPU-second.
        runner.arg(binary).args(["-c", "(ulimit -t 1; while :; do :; done) &"]);
        runner.env("HSM_E2E_CGROUP", meter.cgroup()).env("NEXTEST", "1");
        runner.env("NEXTEST_BINARY_ID", "package::bin/name").env("NEXTEST_TEST_NAME", "a::b");
        output_of(runner).unwrap();

        let test = TestCase {
            binary: "package::bin/name".to_owned(),
            name: "a::b".to_owned(),
            conditions: Default::default(),
            programs: Default::default(),
        };
        let (time, _) = meter.read(&[&test]).0.remove(0);
        assert!(time > Duration::from_millis(200), "{time:?}");
    }
}
