//! The timeout of a handshake, which counts only time for which the client may be responsible.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::Instant;

use crate::pause;

/// How long a client may take under [`Pressure`].
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How long a client may send nothing at all during a shortage. The first bytes normally
/// arrive together with the connection.
const SILENT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How often a slow handshake checks for [`Pressure`].
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Measures a client's time. It stops in the proxy's queues, and a [`pause`] restarts it.
pub(crate) struct HandshakeTimer {
    state: Cell<State>,
}

#[derive(Clone, Copy)]
enum State {
    /// The client has sent nothing.
    Silent {
        since: Instant,
    },
    Running {
        since: Instant,
    },
    Queued {
        elapsed: Duration,
    },
}

/// Why a handshake was cancelled.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Expired {
    Timeout,
    /// Its grace period had ended, and the proxy was under [`Pressure`].
    Evicted,
}

/// A reason to close slow handshakes early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pressure {
    None,
    Drain,
    /// Connections are scarce. A long timeout would make it cheap to occupy all of them.
    Shortage,
}

impl HandshakeTimer {
    pub(crate) fn new(accepted: Instant) -> Self {
        Self { state: Cell::new(State::Silent { since: accepted }) }
    }

    /// Records that the client has sent something.
    pub(crate) fn on_first_bytes(&self) {
        if let State::Silent { since } = self.state.get() {
            self.state.set(State::Running { since });
        }
    }

    /// Stops the timer until `queue` is ready.
    pub(crate) async fn stopped_during<F: Future>(&self, queue: Pin<&mut F>) -> F::Output {
        let elapsed = self.elapsed();
        self.state.set(State::Queued { elapsed });
        let output = queue.await;
        self.state.set(State::Running { since: Instant::now() - elapsed });
        output
    }

    /// Runs `handshake` until the client has used up `timeout`, or its grace period.
    pub(crate) async fn limit<F: Future>(
        &self,
        mut handshake: Pin<&mut F>,
        timeout: Duration,
        pressure: impl Fn() -> Pressure,
    ) -> Result<F::Output, Expired> {
        let mut next_check = timeout.saturating_sub(self.elapsed()).min(POLL_INTERVAL);
        loop {
            if let Ok(output) = tokio::time::timeout(next_check, handshake.as_mut()).await {
                return Ok(output);
            }
            let grace_period = match (self.state.get(), pressure()) {
                (State::Queued { .. }, _) => {
                    next_check = POLL_INTERVAL;
                    continue;
                }
                (_, Pressure::None) => Duration::MAX,
                (State::Silent { .. }, Pressure::Shortage) => SILENT_GRACE_PERIOD,
                (_, Pressure::Drain | Pressure::Shortage) => GRACE_PERIOD,
            };
            let elapsed = self.elapsed();
            if elapsed >= timeout {
                return Err(Expired::Timeout);
            }
            if elapsed >= grace_period {
                return Err(Expired::Evicted);
            }
            next_check = (timeout - elapsed).min(POLL_INTERVAL);
        }
    }

    fn elapsed(&self) -> Duration {
        match self.state.get() {
            State::Silent { since } | State::Running { since } => {
                let now = Instant::now();
                now - pause::restart(since, now)
            }
            State::Queued { elapsed } => elapsed,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use tokio::time::{advance, sleep};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn only_the_clients_own_time_counts() {
        tokio::spawn(pause::heartbeat());
        // A client without a time in a queue stays silent. A pause begins a second after the queue.
        for case @ (queued, paused, pressure, expected, seconds) in [
            (None, 0, Pressure::None, &Expired::Timeout, 60),
            (None, 0, Pressure::Shortage, &Expired::Evicted, 1),
            (None, 0, Pressure::Drain, &Expired::Evicted, 10),
            (None, 100, Pressure::None, &Expired::Timeout, 161),
            (Some(0), 0, Pressure::None, &Expired::Timeout, 60),
            (Some(0), 0, Pressure::Shortage, &Expired::Evicted, 10),
            (Some(300), 0, Pressure::None, &Expired::Timeout, 360),
            (Some(300), 0, Pressure::Shortage, &Expired::Evicted, 310),
            (Some(300), 0, Pressure::Drain, &Expired::Evicted, 310),
        ] {
            let start = Instant::now();
            let timer = HandshakeTimer::new(start);
            let handshake = pin!(async {
                if let Some(seconds) = queued {
                    timer.on_first_bytes();
                    timer.stopped_during(pin!(sleep(SECOND * seconds))).await;
                }
                sleep(SECOND).await;
                advance(SECOND * paused).await;
                pending::<()>().await;
            });
            let result = timer.limit(handshake, SECOND * 60, || pressure).await;
            assert_eq!(result.as_ref(), Err(expected), "{case:?}");
            assert_eq!(start.elapsed().as_secs(), seconds, "{case:?}");
        }
    }
}
