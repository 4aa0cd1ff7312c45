//! Distinguishes a lasting overload from a burst, and learns how long its clients wait.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// A shorter wait is no sign of overload.
pub(super) const TARGET_WAIT: Duration = Duration::from_millis(100);

/// How long a queue must stand before an overload can begin, and lose no client before it ends.
const INTERVAL: Duration = Duration::from_secs(2);

/// An overload begins with so many recent departures, and one for so many served clients. A few
/// impatient clients waste too little to justify a change of order.
const MIN_DEPARTURES: u32 = 3;
const MAX_SERVED_PER_DEPARTURE: u32 = 10;

/// How many of the latest departures predict the next ones.
const REMEMBERED_DEPARTURES: usize = 32;

/// The most time that is reserved for the rest of a client's handshake, and for its request.
const MAX_MARGIN: Duration = Duration::from_secs(1);

/// CoDel's test for a standing queue (RFC 8289), with one more condition: clients leave it. A fixed
/// number of patient clients also forms a standing queue, but all of them are served.
///
/// The proxy's own refusals are no input, so they can neither start nor prolong an overload.
#[derive(Default)]
pub(super) struct Overload {
    state: State,
    /// Recent clients. The counts are halved in each [`INTERVAL`].
    served: u32,
    departed: u32,
    halved_at: Option<Instant>,
    latest_departures: VecDeque<Departure>,
    /// The wait of an impatient client among `latest_departures`, and the longest wait.
    impatient: Departure,
    longest_wait: Duration,
}

#[derive(Default, Clone, Copy)]
enum State {
    /// Clients are served within [`TARGET_WAIT`].
    #[default]
    Flowing,
    /// Every client that was served since this time had waited longer. Nobody is served while the
    /// engines restart, so that time does not count.
    Backlogged { since: Instant },
    /// The backlog has lasted for [`INTERVAL`], but its clients wait.
    Standing,
    /// Clients leave the standing queue.
    Overloaded { last_departure: Instant },
}

/// The wait of a client that has left. TCP reports the exact time, but QUIC only a range.
#[derive(Default, Clone, Copy)]
pub(super) struct Departure {
    pub(super) min_wait: Duration,
    pub(super) max_wait: Duration,
}

impl Overload {
    pub(super) fn is_active(&self, now: Instant) -> bool {
        matches!(self.state_at(now), State::Overloaded { .. })
    }

    /// During an overload, returns the waits at which a client would probably leave before it is
    /// served, if a signature takes `latency`.
    pub(super) fn futile_waits(&self, latency: Duration, now: Instant) -> Option<Range<Duration>> {
        if !self.is_active(now) {
            return None;
        }
        let Departure { min_wait, max_wait } = self.impatient;
        let safe_wait = min_wait - (min_wait / 4).min(MAX_MARGIN);
        // Passing over a client that would have stayed makes it leave, which would sustain the
        // overload. So the caution is in proportion to the departures, and too small to explain
        // them. It is complete if half of the clients leave.
        let clients = self.served as f32 + self.departed as f32;
        let caution = (2.0 * self.departed as f32 / clients.max(1.0)).min(1.0);
        let usable_wait = max_wait.saturating_sub((max_wait - safe_wait).mul_f32(caution));
        Some(usable_wait.saturating_sub(latency).max(TARGET_WAIT)..self.longest_wait + MAX_MARGIN)
    }

    /// Records that a client is served after this wait.
    pub(super) fn on_served(&mut self, wait: Duration, now: Instant) {
        self.state = match self.state_at(now) {
            overloaded @ State::Overloaded { .. } => overloaded,
            _ if wait < TARGET_WAIT => State::Flowing,
            State::Flowing => State::Backlogged { since: now },
            unchanged => unchanged,
        };
        if self.halved_at.is_none_or(|halved_at| halved_at + INTERVAL <= now) {
            // Halving keeps the proportion, where a reset would let a few departures outweigh it.
            self.halved_at = Some(now);
            self.served /= 2;
            self.departed /= 2;
        }
        self.served += 1;
    }

    /// Records that a client has found the queue empty.
    pub(super) fn on_empty(&mut self, now: Instant) {
        if !self.is_active(now) {
            self.state = State::Flowing;
        }
    }

    /// Records that a client has left during or after its wait.
    pub(super) fn on_departure(&mut self, departure: Departure, now: Instant) {
        match self.state_at(now) {
            State::Flowing | State::Backlogged { .. } => return,
            State::Standing => {
                self.departed = self.departed.saturating_add(1);
                if self.departed < MIN_DEPARTURES.max(self.served / MAX_SERVED_PER_DEPARTURE) {
                    return;
                }
                // The clients of an earlier overload say nothing about these.
                self.latest_departures.clear();
            }
            State::Overloaded { .. } => self.departed = self.departed.saturating_add(1),
        }
        self.state = State::Overloaded { last_departure: now };
        self.remember(departure);
    }

    fn remember(&mut self, departure: Departure) {
        if self.latest_departures.len() == REMEMBERED_DEPARTURES {
            self.latest_departures.pop_front();
        }
        self.latest_departures.push_back(departure);
        let mut sorted = Vec::from(self.latest_departures.clone());
        sorted.sort_unstable_by_key(|it| it.max_wait);
        // Without the quickest tenth, so that a few scanners can't make all waits look futile.
        self.impatient = sorted[sorted.len() / 10];
        self.longest_wait = sorted[sorted.len() - 1].max_wait;
    }

    /// Returns the state after the transitions that only need time.
    fn state_at(&self, now: Instant) -> State {
        match self.state {
            State::Backlogged { since } if since + INTERVAL <= now => State::Standing,
            State::Overloaded { last_departure } if last_departure + INTERVAL <= now => {
                State::Standing
            }
            unchanged => unchanged,
        }
    }
}
