use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Area, Counters, Page};
use crate::labels::labels;

labels! {
    /// What happens to clients of QUIC.
    pub(crate) enum QuicEvent {
        /// A handshake is finished.
        Connection = "connection",
        /// A client has to prove its address first.
        Retry = "retry",
        /// A client gets no connection.
        Refused = "refused",
        /// A client is told that its connection does not exist.
        Reset = "stateless-reset",
        /// A client goes on from another address or port.
        Migration = "migration",
        /// A datagram is dropped because too many wait for its connection.
        Dropped = "datagram-dropped",
    }
}

/// QUIC, which carries HTTP/3.
#[derive(Default)]
pub(crate) struct Quic {
    pub(crate) events: Counters<QuicEvent, { QuicEvent::ALL.len() }>,
    sent: AtomicU64,
    lost: AtomicU64,
}

impl Quic {
    /// Counts the packets of a connection that has ended.
    pub(crate) fn ended(&self, sent: u64, lost: u64) {
        self.sent.fetch_add(sent, Relaxed);
        self.lost.fetch_add(lost, Relaxed);
    }
}

impl Area for Quic {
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
