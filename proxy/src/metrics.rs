//! Everything that the process counts, and the page that Prometheus reads.
//!
//! A counter belongs here, in the file of its area, with the names of its labels. This room knows
//! nothing about the code that counts. Some values are not counted but known when the page is
//! requested, like the state of a server. The room that knows them writes them, and implements
//! [`Area`] for that.

mod abuses;
mod acme;
mod connections;
mod counters;
mod handshakes;
mod histogram;
mod log_lines;
mod lookups;
mod passthroughs;
mod quic;
mod refusals;
mod reloads;
mod requests;
mod shared_limits;
mod signing_queue;
mod spans;
mod spread;
mod timings;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) use abuses::Abuse;
pub(crate) use acme::AcmeMetrics;
pub(crate) use counters::Counters;
pub(crate) use handshakes::HandshakeResult;
pub(crate) use histogram::RequestTimes;
pub(crate) use keycore_service::metrics::{Page, quoted};
pub(crate) use log_lines::{LogLine, LogLines};
pub(crate) use lookups::{Lookup, Lookups};
pub(crate) use passthroughs::Passed;
pub(crate) use quic::QuicEvent;
pub(crate) use refusals::{RefusedConnection, RefusedRequest};
pub(crate) use reloads::Counted as CountedGeneration;
pub(crate) use requests::SiteRequests;
pub(crate) use shared_limits::SharedLimitMessage;
pub(crate) use signing_queue::Waiting;
pub(crate) use spans::{SpanResult, Spans};
pub(crate) use spread::Spreads;
pub(crate) use timings::EngineTime;

/// Metrics that are written to the page together.
pub(crate) trait Area {
    fn write(&self, page: &mut Page);
}

impl<A: Area> Area for Arc<A> {
    fn write(&self, page: &mut Page) {
        (**self).write(page);
    }
}

/// Defines [`Metrics`] by its areas, so that each of them is on the page.
macro_rules! areas {
    ($($area:ident: $counters:ty,)*) => {
        /// What the process has counted since it started. Written by all workers, read by the admin
        /// listener.
        #[derive(Default)]
        pub(crate) struct Metrics {
            $(pub(crate) $area: $counters,)*
            are_read: AtomicBool,
        }

        impl Area for Metrics {
            fn write(&self, page: &mut Page) {
                $(self.$area.write(page);)*
            }
        }
    };
}

areas! {
    handshakes: handshakes::Handshakes,
    connections: connections::Connections,
    requests: requests::Requests,
    access_log: Arc<LogLines>,
    spans: Arc<Spans>,
    reloads: reloads::Reloads,
    lookups: Arc<Lookups>,
    acme: Arc<AcmeMetrics>,
    timings: timings::Timings,
    signing_queue: signing_queue::SigningQueue,
    refusals: refusals::Refusals,
    passthroughs: passthroughs::PassedConnections,
    abuses: abuses::Abuses,
    quic: quic::Quic,
    shared_limits: shared_limits::SharedLimits,
}

impl Metrics {
    /// To be called if there is an admin listener. Without one, no times of requests are measured.
    pub(crate) fn will_be_read(&self) {
        self.are_read.store(true, Ordering::Relaxed);
    }

    pub(crate) fn are_read(&self) -> bool {
        self.are_read.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_written_with_their_labels() {
        let metrics = Metrics::default();
        metrics.connections.accepted();
        metrics.handshakes.count(HandshakeResult::Full);
        metrics.handshakes.count(HandshakeResult::NoStack);
        let mut page = Page::default();
        metrics.write(&mut page);
        let text = page.into_text();
        for line in [
            "hsm_proxy_handshakes_total{result=\"full\"} 1\n",
            "hsm_proxy_handshakes_total{result=\"no-stack\"} 1\n",
            "hsm_proxy_handshakes_total{result=\"resumed\"} 0\n",
            "hsm_proxy_connections 1\n",
        ] {
            assert!(text.contains(line), "{line}{text}");
        }
    }
}
