//! Assigns one core to the server and another to the client, and measures the CPU time of a process
//! and its descendants.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::str::FromStr;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use xtask::error::Error;

/// Field numbers in `proc_pid_stat(5)`.
const PARENT_FIELD: usize = 4;
const USER_TIME_FIELD: usize = 14;
const SYSTEM_TIME_FIELD: usize = 15;

/// The first two cores that this process may use.
pub(crate) struct Cores {
    all: CpuSet,
    server: usize,
    client: usize,
}

impl Cores {
    pub(crate) fn choose() -> Result<Self, Error> {
        let all = sched_getaffinity(None).map_err(|error| Error::Cores(error.to_string()))?;
        let mut usable = (0..CpuSet::MAX_CPU).filter(|core| all.is_set(*core));
        match (usable.next(), usable.next()) {
            (Some(server), Some(client)) => Ok(Self { all, server, client }),
            _ => Err(Error::Cores("this process may use only one".to_owned())),
        }
    }

    /// Runs `start`. The processes that it starts stay on the server's core.
    pub(crate) fn pinned_to_server_core<T>(
        &self,
        start: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.with_affinity(&[self.server], start)
    }

    /// Like [`Self::pinned_to_server_core`], for the client's core.
    pub(crate) fn pinned_to_client_core<T>(
        &self,
        start: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.with_affinity(&[self.client], start)
    }

    /// Like [`Self::pinned_to_server_core`], for both cores. An engine that starts on one core
    /// signs in a mode of its own, so engines start on two and then [`Self::move_to_server`].
    pub(crate) fn pinned_to_both_cores<T>(
        &self,
        start: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.with_affinity(&[self.server, self.client], start)
    }

    /// Moves all existing threads of a process and of its descendants to the server's core.
    pub(crate) fn move_to_server(&self, root: Pid) -> Result<(), Error> {
        let mut processes = std::iter::once(root).chain(descendants(root)?);
        processes.try_for_each(|process| move_threads(process, self.server))
    }

    /// Moves all existing threads of a process to the client's core.
    pub(crate) fn move_to_client(&self, process: Pid) -> Result<(), Error> {
        move_threads(process, self.client)
    }

    /// Child processes inherit the affinity of the thread that starts them.
    fn with_affinity<T>(
        &self,
        cores: &[usize],
        start: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        sched_setaffinity(None, &cpu_set(cores))
            .map_err(|error| Error::Cores(error.to_string()))?;
        let result = start();
        sched_setaffinity(None, &self.all).map_err(|error| Error::Cores(error.to_string()))?;
        result
    }
}

fn move_threads(process: Pid, core: usize) -> Result<(), Error> {
    let tasks = format!("/proc/{}/task", process.as_raw_pid());
    for entry in fs::read_dir(&tasks).map_err(Error::file(Path::new(&tasks)))?.flatten() {
        // Passing `None` would set the affinity of this thread.
        let Some(thread) =
            entry.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?))
        else {
            continue;
        };
        match sched_setaffinity(Some(thread), &cpu_set(&[core])) {
            // The thread may have exited since it was listed.
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => return Err(Error::Cores(error.to_string())),
        }
    }
    Ok(())
}

fn cpu_set(cores: &[usize]) -> CpuSet {
    let mut set = CpuSet::new();
    for core in cores {
        set.set(*core);
    }
    set
}

/// Returns the user and system CPU time of a process and its descendants. Threads that have exited
/// are not counted, so a difference is only valid if no thread exited in between.
pub(crate) fn cpu_time(root: Pid) -> Result<Duration, Error> {
    let mut total = Duration::ZERO;
    for pid in process_tree(root.as_raw_pid())? {
        let tasks = format!("/proc/{pid}/task");
        // A process may have exited since it was listed.
        let Ok(entries) = fs::read_dir(&tasks) else { continue };
        for task in entries.flatten() {
            total += run_time(&task.path()).unwrap_or_default();
        }
    }
    Ok(total)
}

/// Returns the CPU time of one process, including threads that have exited. It has only the
/// resolution of a clock tick, usually 10 ms.
pub(crate) fn cpu_time_with_exited_threads(process: Pid) -> Result<Duration, Error> {
    let pid = process.as_raw_pid();
    let ticks =
        stat_field::<u64>(pid, USER_TIME_FIELD).zip(stat_field::<u64>(pid, SYSTEM_TIME_FIELD));
    let (user, system) =
        ticks.ok_or_else(|| Error::Cores(format!("can't read /proc/{pid}/stat")))?;
    Ok(Duration::from_micros((user + system) * 1_000_000 / rustix::param::clock_ticks_per_second()))
}

/// Returns the descendants of a process.
pub(crate) fn descendants(root: Pid) -> Result<Vec<Pid>, Error> {
    Ok(process_tree(root.as_raw_pid())?.into_iter().skip(1).filter_map(Pid::from_raw).collect())
}

/// Resident memory of a process and all its descendants.
pub(crate) fn total_resident_kib(root: Pid) -> Result<u64, Error> {
    let processes = process_tree(root.as_raw_pid())?.into_iter().filter_map(Pid::from_raw);
    processes.map(super::scale::resident_kib).sum()
}

/// Sums a field of `smaps_rollup` over a process and its descendants, in MiB.
pub(crate) fn total_mib(root: Pid, field: &str) -> Result<f64, Error> {
    let mut total = 0.0;
    for pid in process_tree(root.as_raw_pid())? {
        let path = format!("/proc/{pid}/smaps_rollup");
        let text = fs::read_to_string(&path).map_err(Error::file(&path))?;
        let kib = text.lines().find_map(|line| {
            line.strip_prefix(field)?.strip_suffix("kB")?.trim().parse::<f64>().ok()
        });
        total += kib.ok_or_else(|| Error::LoadReport(format!("{path} has no {field}")))? / 1024.0;
    }
    Ok(total)
}

/// Counts the processes and threads of a server, for the report.
pub(crate) fn count_processes(root: Pid) -> Result<(usize, usize), Error> {
    let processes = process_tree(root.as_raw_pid())?;
    let threads = processes
        .iter()
        .filter_map(|pid| Some(fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().count()))
        .sum();
    Ok((processes.len(), threads))
}

/// First field of `schedstat`: nanoseconds on a CPU.
fn run_time(task: &Path) -> Option<Duration> {
    let text = fs::read_to_string(task.join("schedstat")).ok()?;
    text.split_ascii_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

/// Returns the ids of a process and of all its descendants.
fn process_tree(root: i32) -> Result<Vec<i32>, Error> {
    let mut children: HashMap<i32, Vec<i32>> = HashMap::new();
    for entry in fs::read_dir("/proc").map_err(Error::file("/proc"))?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        if let Some(parent) = stat_field(pid, PARENT_FIELD) {
            children.entry(parent).or_default().push(pid);
        }
    }
    let mut found = vec![root];
    let mut next = 0;
    while let Some(pid) = found.get(next) {
        found.extend(children.remove(pid).unwrap_or_default());
        next += 1;
    }
    Ok(found)
}

fn stat_field<T: FromStr>(pid: i32, number: usize) -> Option<T> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the name in parentheses. It may contain anything, even parentheses.
    stat.rsplit(')').next()?.split_ascii_whitespace().nth(number - 3)?.parse().ok()
}

/// Checks that the kernel provides the statistics that [`cpu_time`] reads.
pub(crate) fn check_cpu_time_accounting() -> Result<(), Error> {
    let own_time =
        run_time(Path::new("/proc/self/task").join(std::process::id().to_string()).as_path());
    match own_time {
        Some(time) if time > Duration::ZERO => Ok(()),
        _ => Err(Error::Cores("this kernel keeps no schedstat, so CPU time is unknown".to_owned())),
    }
}

/// Returns the first line of a program's version output, for the report.
pub(crate) fn version_of(program: &Path, argument: &str) -> String {
    version_output(program, argument).lines().next().unwrap_or("unknown").trim().to_owned()
}

/// Returns the version of nginx or HAProxy, and of the TLS library that it runs with.
pub(crate) fn version_with_library(program: &Path, argument: &str) -> String {
    summarize_build(&version_output(program, argument))
}

/// Returns the version of stunnel, and of the TLS library that it runs with.
pub(crate) fn stunnel_version(program: &Path) -> String {
    let output = version_output(program, "-version");
    let lines =
        output.lines().filter(|line| line.starts_with("stunnel ") || line.contains("unning "));
    lines.collect::<Vec<_>>().join(", ")
}

fn summarize_build(output: &str) -> String {
    let version = output.lines().next().unwrap_or("unknown");
    // HAProxy's first line ends with its web site.
    let version = version.split(" - http").next().unwrap_or(version).trim();
    let line_after = |words: &str| output.split_once(words)?.1.lines().next();
    let library = line_after("(running with ")
        .and_then(|rest| rest.strip_suffix(')'))
        .or_else(|| line_after("built with "))
        .or_else(|| {
            let mut lines = output.lines().filter_map(|line| line.strip_prefix("Running on "));
            lines.find_map(|line| Some(line.split_once(" version : ")?.1))
        });
    format!("{version}, with {}", library.unwrap_or("an unknown TLS library").trim())
}

fn version_output(program: &Path, argument: &str) -> String {
    let Ok(output) = Command::new(program).arg(argument).output() else { return String::new() };
    let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
    String::from_utf8_lossy(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runtime_library_version_is_preferred() {
        for (output, expected) in [
            ("nginx version: 1\nbuilt with A 2 (running with A 3)\n", "nginx version: 1, with A 3"),
            ("nginx version: 1\nbuilt by gcc\nbuilt with A 2\n", "nginx version: 1, with A 2"),
            (
                "HAProxy version 3 - https://haproxy.org/\nRunning on: Linux\n\
                 Built with OpenSSL version : A 2\nRunning on OpenSSL version : A 3\n",
                "HAProxy version 3, with A 3",
            ),
            ("", "unknown, with an unknown TLS library"),
        ] {
            assert_eq!(summarize_build(output), expected);
        }
    }

    #[test]
    fn descendants_are_counted_with_their_parent() {
        let mut child = Command::new("sh").args(["-c", "sleep 60 & wait"]).spawn().unwrap();
        let shell = Pid::from_child(&child);
        let deadline = std::time::Instant::now() + Duration::from_secs(5);
        while count_processes(shell).unwrap() != (2, 2) {
            assert!(std::time::Instant::now() < deadline);
            std::thread::sleep(Duration::from_millis(2));
        }
        let own_tree = process_tree(i32::try_from(std::process::id()).unwrap()).unwrap();
        let shell_tree = process_tree(shell.as_raw_pid()).unwrap();
        assert!(shell_tree.iter().all(|pid| own_tree.contains(pid)));
        for pid in shell_tree.into_iter().rev() {
            rustix::process::kill_process(
                Pid::from_raw(pid).unwrap(),
                rustix::process::Signal::KILL,
            )
            .unwrap();
        }
        child.wait().unwrap();
    }

    #[test]
    fn the_time_of_an_exited_thread_is_counted() {
        let own_pid = rustix::process::getpid();
        let before = cpu_time_with_exited_threads(own_pid).unwrap();
        let work = || {
            let thread = Path::new("/proc/thread-self");
            while run_time(thread).unwrap() < Duration::from_millis(60) {}
        };
        std::thread::spawn(work).join().unwrap();
        let after = cpu_time_with_exited_threads(own_pid).unwrap();
        assert!(after >= before + Duration::from_millis(40), "{before:?}, {after:?}");
    }

    #[test]
    fn cpu_time_grows_with_work() {
        let own_pid = Pid::from_raw(i32::try_from(std::process::id()).unwrap()).unwrap();
        let before = cpu_time(own_pid).unwrap();
        let mut sum = 0_u64;
        while cpu_time(own_pid).unwrap() < before + Duration::from_millis(5) {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
        check_cpu_time_accounting().unwrap();
    }
}
