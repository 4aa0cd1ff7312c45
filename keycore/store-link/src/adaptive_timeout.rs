//! Timeouts that grow while the shared store is slow.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Timeouts grow to at most this multiple of their base.
const MAX_FACTOR: u32 = 4;

/// An answer within this time resets the timeouts.
const FAST_RESPONSE: Duration = Duration::from_millis(100);

/// A factor that scales timeouts. Short timeouts detect a dead server quickly, but would never let
/// a slow one respond.
#[derive(Default)]
pub(crate) struct AdaptiveTimeout(AtomicU32);

impl AdaptiveTimeout {
    pub(crate) fn scale(&self, base: Duration) -> Duration {
        base * (1 + self.0.load(Ordering::Relaxed))
    }

    /// Records how a poll of the store has ended, and how long it took.
    pub(crate) fn record(&self, is_answered: bool, elapsed: Duration) {
        let steps = match (is_answered, elapsed < FAST_RESPONSE) {
            (true, true) => 0,
            (false, false) => (self.0.load(Ordering::Relaxed) + 1).min(MAX_FACTOR - 1),
            _ => return,
        };
        self.0.store(steps, Ordering::Relaxed);
    }

    pub(crate) fn can_grow(&self) -> bool {
        self.0.load(Ordering::Relaxed) + 1 < MAX_FACTOR
    }
}
