//! An inactivity timer for streamed data.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// Detects that no data has arrived for too long. It costs nothing until the first wait, and then
/// one clock read per wait, because the timer is reset only when it fires.
pub(crate) struct StallTimer {
    limit: Duration,
    /// The beginning of the current wait.
    since: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl StallTimer {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, since: None, timer: None }
    }

    pub(crate) fn limit(&self) -> Duration {
        self.limit
    }

    /// Raises the limit to at least `limit`.
    pub(crate) fn extend_limit(&mut self, limit: Duration) {
        self.limit = self.limit.max(limit);
    }

    /// Records progress, which ends the current wait.
    pub(crate) fn reset(&mut self) {
        self.since = None;
    }

    /// Records progress at an earlier time. The current wait then counts from that time.
    pub(crate) fn progressed_at(&mut self, time: Instant) {
        self.since = self.since.map(|since| since.max(time));
    }

    /// Call this when there is no data. Returns ready if none has arrived within the limit;
    /// otherwise the task is woken when the limit is reached.
    pub(crate) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let since = *self.since.get_or_insert_with(Instant::now);
        let deadline = since + self.limit;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        while timer.as_mut().poll(cx).is_ready() {
            if deadline <= Instant::now() {
                return Poll::Ready(());
            }
            timer.as_mut().reset(deadline);
        }
        Poll::Pending
    }
}
