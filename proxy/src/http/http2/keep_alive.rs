//! Detects dead connections.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

/// Uses pings to detect a dead peer while its requests are in flight.
pub(crate) struct KeepAlive {
    pings: PingPong,
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    pub(crate) awaiting_pong: bool,
}

impl KeepAlive {
    pub(crate) fn new(pings: PingPong, interval: Duration, timeout: Duration) -> Self {
        Self { pings, interval, timeout, timer: Box::pin(sleep(interval)), awaiting_pong: false }
    }

    /// Ready when the peer shows no activity for `timeout` after a ping. `take_activity` returns
    /// whether it has shown any since the last call.
    pub(crate) fn poll_dead(
        &mut self,
        cx: &mut Context<'_>,
        take_activity: impl Fn() -> bool,
    ) -> Poll<()> {
        loop {
            if self.awaiting_pong && self.pings.poll_pong(cx).is_ready() {
                self.awaiting_pong = false;
            }
            ready!(self.timer.as_mut().poll(cx));
            let mut delay = self.interval;
            if !take_activity() {
                if self.awaiting_pong {
                    return Poll::Ready(());
                }
                self.awaiting_pong = self.pings.send_ping(Ping::opaque()).is_ok();
                delay = self.timeout;
            }
            self.timer.as_mut().reset(Instant::now() + delay);
        }
    }
}
