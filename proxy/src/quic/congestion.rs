//! quinn's CUBIC, with a slow start that becomes conservative while a queue builds up.
//!
//! By itself, quinn doubles its window until it notices a loss. By then it has lost a whole window
//! of packets, usually those of a page's scripts.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};

/// 32 packets, as in quic-go. With quinn's ten, a page's first resources need another round trip.
const INITIAL_WINDOW: u64 = 32 * 1200;

/// A smaller delay may be jitter. This is the highest threshold of HyStart++ (RFC 9406).
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(16);

/// A queue delays every packet, and jitter only some. Browsers acknowledge up to ten at a time.
const MIN_DELAYED_PACKETS: u32 = 12;

/// Below this window, the delay is probably caused by other traffic.
const MIN_WINDOW: u64 = 48 * 1024;

/// With a queue, the window grows by this fraction in a round trip. Ending slow start instead would
/// cost seconds after a client has merely been busy.
const GROWTH_DIVISOR: u64 = 32;

pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = new_cubic(INITIAL_WINDOW, now, mtu);
        Box::new(HybridCubic { cubic, mtu, slow_start: Some(SlowStart::default()) })
    }
}

#[derive(Clone)]
struct HybridCubic {
    cubic: Cubic,
    mtu: u16,
    /// `None` after the first loss.
    slow_start: Option<SlowStart>,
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
        let window = self.window();
        let growth = match &mut self.slow_start {
            Some(slow_start) => slow_start.on_ack(window, now - sent, rtt.min()),
            None => Growth::Normal,
        };
        match growth {
            Growth::Normal => self.cubic.on_ack(now, sent, bytes, app_limited, rtt),
            Growth::Slow => self.cubic.on_ack(now, sent, bytes / GROWTH_DIVISOR, app_limited, rtt),
            Growth::Undo => {
                // Before its first loss, CUBIC has no state other than the window.
                self.cubic = new_cubic((window / 2).max(MIN_WINDOW), now, self.mtu);
            }
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        self.slow_start = None;
        self.cubic.on_congestion_event(now, sent, is_persistent, lost);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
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

fn new_cubic(window: u64, now: Instant, mtu: u16) -> Cubic {
    let mut config = CubicConfig::default();
    config.initial_window(window);
    Cubic::new(Arc::new(config), now, mtu)
}

/// Detects that the window fills the link.
#[derive(Clone, Default)]
struct SlowStart {
    /// The number of consecutive packets that were delayed.
    delayed_packets: u32,
    has_seen_queue: bool,
}

#[derive(Debug, PartialEq)]
enum Growth {
    Normal,
    Slow,
    /// The window has doubled since the delayed packets were sent, and filled the link before that.
    /// The excess would stay in the link's queue, and delay every later response.
    Undo,
}

impl SlowStart {
    fn on_ack(&mut self, window: u64, rtt: Duration, min_rtt: Duration) -> Growth {
        if rtt > min_rtt + MIN_QUEUE_DELAY.max(min_rtt / 2) {
            self.delayed_packets = self.delayed_packets.saturating_add(1);
        } else {
            self.delayed_packets = 0;
        }
        if window < MIN_WINDOW || self.delayed_packets < MIN_DELAYED_PACKETS {
            return Growth::Normal;
        }
        if self.has_seen_queue {
            return Growth::Slow;
        }
        self.has_seen_queue = true;
        Growth::Undo
    }
}

#[cfg(test)]
mod tests {
    use super::Growth::{Normal, Slow, Undo};
    use super::*;

    /// Returns the growth after 100 packets, whose round trips repeat these milliseconds.
    fn growth(window: u64, rtts: &[u64], min_rtt: u64) -> Growth {
        let mut slow_start = SlowStart::default();
        let min_rtt = Duration::from_millis(min_rtt);
        let rtts = rtts.iter().cycle().take(100).map(|rtt| Duration::from_millis(*rtt));
        let mut growths: Vec<_> = rtts.map(|rtt| slow_start.on_ack(window, rtt, min_rtt)).collect();
        growths.pop().unwrap()
    }

    #[test]
    fn jitter_and_other_traffic_are_no_queue() {
        assert_eq!(growth(MIN_WINDOW, &[160], 100), Slow);
        assert_eq!(growth(MIN_WINDOW, &[140], 100), Normal);
        assert_eq!(growth(MIN_WINDOW, &[110, 300, 300, 300, 300], 100), Normal);
        assert_eq!(growth(MIN_WINDOW, &[10], 1), Normal);
        assert_eq!(growth(MIN_WINDOW / 2, &[500], 100), Normal);
    }

    #[test]
    fn a_client_that_is_often_busy_loses_one_doubling() {
        let mut slow_start = SlowStart::default();
        let mut growths = Vec::new();
        for rtt in [100, 500, 100, 500, 100].map(Duration::from_millis) {
            for _ in 0..2 * MIN_DELAYED_PACKETS {
                growths.push(slow_start.on_ack(MIN_WINDOW, rtt, Duration::from_millis(100)));
            }
        }
        growths.dedup();
        assert_eq!(growths, [Normal, Undo, Slow, Normal, Slow, Normal]);
    }
}
