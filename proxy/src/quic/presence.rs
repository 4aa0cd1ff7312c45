//! Tells whether the client of an unanswered handshake is still there.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::pause;

/// A bound on the client's first probe timeout, which is a second, or three round trips once it has
/// measured one (RFC 9002, section 6.2).
const MAX_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The arrival times of a client's datagrams during its handshake.
///
/// A queued handshake can't read its packets, and a client that times out sends no close. But one
/// that still waits repeats its unacknowledged packets, at intervals that double.
#[derive(Clone)]
pub(crate) struct Presence(Rc<Arrivals>);

struct Arrivals {
    first: Instant,
    last: Cell<Instant>,
    next: Notify,
}

impl Presence {
    /// Creates the state of a client whose first datagram has just been read.
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let first = pause::earliest_arrival(now);
        Self(Rc::new(Arrivals { first, last: Cell::new(now), next: Notify::new() }))
    }

    pub(crate) fn on_datagram(&self) {
        self.0.last.set(Instant::now());
        self.0.next.notify_waiters();
    }

    /// Waits until the client's next retransmission is overdue. Returns when it was last seen.
    pub(crate) async fn departure(&self) -> Instant {
        loop {
            let now = Instant::now();
            let last_seen = self.0.last.get();
            let overdue_at = pause::restart(last_seen, now) + self.interval();
            if overdue_at <= now {
                return last_seen;
            }
            sleep_until(overdue_at).await;
        }
    }

    /// After a departure, waits for one more retransmission, because the overdue one may have been
    /// lost. Returns whether it has arrived.
    pub(crate) async fn has_returned(&self) -> bool {
        pause::timeout(2 * self.interval(), pin!(self.0.next.notified())).await.is_ok()
    }

    /// The next interval between retransmissions is the sum of all earlier ones, plus the first.
    fn interval(&self) -> Duration {
        self.0.last.get() - self.0.first + MAX_PROBE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the seconds at which a client that is heard at these seconds is reported as gone,
    /// and whether it has then returned.
    async fn departures(arrivals: &[u32]) -> Vec<(u64, bool)> {
        let start = Instant::now();
        let presence = Presence::new();
        let client = async {
            for &second in arrivals {
                sleep_until(start + SECOND * second).await;
                presence.on_datagram();
            }
        };
        let proxy = async {
            let mut departures = Vec::new();
            while departures.last().is_none_or(|&(_, has_returned)| has_returned) {
                presence.departure().await;
                departures.push((start.elapsed().as_secs(), presence.has_returned().await));
            }
            departures
        };
        tokio::join!(client, proxy).1
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_misses_two_retransmissions_is_gone() {
        tokio::spawn(pause::heartbeat());
        assert_eq!(departures(&[]).await, [(3, false)]);
        assert_eq!(departures(&[1, 3, 7, 15]).await, [(33, false)]);
        assert_eq!(departures(&[1, 7, 15]).await, [(5, true), (33, false)]);

        // The client's first four datagrams are read after a pause of eight seconds.
        sleep(SECOND).await;
        advance(SECOND * 8).await;
        let [(second, false)] = departures(&[7]).await[..] else { panic!("it was gone too early") };
        assert!(second > 23, "its next retransmission is due then");
    }
}
