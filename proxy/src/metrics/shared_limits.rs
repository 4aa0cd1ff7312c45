use super::{Area, Counters, Page};
use crate::labels::labels;

labels! {
    /// What became of a message about clients.
    pub(crate) enum SharedLimitMessage {
        /// The kernel has taken it.
        Sent = "sent",
        /// The kernel had no room or no route for it.
        Unsent = "unsent",
        /// It came from another proxy of the pool.
        Received = "received",
        /// It has another key, is repeated, or comes from a machine with another time.
        Rejected = "rejected",
    }
}

/// The messages by which proxies share limits.
#[derive(Default)]
pub(crate) struct SharedLimits {
    pub(crate) messages: Counters<SharedLimitMessage, { SharedLimitMessage::ALL.len() }>,
}

impl Area for SharedLimits {
    fn write(&self, page: &mut Page) {
        let family = page.counter(
            "hsm_proxy_shared_limit_messages_total",
            "Messages about clients between the proxies of a pool, by result.",
        );
        self.messages.write_series("result", family);
    }
}
