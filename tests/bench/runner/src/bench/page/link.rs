//! The links and protocols, and the shortest time in which they can deliver a page.

use std::time::Duration;

use hsm_hosts::LinkShape;

pub(super) const SLOW: Link = Link::new("slow", 1_600, 150, 500, 0.0);
pub(super) const TYPICAL: Link = Link::new("typical", 20_000, 40, 100, 0.0);
pub(super) const MEDIUM: Link = Link::new("medium", 5_000, 100, 200, 0.0);
pub(super) const LINKS: [Link; 3] = [SLOW, TYPICAL, Link::new("lossy", 10_000, 100, 200, 0.01)];

pub(super) const PROTOCOLS: [Protocol; 2] = [
    Protocol { name: "h2", handshake_round_trips: 2.0, lanes: 8 },
    Protocol { name: "h3", handshake_round_trips: 1.0, lanes: 5 },
];

/// The content of a packet of 1,500 bytes. It is about the same with TLS over TCP and with QUIC.
const PAYLOAD_LEN: f64 = 1_445.0;

/// The initial congestion window of RFC 6928 and RFC 9002, in packets.
const INITIAL_WINDOW: f64 = 10.0;

pub(super) struct Link {
    pub(super) name: &'static str,
    pub(super) shape: LinkShape,
}

impl Link {
    const fn new(name: &'static str, kbit: u32, rtt_ms: u64, queue_ms: u64, loss: f64) -> Self {
        let round_trip = Duration::from_millis(rtt_ms);
        let queue = Duration::from_millis(queue_ms);
        Self { name, shape: LinkShape { kbit_per_second: kbit, round_trip, queue, loss } }
    }

    /// Returns the milliseconds for some round trips, and then `bytes` at the link's full rate.
    pub(super) fn time(&self, round_trips: f64, bytes: f64) -> f64 {
        round_trips * self.shape.round_trip.as_secs_f64() * 1e3
            + bytes / PAYLOAD_LEN * 1_500.0 * 8.0 / f64::from(self.shape.kbit_per_second)
    }

    /// Returns the milliseconds for a handshake, a document, and then `bytes` in slow start.
    /// Losses and CPU time are ignored.
    pub(super) fn cold_time(&self, protocol: &Protocol, document: f64, mut bytes: f64) -> f64 {
        let mut round_trips = protocol.handshake_round_trips + 2.0;
        let mut window = INITIAL_WINDOW * PAYLOAD_LEN + document;
        while window < bytes && self.time(0.0, window) < self.time(1.0, 0.0) {
            bytes -= window;
            window *= 2.0;
            round_trips += 1.0;
        }
        self.time(round_trips, document + bytes)
    }
}

pub(super) struct Protocol {
    /// The ALPN name.
    pub(super) name: &'static str,
    pub(super) handshake_round_trips: f64,
    /// The number of concurrent loads on slow links that use about one core.
    pub(super) lanes: u16,
}

impl Protocol {
    pub(super) fn is_quic(&self) -> bool {
        self.name == "h3"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_start_costs_round_trips_until_the_link_is_full() {
        // A packet takes 1 ms. Windows of 10 and 20 packets leave the link idle, and 40 fill it.
        let link = Link::new("", 12_000, 30, 0, 0.0);
        let time = |packets: f64| link.cold_time(&PROTOCOLS[0], 0.0, packets * PAYLOAD_LEN).round();
        assert_eq!([10.0, 11.0, 1_030.0].map(time), [130.0, 151.0, 1_180.0]);
    }
}
