//! The timer of `exchange-timeout`.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// The time by which an upstream's response must be complete.
pub(crate) struct Deadline {
    pub(super) timeout: Duration,
    timer: Pin<Box<Sleep>>,
}

impl Deadline {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, timer: Box::pin(sleep(timeout)) }
    }

    /// Returns the timeout once it has passed.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Duration> {
        self.timer.as_mut().poll(cx).map(|()| self.timeout)
    }
}
