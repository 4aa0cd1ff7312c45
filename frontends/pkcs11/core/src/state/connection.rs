//! A connection to an engine, and how long it may be reused.

use std::time::{Duration, Instant};

use keycore_client::blocking::Client;

use crate::state::Library;

/// How long an idle connection stays in the pool.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum age of a pooled connection, so that a restarted engine gets its share of the load.
const MAX_AGE: Duration = Duration::from_secs(60);

/// A connection, logged in as the user of a slot.
pub(crate) struct Connection {
    pub(crate) client: Client,
    created: Instant,
    pub(crate) last_used: Instant,
    /// The `Login::generation` that the connection belongs to.
    pub(crate) login_generation: u64,
    /// The engine session that it uses; see `Identity::session_serial`.
    pub(crate) session: Option<u64>,
}

impl Connection {
    pub(crate) fn new(client: Client, login_generation: u64, session: Option<u64>) -> Self {
        let now = Instant::now();
        Self { client, created: now, last_used: now, login_generation, session }
    }

    fn is_reusable(&self, now: Instant) -> bool {
        now.duration_since(self.last_used) < IDLE_TIMEOUT
            && now.duration_since(self.created) < MAX_AGE
            && !self.client.has_failed()
    }
}

impl Library {
    /// Removes and returns the pooled connections that are idle for too long, are too old, or lead
    /// to a failed engine.
    pub(crate) fn take_stale_connections(&mut self, now: Instant) -> Vec<Connection> {
        let idle = self.slots.values_mut().map(|slot| &mut slot.idle);
        idle.flat_map(|idle| idle.extract_if(.., |connection| !connection.is_reusable(now)))
            .collect()
    }
}
