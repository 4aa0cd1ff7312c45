//! Connections that a session ends with (`EndWithConnection`).
//!
//! A process ties its session to one of its connections. The store notes which one it is
//! (`SessionTies`), and the connection has the [`Tie`]. When the connection ends, the tie comes to
//! [`ClosedTies`]. A minute later `keys/session_ties.rs` looks into the store: if the process has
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
pub(crate) struct TieId {
    /// The session's id.
    pub(crate) session: [u8; 16],
    /// Random. The store has it for the newest connection of each process.
    pub(crate) connection: [u8; 16],
}

/// What the connection itself has of it. When this is dropped, the connection has ended or has
/// another session.
pub(crate) struct Tie {
    id: TieId,
    closed: Arc<ClosedTies>,
    /// Whether the session stays although the connection ends.
    is_disarmed: bool,
}

/// Connections that sessions end with, and that have ended.
#[derive(Default)]
pub(crate) struct ClosedTies(Mutex<Vec<ClosedTie>>);

struct ClosedTie {
    id: TieId,
    /// When it was first looked at after its connection had ended, on the monotonic clock.
    since: Option<Duration>,
}

impl Tie {
    pub(crate) fn new(id: TieId, closed: &Arc<ClosedTies>) -> Self {
        Self { id, closed: Arc::clone(closed), is_disarmed: false }
    }

    /// Returns the session's id.
    pub(crate) fn session(&self) -> [u8; 16] {
        self.id.session
    }

    /// Lets the session go on without the connection.
    pub(crate) fn disarm(&mut self) {
        self.is_disarmed = true;
    }
}

impl Drop for Tie {
    fn drop(&mut self) {
        if !self.is_disarmed {
            locked(&self.closed.0).push(ClosedTie { id: self.id, since: None });
        }
    }
}

impl ClosedTies {
    /// How long a process may take to tie its session to another connection.
    const GRACE_PERIOD: Duration = Duration::from_mins(1);

    /// Returns the ties whose time is over, and forgets them.
    pub(crate) fn take_due(&self, now: Now) -> Vec<TieId> {
        let mut due = Vec::new();
        locked(&self.0).retain_mut(|closed| {
            let since = *closed.since.get_or_insert(now.mono);
            let is_due = now.mono.saturating_sub(since) >= Self::GRACE_PERIOD;
            if is_due {
                due.push(closed.id);
            }
            !is_due
        });
        due
    }

    /// Takes back ties that could not be looked up in the store. They are due at once.
    pub(crate) fn requeue(&self, ties: &[TieId]) {
        let due = ties.iter().map(|&id| ClosedTie { id, since: Some(Duration::ZERO) });
        locked(&self.0).extend(due);
    }
}
