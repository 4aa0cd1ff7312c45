//! A connection to an engine, and how long it may be reused.

use std::time::{Duration, Instant};

use keycore_client::blocking::Client;

use crate::state::Library;

/// How long an unused connection is kept.
const KEPT: Duration = Duration::from_secs(30);

/// How long a connection is used. So an engine that comes back gets its part of the work again.
const USED: Duration = Duration::from_secs(60);

/// A connection, logged in as the user of a slot.
pub(crate) struct Connection {
    pub(crate) client: Client,
    made: Instant,
    pub(crate) last_used: Instant,
    /// The login that it belongs to: see `Login::number`.
    pub(crate) login: u64,
    /// The session that it has logged in to: see `Identity::session_serial`.
    pub(crate) session: Option<u64>,
}

impl Connection {
    pub(crate) fn new(client: Client, login: u64, session: Option<u64>) -> Self {
        let now = Instant::now();
        Self { client, made: now, last_used: now, login, session }
    }

    fn is_good(&self, now: Instant) -> bool {
        now.duration_since(self.last_used) < KEPT
            && now.duration_since(self.made) < USED
            && !self.client.has_failed()
    }
}

impl Library {
    /// Takes all connections that were unused for too long, whose engine has failed, or that have
    /// been used for long enough.
    pub(crate) fn take_old_connections(&mut self, now: Instant) -> Vec<Connection> {
        let idle = self.slots.values_mut().map(|slot| &mut slot.idle);
        idle.flat_map(|idle| idle.extract_if(.., |connection| !connection.is_good(now))).collect()
    }
}
