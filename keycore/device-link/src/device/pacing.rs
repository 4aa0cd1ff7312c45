//! Learns how many signatures a device should get at once, and how often.
//!
//! Many devices accept several sessions but sign one at a time. If all sessions were used, calls
//! would queue inside the library, miss their deadline, and look like a hang.

use std::time::{Duration, Instant};

/// The time for a signature that is assumed until one has been measured.
const ASSUMED_LATENCY: Duration = Duration::from_secs(1);

/// The bounds of the time between two calls to a device that throttles.
const MIN_SPACING: Duration = Duration::from_millis(2);
const MAX_SPACING: Duration = Duration::from_secs(1);

/// How far calls may catch up after a pause. It covers the resolution of the timer.
const BURST: Duration = Duration::from_millis(50);

/// The time without throttling after which the rate doubles.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Pacing {
    /// The longest that a call should take.
    target: Duration,
    max_window: usize,
    /// The number of signatures that may run at once.
    window: usize,
    /// A moving average of the time that signatures take.
    latency: Option<Duration>,
    /// The time between two calls. It is zero unless the device throttles.
    spacing: Duration,
    next_start: Instant,
    slowed_at: Instant,
    next_recovery: Instant,
}

impl Pacing {
    pub(super) fn new(call_timeout: Duration, sessions: u16, now: Instant) -> Self {
        let target = call_timeout / 2;
        let max_window = usize::from(sessions);
        Self {
            target,
            max_window,
            window: (target.div_duration_f64(ASSUMED_LATENCY) as usize).clamp(1, max_window),
            latency: None,
            spacing: Duration::ZERO,
            next_start: now,
            slowed_at: now,
            next_recovery: now,
        }
    }

    /// Returns whether another signature may start while `running` are in the device.
    pub(super) fn allows(&self, running: usize, now: Instant) -> bool {
        running < self.window && self.next_start <= now
    }

    /// Estimates the time until a busy device has started `count` more signatures.
    pub(super) fn time_for(&self, count: usize, sessions: u16) -> Duration {
        let parallel = self.window.min(usize::from(sessions)).max(1);
        let interval = self.latency.unwrap_or_default().div_f64(parallel as f64);
        interval.max(self.spacing).mul_f64(count as f64)
    }

    pub(super) fn started(&mut self, now: Instant) {
        self.next_start = self.next_start.max(now.checked_sub(BURST).unwrap_or(now)) + self.spacing;
    }

    /// Records a signature that started as one of `concurrency` calls.
    pub(super) fn succeeded(&mut self, latency: Duration, concurrency: usize) {
        // The calls that would meet the target even if the device serves them one by one.
        let fitting = (self.target.div_duration_f64(latency) * concurrency as f64) as usize;
        self.window = fitting.clamp(1, self.max_window.min(self.window + 1));
        self.latency = Some(self.latency.map_or(latency, |average| (average * 7 + latency) / 8));
        self.spacing = self.spacing * 15 / 16;
    }

    pub(super) fn timed_out(&mut self) {
        self.window = self.window.div_ceil(2);
    }

    /// Raises the rate with time, since an idle device has no successes that would.
    pub(super) fn recover(&mut self, now: Instant) {
        while !self.spacing.is_zero() && now >= self.next_recovery {
            self.spacing /= 2;
            self.next_recovery += RECOVERY_INTERVAL;
        }
    }

    /// Halves the rate, once for all calls that were running at the time.
    pub(super) fn throttled(&mut self, started: Instant, now: Instant) {
        if started >= self.slowed_at {
            self.spacing = (self.spacing * 2).clamp(MIN_SPACING, MAX_SPACING);
            self.next_start = now + self.spacing;
            self.slowed_at = now;
            self.next_recovery = now + RECOVERY_INTERVAL;
        }
    }
}
