//! Polls for conditions that have no notification, such as a new file or the exit of a process that
//! is not a child.

use std::path::Path;
use std::time::{Duration, Instant};

/// Timeout for something that takes at most a few seconds on an idle machine.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);

/// Calls `probe` until it returns `Some`.
///
/// # Panics
///
/// If that takes longer than `timeout`; the message contains `what`.
#[track_caller]
pub fn until<T>(what: &str, timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out after {timeout:?} waiting for: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Polls a condition that is expensive to check, for example because it runs a program.
///
/// # Panics
///
/// If it isn't met within [`DEFAULT_TIMEOUT`]; the message contains `what`.
#[track_caller]
pub fn eventually(what: &str, mut is_met: impl FnMut() -> bool) {
    until(what, DEFAULT_TIMEOUT, || {
        is_met().then_some(()).or_else(|| {
            std::thread::sleep(Duration::from_millis(200));
            None
        })
    });
}

/// Returns whether a process exists and is not a zombie.
pub fn is_running(pid: i32) -> bool {
    is_alive(Path::new(&format!("/proc/{pid}")))
}

/// Like [`is_running`], for the directory of a process or thread in `/proc`.
pub(crate) fn is_alive(process: &Path) -> bool {
    std::fs::read_to_string(process.join("stat")).is_ok_and(|stat| {
        stat.rsplit(')').next().is_some_and(|rest| !rest.trim_start().starts_with(['Z', 'X']))
    })
}
