//! Distinguishes a lasting overload from a burst.

use std::time::Duration;

use tokio::time::Instant;

/// A shorter wait is no sign of overload.
pub(super) const TARGET_WAIT: Duration = Duration::from_millis(100);

/// How long a queue must stand before an overload can begin, and lose no client before it ends.
const INTERVAL: Duration = Duration::from_secs(2);

/// An overload begins with so many recently lost clients, and one for so many served ones.
/// Refused clients come back and prolong it, so a few impatient ones must not start it.
const MIN_LOST: u32 = 3;
const MAX_SERVED_PER_LOST: u32 = 10;

/// CoDel's test for a standing queue (RFC 8289), with one more condition: the queue loses clients.
/// A fixed number of patient clients also forms a standing queue, but all of them are served.
#[derive(Default)]
pub(super) struct Overload {
    /// Since this time, every client that was served had waited for [`TARGET_WAIT`]. Nobody is
    /// served while the engines restart, so that time does not count.
    standing_since: Option<Instant>,
    /// The first and the latest loss of the latest overload.
    losses: Option<(Instant, Instant)>,
    /// When the counts of recent clients were last halved.
    counted_since: Option<Instant>,
    served: u32,
    lost: u32,
}

impl Overload {
    /// Returns when the current overload began.
    pub(super) fn since(&self, now: Instant) -> Option<Instant> {
        self.losses.filter(|&(_, latest)| now < latest + INTERVAL).map(|(first, _)| first)
    }

    /// Records that a client is served after this wait.
    pub(super) fn on_served(&mut self, wait: Duration, now: Instant) {
        self.standing_since = (wait >= TARGET_WAIT).then(|| self.standing_since.unwrap_or(now));
        if self.counted_since.is_none_or(|since| since + INTERVAL <= now) {
            // Halving keeps the proportion, where a reset would let a few losses outweigh it.
            (self.counted_since, self.served, self.lost) =
                (Some(now), self.served / 2, self.lost / 2);
        }
        self.served += 1;
    }

    pub(super) fn on_empty(&mut self) {
        self.standing_since = None;
    }

    /// Records that a client gave up or was refused.
    pub(super) fn on_loss(&mut self, now: Instant) {
        let is_standing = self.standing_since.is_some_and(|since| since + INTERVAL <= now);
        self.lost = self.lost.saturating_add(is_standing.into());
        let begins = is_standing && self.lost >= MIN_LOST.max(self.served / MAX_SERVED_PER_LOST);
        self.losses = self.since(now).or(begins.then_some(now)).map(|first| (first, now));
    }
}
