//! Sends reads to an engine that is in contact with the shared store.
//!
//! If an engine has not reported on its contact recently, the attempt starts with that question.
//! It is hedged and fails over like the read itself.

use tokio::time::Instant;

use super::{Dispatch, Engine};
use crate::contact::Freshness;
use crate::pool::call::CallKey;

impl Dispatch {
    pub(in crate::pool) fn spans_machines(&self) -> bool {
        self.members().count() > 1 && self.members().any(Engine::is_remote)
    }

    /// Returns until when a read may search for an engine in contact, if there is a choice.
    pub(super) fn contact_deadline(&self, deadline: Instant, now: Instant) -> Option<Instant> {
        (self.options.identity.is_some() && self.spans_machines())
            .then(|| now + deadline.saturating_duration_since(now) / 2)
    }

    /// Continues a read after an engine has reported on its contact.
    pub(super) fn on_contact_report(&mut self, key: CallKey, index: usize, now: Instant) {
        let Some(call) = self.call(key) else { return };
        call.remove_attempt(index);
        call.requests_sent = call.requests_sent.saturating_sub(1);
        if call.outcome.is_some() {
            return;
        }
        let engine = &self.engines[index];
        if engine.freshness() == Freshness::Current && engine.is_healthy() && engine.has_capacity()
        {
            self.send(key, index, now);
        } else if self.needs_engine(key) {
            self.send_or_queue(key, now);
        }
    }
}
