//! Restarts timeouts after the worker has been paused, for example by `SIGSTOP` or a migration of
//! its virtual machine. The clock keeps running meanwhile, but no peer is to blame for that time.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, sleep as plain_sleep};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A longer gap between heartbeats is a pause. The default timeouts outlast a shorter one.
const MAX_GAP: Duration = Duration::from_secs(2);

thread_local! {
    /// When this thread was last seen running. `None` if it has no [`heartbeat`].
    static LAST_SEEN: Cell<Option<Instant>> = const { Cell::new(None) };
    static LAST_PAUSE: Cell<Option<Pause>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct Pause {
    start: Instant,
    end: Instant,
}

/// The error of [`timeout`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Elapsed;

/// Detects the pauses of the calling thread. Never returns.
pub(crate) async fn heartbeat() {
    loop {
        let now = Instant::now();
        detect(now);
        LAST_SEEN.set(Some(now));
        plain_sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Returns the start of a timeout that began at `start`: that time, or the end of a later pause.
pub(crate) fn restart(start: Instant, now: Instant) -> Instant {
    // After a pause, other timers may fire before the heartbeat's.
    detect(now);
    match LAST_PAUSE.get() {
        Some(pause) => start.max(pause.end),
        None => start,
    }
}

/// Returns the earliest time at which data that is read `now` may have arrived.
pub(crate) fn earliest_arrival(now: Instant) -> Instant {
    detect(now);
    match LAST_PAUSE.get() {
        Some(pause) if now - pause.end < MAX_GAP => pause.start,
        _ => now,
    }
}

/// Waits until `duration` has passed without a pause.
pub(crate) async fn sleep(duration: Duration) {
    let start = Instant::now();
    let mut remaining = duration;
    loop {
        plain_sleep(remaining).await;
        let now = Instant::now();
        remaining = duration.saturating_sub(now - restart(start, now));
        if remaining.is_zero() {
            return;
        }
    }
}

/// Like [`tokio::time::timeout`], but a pause restarts it.
pub(crate) async fn timeout<F: Future>(
    duration: Duration,
    future: Pin<&mut F>,
) -> Result<F::Output, Elapsed> {
    tokio::select! {
        biased;
        output = future => Ok(output),
        () = sleep(duration) => Err(Elapsed),
    }
}

fn detect(now: Instant) {
    if let Some(last_seen) = LAST_SEEN.get()
        && now - last_seen > MAX_GAP
    {
        LAST_SEEN.set(Some(now));
        LAST_PAUSE.set(Some(Pause { start: last_seen, end: now }));
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_pause_restarts_a_timeout() {
        tokio::spawn(heartbeat());
        // The pause begins after a second. It ends before, at or after the deadline.
        for (pause, expected) in [(0, 5), (3, 9), (4, 10), (12, 18)] {
            let start = Instant::now();
            let pausing = async {
                plain_sleep(SECOND).await;
                advance(SECOND * pause).await;
            };
            let never = pin!(pending::<()>());
            let (result, ()) = tokio::join!(timeout(SECOND * 5, never), pausing);
            assert_eq!((result, start.elapsed()), (Err(Elapsed), SECOND * expected));
        }
    }
}
