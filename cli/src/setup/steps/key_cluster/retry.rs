//! Repeats a request while etcd or the engines are not ready for it.

use std::time::Duration;

/// Calls `attempt` until it succeeds. After `timeout`, returns its last error.
pub(crate) fn retry<T, E>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    const PAUSE: Duration = Duration::from_millis(500);
    let deadline = std::time::Instant::now() + timeout;
    loop {
        match attempt() {
            Err(_) if std::time::Instant::now() < deadline => std::thread::sleep(PAUSE),
            outcome => return outcome,
        }
    }
}
