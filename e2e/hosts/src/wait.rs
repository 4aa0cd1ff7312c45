//! Waits for something that causes no event, such as a file or the death of another program's
//! process.

use std::path::Path;
use std::time::{Duration, Instant};

/// Time limit for something that takes a few seconds at most on an idle machine.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);

/// Calls `probe` until it returns something.
///
/// # Panics
///
/// If that takes longer than `limit`; the message contains `what`.
#[track_caller]
pub fn until<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + limit;
    loop {
        if let Some(answer) = probe() {
            return answer;
        }
        assert!(Instant::now() < end, "waited {limit:?} in vain: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Waits for a condition that is expensive to ask for, as by running a program.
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

/// Whether a process exists and is not a zombie.
pub fn is_running(pid: i32) -> bool {
    is_alive(Path::new(&format!("/proc/{pid}")))
}

/// The same for a directory in `/proc`.
pub(crate) fn is_alive(process: &Path) -> bool {
    std::fs::read_to_string(process.join("stat")).is_ok_and(|stat| {
        stat.rsplit(')').next().is_some_and(|rest| !rest.trim_start().starts_with(['Z', 'X']))
    })
}
