//! QUIC counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Collector, Counters, Page};
use crate::labels::labels;

labels! {
    /// An event on a QUIC connection or connection attempt.
    pub(crate) enum QuicEvent {
        /// A handshake completed.
        Connection = "connection",
        /// A Retry packet was sent to validate the client's address.
        Retry = "retry",
        /// A connection attempt was refused.
        Refused = "refused",
        /// A stateless reset was sent for an unknown connection.
        Reset = "stateless-reset",
        /// A client migrated to another address or port.
        Migration = "migration",
        /// A datagram was dropped because its connection's queue was full.
        Dropped = "datagram-dropped",
    }
}

/// QUIC event and packet counters.
#[derive(Default)]
pub(crate) struct Quic {
    pub(crate) events: Counters<QuicEvent, { QuicEvent::ALL.len() }>,
    sent: AtomicU64,
    lost: AtomicU64,
}

impl Quic {
    /// Adds the packet counts of a closed connection.
    pub(crate) fn add_packet_counts(&self, sent: u64, lost: u64) {
        self.sent.fetch_add(sent, Relaxed);
        self.lost.fetch_add(lost, Relaxed);
    }
}

impl Collector for Quic {
    fn write(&self, page: &mut Page) {
        let family = page.counter("hsm_proxy_quic_events_total", "QUIC client events.");
        self.events.write_series("event", family);
        page.counter("hsm_proxy_quic_sent_packets_total", "Packets of closed QUIC connections.")
            .value(self.sent.load(Relaxed));
        page.counter(
            "hsm_proxy_quic_lost_packets_total",
            "Lost packets of closed QUIC connections.",
        )
        .value(self.lost.load(Relaxed));
    }
}
