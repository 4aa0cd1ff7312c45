//! Tracks the entries, liveness and clock offsets of the cluster's machines.

use std::collections::{BTreeMap, VecDeque};

use keycore_link::{Machine, ObservedMachine};

/// Maximum interval between two machine lists for the engines, in milliseconds. The lists include
/// the time since each machine's last heartbeat, which changes constantly.
const RESEND_INTERVAL_MS: u64 = 1000;

/// Number of clock offset samples that are kept per machine.
const MAX_SAMPLES: usize = 8;

/// If two polls are at least this far apart, in milliseconds, small clock offsets are
/// indistinguishable from the delay.
const FAST_POLL_GAP_MS: u64 = 200;

/// Up to this gap between polls, in milliseconds, an entry still reveals a clock offset that is
/// much larger than the gap.
const MAX_POLL_GAP_MS: u64 = 5_000;

/// A machine is present for this long after it has written its entry, in milliseconds.
const PRESENCE_TIMEOUT_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct Machines {
    tracked: BTreeMap<u16, TrackedMachine>,
    /// When the last poll result arrived.
    polled_at: Option<u64>,
    version: u64,
    sent_at: u64,
}

#[derive(Debug)]
struct TrackedMachine {
    machine: Machine,
    /// When its entry last changed, by `CLOCK_BOOTTIME`.
    changed_at: u64,
    /// Whether this process has observed a write of the entry. If not, the entry may come from a
    /// restored snapshot of the store.
    is_live: bool,
    /// Samples of how far its clock is ahead of the local one, in milliseconds. Each is too low by
    /// the entry's transit time, so the highest is the best estimate.
    clock_offsets: VecDeque<i64>,
}

impl Machines {
    /// Processes the entries from a poll. `now` is `CLOCK_BOOTTIME`, and `wall` is Unix time.
    pub(super) fn update(&mut self, machines: Vec<Machine>, now: u64, wall: u64) {
        let gap = self.polled_at.map(|polled_at| now.saturating_sub(polled_at));
        self.polled_at = Some(now);
        let mut changed = machines.len() != self.tracked.len();
        let mut before = std::mem::take(&mut self.tracked);
        for machine in machines {
            let tracked = match before.remove(&machine.number) {
                Some(tracked) if tracked.machine == machine => tracked,
                Some(mut tracked) => {
                    changed |= !eq_ignoring_heartbeat(&tracked.machine, &machine);
                    let offset = difference(machine.clock, wall);
                    if gap.is_some_and(|gap| gap < MAX_POLL_GAP_MS) {
                        // After a slow poll, a small offset may only be the age of the entry.
                        let is_ambiguous = gap >= Some(FAST_POLL_GAP_MS)
                            && offset.unsigned_abs() < 2 * MAX_POLL_GAP_MS;
                        tracked.clock_offsets.truncate(MAX_SAMPLES - 1);
                        tracked.clock_offsets.push_front(match tracked.clock_offsets.front() {
                            _ if !is_ambiguous => offset,
                            Some(&last) if last.unsigned_abs() < 2 * MAX_POLL_GAP_MS => last,
                            _ => 0,
                        });
                    }
                    TrackedMachine {
                        machine,
                        changed_at: now,
                        is_live: true,
                        clock_offsets: tracked.clock_offsets,
                    }
                }
                // A new entry's timestamp is not trusted, because the machine's clock may be
                // behind, and `hsm --wait` treats a long silence as proof that the machine has
                // stopped. Silence is measured from the first observation instead.
                None => {
                    changed = true;
                    TrackedMachine {
                        machine,
                        changed_at: now,
                        is_live: gap.is_some(),
                        clock_offsets: VecDeque::new(),
                    }
                }
            };
            self.tracked.insert(tracked.machine.number, tracked);
        }
        if changed || now.saturating_sub(self.sent_at) >= RESEND_INTERVAL_MS {
            self.version += 1;
            self.sent_at = now;
        }
    }

    /// Returns a counter that changes whenever the list must be resent to the engines.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// The machines that were recently seen writing their entries.
    pub(super) fn present(&self, now: u64) -> impl Iterator<Item = &Machine> {
        let present = self.tracked.values().filter(move |tracked| tracked.is_present(now));
        present.map(|tracked| &tracked.machine)
    }

    /// The members of the cluster that have stopped writing their entries, or have no engine.
    pub(super) fn silent(&self, now: u64) -> impl Iterator<Item = &Machine> {
        let silent = self.tracked.values().filter(move |tracked| {
            now.saturating_sub(tracked.changed_at) >= PRESENCE_TIMEOUT_MS
                || tracked.machine.engines == 0
        });
        silent.map(|tracked| &tracked.machine).filter(|machine| !machine.has_left())
    }

    /// Whether every machine other than `own_number` is present or has left.
    pub(super) fn are_all_present(&self, own_number: u16, now: u64) -> bool {
        self.tracked.values().all(|tracked| {
            tracked.machine.number == own_number
                || tracked.machine.has_left()
                || tracked.is_present(now)
        })
    }

    /// Marks all machines as absent until they write their entries again, because the current
    /// entries may come from a snapshot.
    pub(super) fn reset_presence(&mut self) {
        for tracked in self.tracked.values_mut() {
            tracked.is_live = false;
            tracked.clock_offsets.clear();
        }
    }

    /// The entry of a machine.
    pub(super) fn entry(&self, number: u16) -> Option<&Machine> {
        self.tracked.get(&number).map(|tracked| &tracked.machine)
    }

    /// Returns the lowest unused number. 0 is never assigned: the peer uids of the first machine
    /// stay in the users' records, and would let other programs log in on a new machine.
    pub(super) fn free_number(&self) -> Option<u16> {
        (1..=keycore_link::MAX_MACHINE).find(|number| !self.tracked.contains_key(number))
    }

    /// Returns the number of the machine with this mark, the random id that it claimed the number
    /// with.
    pub(super) fn number_of(&self, mark: keycore_link::CommitId) -> Option<u16> {
        self.tracked
            .values()
            .find(|tracked| tracked.machine.mark == mark)
            .map(|tracked| tracked.machine.number)
    }

    /// Returns the status of all machines, ordered by number.
    pub(super) fn statuses(&self, now: u64) -> Vec<ObservedMachine> {
        let status = |tracked: &TrackedMachine| ObservedMachine {
            machine: tracked.machine.clone(),
            silent_millis: now.saturating_sub(tracked.changed_at),
            ahead_millis: tracked.clock_offsets.iter().copied().max().unwrap_or(0),
        };
        self.tracked.values().map(status).collect()
    }
}

impl TrackedMachine {
    fn is_present(&self, now: u64) -> bool {
        self.is_live
            && now.saturating_sub(self.changed_at) < PRESENCE_TIMEOUT_MS
            && !self.machine.has_left()
    }
}

/// Whether two entries are equal apart from their clock and heartbeat counter.
fn eq_ignoring_heartbeat(one: &Machine, other: &Machine) -> bool {
    let Machine { clock, beat, .. } = *one;
    *one == Machine { clock, beat, ..other.clone() }
}

fn difference(one: u64, other: u64) -> i64 {
    i64::try_from(i128::from(one) - i128::from(other)).unwrap_or(i64::MAX)
}

#[cfg(test)]
pub(super) mod tests {
    use keycore_link::{CommitId, Revision};

    use super::*;

    pub(in super::super) fn machine(number: u16, beat: u64, clock: u64) -> Machine {
        Machine {
            number,
            mark: CommitId([number as u8; 16]),
            name: format!("machine-{number}"),
            zone: None,
            addresses: Vec::new(),
            applied: Revision(0),
            engines: 1,
            stale_for_secs: 3600,
            clock,
            beat,
            writer: CommitId([1; 16]),
            boot: CommitId([2; 16]),
        }
    }

    #[test]
    fn the_fastest_entry_determines_the_clock_offset() {
        let mut machines = Machines::default();
        machines.update(vec![machine(1, 0, 500_000)], 0, 1_000_000);
        // It was written 500 s ago, or its clock is wrong. That can't be decided yet.
        assert_eq!(machines.statuses(0)[0].ahead_millis, 0);
        // The clock is 5 s ahead; entries are found after 20, 3 and 12 ms.
        for (beat, delay) in [(1, 20), (2, 3), (3, 12)] {
            let now = beat * 25;
            let entry = machine(1, beat, 1_000_000 + now + 5_000 - delay);
            machines.update(vec![entry], now, 1_000_000 + now);
        }
        assert_eq!(machines.statuses(80)[0].ahead_millis, 4_997);
        assert_eq!(machines.statuses(80)[0].silent_millis, 5);
        // After a gap between polls, the age of an entry is unknown.
        machines.update(vec![machine(1, 4, 1_100_000)], 10_000, 1_010_000);
        assert_eq!(machines.statuses(10_000)[0].ahead_millis, 4_997);
    }

    #[test]
    fn silence_does_not_depend_on_the_other_machines_clock() {
        let mut machines = Machines::default();
        machines.update(vec![machine(1, 9, 900_000)], 500_000, 1_000_000);
        assert_eq!(machines.statuses(500_010)[0].silent_millis, 10);
    }

    #[test]
    fn changes_are_sent_immediately_and_heartbeats_every_second() {
        let mut machines = Machines::default();
        machines.update(vec![machine(1, 1, 0)], 5_000, 0);
        let version = machines.version();
        machines.update(vec![machine(1, 2, 1)], 5_025, 0);
        assert_eq!(machines.version(), version);
        let applied = Machine { applied: Revision(7), ..machine(1, 3, 2) };
        machines.update(vec![applied.clone()], 5_050, 0);
        assert_eq!(machines.version(), version + 1);
        machines.update(vec![applied], 6_050, 0);
        assert_eq!(machines.version(), version + 2);
        machines.update(vec![], 6_075, 0);
        assert_eq!(machines.version(), version + 3);
    }

    #[test]
    fn the_lowest_free_number_is_assigned() {
        let mut machines = Machines::default();
        assert_eq!(machines.free_number(), Some(1));
        machines.update([0, 1, 3].map(|number| machine(number, 0, 0)).into(), 0, 0);
        assert_eq!(machines.free_number(), Some(2));
        assert_eq!(machines.number_of(CommitId([3; 16])), Some(3));
        machines.update((0..64).map(|number| machine(number, 0, 0)).collect(), 0, 0);
        assert_eq!(machines.free_number(), None);
    }
}
