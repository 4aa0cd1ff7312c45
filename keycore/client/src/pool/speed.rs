//! Measures how fast an engine answers, so that faster engines get its calls. Does no I/O, and
//! takes the current time as `now`.

use std::time::Duration;

use tokio::time::Instant;

/// A sample that comes this long after the previous one has its full weight.
const DECAY_TIME: Duration = Duration::from_millis(100);

/// Added to latencies before they are compared, so that scheduling noise diverts no calls.
const NOISE: Duration = Duration::from_millis(5);

/// A slow engine gets one call in this many as a probe, and at most one per [`DECAY_TIME`].
const CALLS_PER_PROBE: u64 = 40;

/// The consecutive late replies, and their time span, after which an engine is reported as slow.
const MIN_LATE_REPLIES: (u32, Duration) = (3, Duration::from_secs(2));

/// How long that report lasts without another late reply.
const REPORT_TIME: Duration = Duration::from_secs(30);

/// A time-weighted moving average (EWMA) of an engine's latency for quick calls.
#[derive(Default)]
pub(super) struct Speed {
    average: Duration,
    sampled_at: Option<Instant>,
    /// When the engine last got a call, and the pool's number of calls at that time.
    last_call: (Option<Instant>, u64),
    /// The number of consecutive late replies, and the time of the first.
    late: Option<(u32, Instant)>,
    last_ping: Duration,
    /// Whether pings have become faster since the last call.
    has_improved: bool,
}

impl Speed {
    pub(super) fn latency(&self) -> Option<Duration> {
        self.sampled_at.map(|_| self.average)
    }

    /// Records that the engine gets a call, after the pool has begun `calls`.
    pub(super) fn on_call(&mut self, calls: u64, now: Instant) {
        self.last_call = (Some(now), calls);
        self.has_improved = false;
    }

    /// Records a reply. `usual` is the latency that a comparable engine rarely exceeds.
    pub(super) fn on_reply(&mut self, latency: Duration, usual: Option<Duration>, now: Instant) {
        let interval = self.sampled_at.replace(now).map_or(DECAY_TIME, |last| now - last);
        // One quick probe restores an engine, while one slow reply may be an accident.
        let max_weight = if latency < self.average { 1.0 } else { 0.5 };
        let weight = (interval.as_secs_f64() / DECAY_TIME.as_secs_f64()).min(max_weight);
        let seconds = self.average.as_secs_f64() * (1.0 - weight) + latency.as_secs_f64() * weight;
        self.average = Duration::from_nanos((seconds * 1e9) as u64);
        let is_late = usual.is_some_and(|usual| latency > (usual + NOISE) * 2);
        let (count, since) = self.late.unwrap_or((0, now));
        self.late = is_late.then_some((count.saturating_add(1), since));
    }

    /// Records the round trip of a ping. With many pools, each makes too few calls to notice a
    /// change soon.
    pub(super) fn on_ping(&mut self, round_trip: Duration, now: Instant) {
        // No call is faster than a ping.
        self.average = self.average.max(round_trip / 2);
        self.sampled_at.get_or_insert(now);
        if std::mem::replace(&mut self.last_ping, round_trip) > (round_trip + NOISE) * 2 {
            self.has_improved = true;
        }
    }

    /// Returns how many times slower the engine is than the `fastest` latency, rounded down.
    /// Returns 1 if it is due for a probe.
    pub(super) fn slowdown(
        &self,
        fastest: impl FnOnce() -> Option<Duration>,
        calls: u64,
        now: Instant,
    ) -> usize {
        let (time, call) = self.last_call;
        let is_due =
            || calls >= call + CALLS_PER_PROBE && time.is_none_or(|it| now >= it + DECAY_TIME);
        if self.average < NOISE || self.has_improved || is_due() {
            return 1;
        }
        let ratio = |fastest| (self.average + NOISE).div_duration_f32(fastest + NOISE) as usize;
        fastest().map_or(1, ratio).max(1)
    }

    /// Returns the latency if the engine is consistently slower than another.
    pub(super) fn slow_latency(&self, now: Instant) -> Option<Duration> {
        let (count, since) = self.late?;
        let last = self.sampled_at?;
        let is_lasting = count >= MIN_LATE_REPLIES.0 && last - since >= MIN_LATE_REPLIES.1;
        (is_lasting && now < last + REPORT_TIME).then_some(self.average)
    }
}
