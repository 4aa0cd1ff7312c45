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

    /// Call this when there is no data. Returns ready if none has arrived within the limit;
    /// otherwise the task is woken when the limit is reached.
    pub(crate) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_undelivered(cx, || None)
    }

    /// Like [`Self::poll_stalled`], for data that is being sent. Before the timer expires, it asks
    /// `last_progress`, and counts from that time.
    pub(crate) fn poll_undelivered(
        &mut self,
        cx: &mut Context<'_>,
        last_progress: impl Fn() -> Option<Instant>,
    ) -> Poll<()> {
        let since = self.since.get_or_insert_with(Instant::now);
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(*since + self.limit)));
        while timer.as_mut().poll(cx).is_ready() {
            *since = last_progress().map_or(*since, |time| time.max(*since));
            let deadline = *since + self.limit;
            if deadline <= Instant::now() {
                return Poll::Ready(());
            }
            timer.as_mut().reset(deadline);
        }
        Poll::Pending
    }
}
