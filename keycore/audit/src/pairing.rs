//! Finds changes that have no record of their outcome.
//!
//! A change has two records, one with the outcome `Begun` and one with the final outcome. Both have
//! the same connection, operation and time, which is when the engine started the request. If the
//! second is missing, the engine was killed in between or could not write it.

use std::collections::HashMap;

use crate::entry::{Entry, Outcome, Subject};
use crate::record::{OwnedRecord, Record};

/// Maximum number of unfinished changes that are listed. All are counted.
const MAX_LISTED: usize = 1000;

/// Maximum number of changes tracked while they wait for their outcome. A real engine has far
/// fewer, but a forged log may have more.
const MAX_PENDING: usize = 1 << 16;

/// Statistics of the changes in a log: the operations that modify users, keys or the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// The number of changes with a `Begun` record.
    pub begun: u64,
    /// The number of changes without a recorded outcome. They may or may not have been applied.
    pub unfinished: u64,
    /// The number of changes that the running engine may still be executing.
    pub in_progress: u64,
    /// The first 1,000 unfinished changes, in order.
    pub named: Vec<UnfinishedChange>,
}

/// A change without an outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedChange(OwnedRecord);

impl UnfinishedChange {
    /// Returns its `Begun` record.
    pub fn record(&self) -> Option<Record<'_>> {
        self.0.record()
    }
}

/// Matches `Begun` records with their outcomes in the log of one replica.
#[derive(Default)]
pub(crate) struct Pairing {
    boot: u32,
    /// Pending changes of this boot, by connection, opcode and time.
    pending: HashMap<(u64, u8, u64), Vec<UnfinishedChange>>,
    pending_count: usize,
    changes: Changes,
}

impl Pairing {
    pub(crate) fn observe(&mut self, record: &Record<'_>) {
        if record.boot != self.boot {
            // The process that began these changes has exited.
            self.mark_unfinished();
            self.boot = record.boot;
        }
        let entry = &record.entry;
        let key = (entry.connection, entry.opcode, entry.time_micros);
        match entry.outcome {
            Outcome::Begun => {
                self.changes.begun += 1;
                let Some(owned) =
                    OwnedRecord::of(record).filter(|_| self.pending_count < MAX_PENDING)
                else {
                    self.changes.unfinished += 1;
                    return;
                };
                self.pending_count += 1;
                self.pending.entry(key).or_default().push(UnfinishedChange(owned));
            }
            Outcome::Done | Outcome::Refused(_) => {
                let Some(begun) = self.pending.get_mut(&key) else { return };
                let has_same_subject = |begun: &UnfinishedChange| {
                    begun.record().is_some_and(|record| same_subject(&record.entry, entry))
                };
                // If several began at the same time on one connection, pick the one with the same
                // subject, or else the oldest.
                begun.remove(begun.iter().position(has_same_subject).unwrap_or(0));
                self.pending_count -= 1;
                if begun.is_empty() {
                    self.pending.remove(&key);
                }
            }
        }
    }

    /// Returns the result. `is_engine_running` refers to the engine that wrote the end of the log.
    pub(crate) fn finish(mut self, is_engine_running: bool) -> Changes {
        if is_engine_running {
            self.changes.in_progress = self.pending_count as u64;
        } else {
            self.mark_unfinished();
        }
        self.changes
    }

    fn mark_unfinished(&mut self) {
        let mut pending: Vec<_> = self.pending.drain().flat_map(|(_, begun)| begun).collect();
        pending.sort_unstable_by_key(|begun| begun.0.sequence());
        self.pending_count = 0;
        self.changes.unfinished += pending.len() as u64;
        let capacity = MAX_LISTED - self.changes.named.len();
        self.changes.named.extend(pending.into_iter().take(capacity));
    }
}

/// Whether two records can have the same subject. A key that was requested by one name may be
/// recorded under another in the outcome.
fn same_subject(begun: &Entry<'_>, ended: &Entry<'_>) -> bool {
    match (&begun.subject, &ended.subject) {
        (Subject::Key { id: Some(one), .. }, Subject::Key { id: Some(other), .. }) => one == other,
        (Subject::Key { label: one, .. }, Subject::Key { label: other, .. }) => one == other,
        (one, other) => one == other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::Head;
    use crate::entry::Command;

    fn observe(
        pairing: &mut Pairing,
        sequence: u64,
        boot: u32,
        time: u64,
        user: &str,
        outcome: Outcome,
    ) {
        let entry = Entry {
            connection: 5,
            opcode: 0x20,
            command: Command::Management,
            outcome,
            ..Entry::by_engine(time, "UserCreate", Subject::User(user), "")
        };
        pairing.observe(&Record { replica: 0, sequence, boot, head: Head([0; 32]), entry });
    }

    fn numbers(changes: &Changes) -> Vec<u64> {
        changes.named.iter().map(|begun| begun.record().unwrap().sequence).collect()
    }

    #[test]
    fn changes_without_an_outcome_are_listed() {
        let mut pairing = Pairing::default();
        let mut add = |sequence, boot, time, user, outcome| {
            observe(&mut pairing, sequence, boot, time, user, outcome);
        };
        // Two requests that started at the same time. Only the second has an outcome.
        add(1, 1, 10, "ann", Outcome::Begun);
        add(2, 1, 10, "ben", Outcome::Begun);
        add(3, 1, 10, "ben", Outcome::Done);
        add(4, 1, 20, "cid", Outcome::Begun);
        add(5, 1, 20, "cid", Outcome::Refused(keycore_wire::RefusalCode::AlreadyExists));
        // Outcomes without a matching `Begun` record are ignored.
        add(6, 1, 30, "ann", Outcome::Done);
        add(7, 2, 10, "ann", Outcome::Done);
        add(8, 2, 40, "dan", Outcome::Begun);
        let changes = pairing.finish(false);
        assert_eq!((changes.begun, changes.unfinished, changes.in_progress), (4, 2, 0));
        assert_eq!(numbers(&changes), [1, 8]);
    }

    #[test]
    fn pending_changes_of_a_running_engine_are_in_progress() {
        let mut pairing = Pairing::default();
        observe(&mut pairing, 1, 1, 10, "ann", Outcome::Begun);
        observe(&mut pairing, 2, 2, 10, "ben", Outcome::Begun);
        let changes = pairing.finish(true);
        assert_eq!((changes.begun, changes.unfinished, changes.in_progress), (2, 1, 1));
        assert_eq!(numbers(&changes), [1]);
    }

    #[test]
    fn memory_is_bounded_for_a_forged_log() {
        let mut pairing = Pairing::default();
        for n in 0..(MAX_PENDING as u64 + 10) {
            observe(&mut pairing, n + 1, 1, n, "ann", Outcome::Begun);
        }
        let changes = pairing.finish(false);
        assert_eq!(
            (changes.unfinished, changes.named.len()),
            (MAX_PENDING as u64 + 10, MAX_LISTED)
        );
    }
}
