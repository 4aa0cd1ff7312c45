//! quinn's CUBIC, with a slow start that becomes conservative while a queue builds up.
//!
//! By itself, quinn doubles its window until it notices a loss. By then it has lost a whole window
//! of packets, usually those of a page's scripts.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, Cubic};

/// A smaller delay may be jitter. This is the highest threshold of HyStart++ (RFC 9406).
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(16);

/// Below this window, the delay is probably caused by other traffic.
const MIN_WINDOW: u64 = 48 * 1024;

/// With a queue, the window grows by this fraction in a round trip. Ending slow start instead would
/// cost seconds after a client has merely been busy.
const GROWTH_DIVISOR: u64 = 32;

pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(HybridCubic { cubic: Cubic::new(Arc::default(), now, mtu), is_starting: true })
    }
}

#[derive(Clone)]
struct HybridCubic {
    cubic: Cubic,
    /// Whether the path is in its first slow start.
    is_starting: bool,
}

impl Controller for HybridCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        let is_conservative =
            self.is_starting && has_queue(self.window(), rtt.conservative(), rtt.min());
        let bytes = if is_conservative { bytes / GROWTH_DIVISOR } else { bytes };
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        self.is_starting = false;
        self.cubic.on_congestion_event(now, sent, is_persistent, lost);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Whether the round trip shows that the window already fills the link.
fn has_queue(window: u64, rtt: Duration, min_rtt: Duration) -> bool {
    window >= MIN_WINDOW && rtt > min_rtt + MIN_QUEUE_DELAY.max(min_rtt / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_and_other_traffic_are_no_queue() {
        let millis = Duration::from_millis;
        assert!(has_queue(MIN_WINDOW, millis(160), millis(100)));
        assert!(!has_queue(MIN_WINDOW, millis(140), millis(100)));
        assert!(!has_queue(MIN_WINDOW, millis(10), millis(1)));
        assert!(!has_queue(MIN_WINDOW / 2, millis(500), millis(100)));
    }
}
