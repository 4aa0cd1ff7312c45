//! The rule by which a client reads its own writes, and never returns to a superseded history.
//!
//! As in ZooKeeper, a client sends the position of its last change with each request, and an engine
//! that is behind catches up before it answers. A new client may be the next command of a script,
//! so it begins by asking for the latest state.

use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::SeqCst;

use keycore_wire::{History, Position};

/// How a request depends on what its client has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// Any engine may answer at once: for handshakes, and for requests about the engine itself.
    Any,
    /// The engine's history must not be superseded.
    History,
    /// The engine must also have the client's last change.
    Read,
    /// Like `Read`, and later requests must see the result.
    Change,
}

/// The position that all connections of a client share.
///
/// It has no lock, so it remains usable after `fork`. Its fields may briefly disagree while the
/// history changes, which at worst costs a round trip to the shared store or a retry.
#[derive(Debug)]
pub struct LastSeen {
    cluster: AtomicU64,
    restored_at: AtomicU64,
    revision: AtomicU64,
    /// The revision of this client's last change; 0 if it has made none in this history.
    last_change: AtomicU64,
}

impl LastSeen {
    /// Returns the position to send with a request.
    pub(crate) fn for_request(&self, order: Order) -> Position {
        match order {
            Order::Any => Position::default(),
            Order::History => Position { history: self.history(), revision: 0 },
            Order::Read | Order::Change => {
                Position { history: self.history(), revision: self.revision.load(SeqCst) }
            }
        }
    }

    /// Returns whether the client has used a later history of the same cluster.
    pub(crate) fn supersedes(&self, history: History) -> bool {
        self.history().supersedes(history)
    }

    /// Records that an engine at `position` has accepted a login, or a request that was sent with
    /// the revision `sent`.
    pub(crate) fn on_success(&self, sent: u64, position: Position) {
        let Position { history, revision } = position;
        let known = self.history();
        if history.cluster == 0 || known.supersedes(history) {
            return;
        }
        if history != known {
            // Revisions of different histories can't be compared.
            self.revision.store(Position::LATEST, SeqCst);
            self.last_change.store(0, SeqCst);
            if history.cluster == known.cluster {
                self.restored_at.fetch_max(history.restored_at, SeqCst);
            } else {
                self.restored_at.store(history.restored_at, SeqCst);
                self.cluster.store(history.cluster, SeqCst);
            }
        }
        // An engine answers from an earlier revision only if there is no later one to be had.
        if revision < sent {
            let _changed_meanwhile = self.revision.compare_exchange(sent, revision, SeqCst, SeqCst);
        }
    }

    /// Records the reply to a change. A refusal counts too, because a client that gets a conflict
    /// reads again.
    pub(crate) fn on_change(&self, position: Position) {
        if position.history == self.history() {
            self.revision.fetch_max(position.revision, SeqCst);
            self.last_change.fetch_max(position.revision, SeqCst);
        }
    }

    /// Returns the position of the client's last change, for a later process to continue from.
    pub fn last_change(&self) -> Option<Position> {
        match self.last_change.load(SeqCst) {
            0 => None,
            revision => Some(Position { history: self.history(), revision }),
        }
    }

    /// Makes later requests see a change that an earlier process has made. Call this after a first
    /// read, which has found the latest state that is to be had.
    pub fn include(&self, change: Position) {
        if change.history == self.history() {
            self.revision.update(SeqCst, SeqCst, |revision| match revision {
                Position::LATEST => change.revision,
                _ => revision.max(change.revision),
            });
        }
    }

    fn history(&self) -> History {
        History { cluster: self.cluster.load(SeqCst), restored_at: self.restored_at.load(SeqCst) }
    }
}

impl Default for LastSeen {
    fn default() -> Self {
        Self {
            cluster: AtomicU64::new(0),
            restored_at: AtomicU64::new(0),
            revision: AtomicU64::new(Position::LATEST),
            last_change: AtomicU64::new(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(cluster: u64, restored_at: u64, revision: u64) -> Position {
        Position { history: History { cluster, restored_at }, revision }
    }

    /// Returns a client that has read at revision 10.
    fn client() -> LastSeen {
        let seen = LastSeen::default();
        assert_eq!(seen.for_request(Order::Read), at(0, 0, Position::LATEST));
        seen.on_success(Position::LATEST, at(1, 0, 10));
        assert_eq!(seen.for_request(Order::Read), at(1, 0, 10));
        seen
    }

    #[test]
    fn only_changes_raise_the_revision_and_handshakes_never_carry_it() {
        let seen = client();
        seen.on_success(10, at(1, 0, 30));
        seen.on_change(at(1, 0, 20));
        seen.on_change(at(1, 0, 15));
        assert_eq!(seen.for_request(Order::Read), at(1, 0, 20));
        assert_eq!(seen.for_request(Order::History), at(1, 0, 0));
        assert_eq!(seen.for_request(Order::Any), Position::default());
    }

    #[test]
    fn a_later_process_continues_from_the_last_change() {
        let earlier = client();
        assert_eq!(earlier.last_change(), None);
        earlier.on_change(at(1, 0, 20));
        let later = client();
        for change in [earlier.last_change().unwrap(), at(1, 0, 15), at(1, 7, 30)] {
            later.include(change);
        }
        assert_eq!(later.for_request(Order::Read), at(1, 0, 20));
    }

    #[test]
    fn discarded_changes_lower_the_revision_but_a_late_reply_does_not() {
        let seen = client();
        seen.on_success(10, at(1, 0, 5));
        seen.on_change(at(1, 0, 6));
        seen.on_success(10, at(1, 0, 5));
        assert_eq!(seen.for_request(Order::Read), at(1, 0, 6));
    }

    #[test]
    fn a_restored_history_is_only_left_for_another_cluster() {
        let seen = client();
        seen.on_success(0, at(1, 7, 3));
        seen.on_success(Position::LATEST, at(1, 7, 3));
        for previous_or_sealed in [at(1, 0, 12), at(0, 0, 0)] {
            seen.on_success(3, previous_or_sealed);
            seen.on_change(previous_or_sealed);
        }
        assert_eq!(seen.for_request(Order::Change), at(1, 7, 3));
        seen.on_success(0, at(2, 0, 1));
        assert_eq!(seen.for_request(Order::Change), at(2, 0, Position::LATEST));
    }
}
