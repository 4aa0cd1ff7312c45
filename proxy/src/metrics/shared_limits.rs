//! Counters of the messages with which proxies share rate limits.

use super::{Collector, Counters, Page};
use crate::labels::labels;

labels! {
    /// The outcome of a client usage message.
    pub(crate) enum SharedLimitMessage {
        /// The kernel accepted it for sending.
        Sent = "sent",
        /// Sending failed, because the socket buffer was full or there was no route.
        Unsent = "unsent",
        /// It was received from another proxy that shares the limits.
        Received = "received",
        /// It has the wrong key, is a replay, or comes from a machine with a skewed clock.
        Rejected = "rejected",
    }
}

/// Client usage messages by outcome.
#[derive(Default)]
pub(crate) struct SharedLimits {
    pub(crate) messages: Counters<SharedLimitMessage, { SharedLimitMessage::ALL.len() }>,
}

impl Collector for SharedLimits {
    fn write(&self, page: &mut Page) {
        let family = page.counter(
            "hsm_proxy_shared_limit_messages_total",
            "Messages about clients between the proxies of a pool, by result.",
        );
        self.messages.write_series("result", family);
    }
}
