//! Polls for conditions that have no notification, such as a new file or the exit of a process that
//! is not a child.

use std::path::Path;
use std::time::{Duration, Instant};

/// Timeout for something that takes at most a few seconds on an idle machine.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);

/// Pause between two calls of a probe that takes no longer than this itself.
const MIN_PAUSE: Duration = Duration::from_millis(2);

const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Calls `probe` until it returns `Some`.
///
/// A cheap probe runs every few milliseconds, so it can observe short states. One that starts a
/// program would then occupy a whole core, so it runs less often as the wait gets longer.
///
/// # Panics
///
/// If that takes longer than `timeout`; the message contains `what`.
#[track_caller]
pub fn until<T>(what: &str, timeout: Duration, probe: impl FnMut() -> Option<T>) -> T {
    poll(what, timeout, MIN_PAUSE, probe)
}

/// Polls a condition that is expensive to check, for example because it runs a program.
///
/// # Panics
///
/// If it isn't met within [`DEFAULT_TIMEOUT`]; the message contains `what`.
#[track_caller]
pub fn eventually(what: &str, mut is_met: impl FnMut() -> bool) {
    poll(what, DEFAULT_TIMEOUT, Duration::from_millis(200), || is_met().then_some(()));
}

#[track_caller]
fn poll<T>(
    what: &str,
    timeout: Duration,
    min_pause: Duration,
    mut probe: impl FnMut() -> Option<T>,
) -> T {
    let started_at = Instant::now();
    // The duration of the fastest call. Others may include time that they were preempted.
    let mut cost = Duration::MAX;
    loop {
        let called_at = Instant::now();
        if let Some(value) = probe() {
            return value;
        }
        cost = cost.min(called_at.elapsed());
        let waited = started_at.elapsed();
        assert!(waited < timeout, "timed out after {timeout:?} waiting for: {what}");
        let pause = (cost.saturating_sub(MIN_PAUSE) * 20).min(waited / 4);
        std::thread::sleep(pause.clamp(min_pause, MAX_PAUSE));
    }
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
