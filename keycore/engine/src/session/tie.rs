//! Connections that a session ends with (`EndWithConnection`).
//!
//! A process ties its session to one of its connections. The store notes which one it is
//! (`SessionTies`), and the connection has the [`Tie`]. When the connection ends, the tie comes to
//! [`LooseTies`]. A minute later `keys/session_ties.rs` looks into the store: if the process has
//! tied the session to another connection meanwhile, at any replica, nothing happens.
//!
//! The ties of a replica that was killed are left in the store, and nobody acts on them. So its
//! death ends no session.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use crate::lock::locked;
use crate::options::Now;

/// A connection that a session ends with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tied {
    /// The session's id.
    pub(crate) session: [u8; 16],
    /// Random. The store has it for the newest connection of each process.
    pub(crate) connection: [u8; 16],
}

/// What the connection itself has of it. When this is dropped, the connection has ended or has
/// another session.
pub(crate) struct Tie {
    tied: Tied,
    loose: Arc<LooseTies>,
    /// Whether the session stays although the connection ends.
    stays: bool,
}

/// Connections that sessions end with, and that have ended.
#[derive(Default)]
pub(crate) struct LooseTies(Mutex<Vec<Loose>>);

struct Loose {
    tied: Tied,
    /// When it was first looked at after its connection had ended, on the monotonic clock.
    since: Option<Duration>,
}

impl Tie {
    pub(crate) fn new(tied: Tied, loose: &Arc<LooseTies>) -> Self {
        Self { tied, loose: Arc::clone(loose), stays: false }
    }

    /// Returns the session's id.
    pub(crate) fn session(&self) -> [u8; 16] {
        self.tied.session
    }

    /// Lets the session go on without the connection.
    pub(crate) fn stay(&mut self) {
        self.stays = true;
    }
}

impl Drop for Tie {
    fn drop(&mut self) {
        if !self.stays {
            locked(&self.loose.0).push(Loose { tied: self.tied, since: None });
        }
    }
}

impl LooseTies {
    /// How long a process may take to tie its session to another connection.
    const GRACE: Duration = Duration::from_mins(1);

    /// Returns the ties whose time is over, and forgets them.
    pub(crate) fn take_due(&self, now: Now) -> Vec<Tied> {
        let mut due = Vec::new();
        locked(&self.0).retain_mut(|loose| {
            let since = *loose.since.get_or_insert(now.mono);
            let is_due = now.mono.saturating_sub(since) >= Self::GRACE;
            if is_due {
                due.push(loose.tied);
            }
            !is_due
        });
        due
    }

    /// Takes back ties that could not be looked up in the store. They are due at once.
    pub(crate) fn put_back(&self, ties: &[Tied]) {
        let due = ties.iter().map(|&tied| Loose { tied, since: Some(Duration::ZERO) });
        locked(&self.0).extend(due);
    }
}
