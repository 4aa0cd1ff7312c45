//! The limits of sessions at a given time, which depend on outages of the shared store.

use core::time::Duration;

use crate::options::{Now, SessionLimits};
use crate::state::Engine;

impl Engine {
    /// Returns the limits for connections that are logged in.
    pub(crate) fn session_limits(&self, now: Now) -> SessionLimits {
        self.options.session_limits(self.outage.duration(now))
    }

    /// Returns the limits for tokens. They get no recovery time: an engine that has just started
    /// can't distinguish its own downtime from an outage.
    pub(crate) fn token_limits(&self, now: Now) -> SessionLimits {
        if self.outage.is_ongoing(now) {
            self.session_limits(now)
        } else {
            self.options.session_limits(Duration::ZERO)
        }
    }

    /// Records the last contact with the shared store. The caller must hold the `watcher` lock.
    pub(super) fn track_outage(&self, is_shared: bool, contact: Option<Duration>) {
        match self.sharing.as_ref().filter(|_| is_shared) {
            Some(_) if contact.is_none() => {}
            Some(sharing) => self.outage.update(contact, sharing.link().failure().is_none()),
            None => self.outage.update(None, true),
        }
    }
}
