//! What is known of all machines of the cluster.

use std::collections::{BTreeMap, VecDeque};

use keycore_link::{Machine, Seen};

/// Engines are told at least this often, in milliseconds: how long a machine has been silent
/// changes all the time.
const RETOLD: u64 = 1000;

/// Clock differences that are remembered for each machine.
const OBSERVATIONS: usize = 8;

/// An entry that is found later than this after the look before it says nothing about a clock, in
/// milliseconds.
const PROMPT: u64 = 200;

/// With slower looks than that, and up to this many milliseconds, an entry still reveals a clock
/// that is off by more than the look took.
const SLOW: u64 = 5_000;

/// A machine is present for this long after it has written its entry, in milliseconds.
const PRESENT: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct Machines {
    known: BTreeMap<u16, Known>,
    /// When the last look was taken.
    looked: Option<u64>,
    version: u64,
    told: u64,
}

#[derive(Debug)]
struct Known {
    machine: Machine,
    /// When its entry was new, by `CLOCK_BOOTTIME`.
    heard: u64,
    /// Whether it was seen being written. Otherwise it may come from a snapshot of the store.
    is_live: bool,
    /// How far its clock was ahead of this one when new entries were found. Each is too low by the
    /// time that the entry was on its way, so the highest is the nearest.
    ahead: VecDeque<i64>,
}

impl Machines {
    /// Takes the machines of a look. `now` is of `CLOCK_BOOTTIME`, `wall` the time since 1970.
    pub(super) fn take(&mut self, machines: Vec<Machine>, now: u64, wall: u64) {
        let gap = self.looked.map(|looked| now.saturating_sub(looked));
        self.looked = Some(now);
        let mut changed = machines.len() != self.known.len();
        let mut before = std::mem::take(&mut self.known);
        for machine in machines {
            let known = match before.remove(&machine.number) {
                Some(known) if known.machine == machine => known,
                Some(mut known) => {
                    changed |= !says_the_same(&known.machine, &machine);
                    let ahead = difference(machine.clock, wall);
                    if gap.is_some_and(|gap| gap < SLOW) {
                        let is_delay = gap >= Some(PROMPT) && ahead.unsigned_abs() < 2 * SLOW;
                        known.ahead.truncate(OBSERVATIONS - 1);
                        known.ahead.push_front(match known.ahead.front() {
                            _ if !is_delay => ahead,
                            Some(&last) if last.unsigned_abs() < 2 * SLOW => last,
                            _ => 0,
                        });
                    }
                    Known { machine, heard: now, is_live: true, ahead: known.ahead }
                }
                // Its clock may be behind, and `hsm --wait` takes a long silence as proof that the
                // machine has stopped. So only silence that was seen counts.
                None => {
                    changed = true;
                    Known { machine, heard: now, is_live: gap.is_some(), ahead: VecDeque::new() }
                }
            };
            self.known.insert(known.machine.number, known);
        }
        if changed || now.saturating_sub(self.told) >= RETOLD {
            self.version += 1;
            self.told = now;
        }
    }

    /// Changes when engines should be told.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// The machines that were recently seen writing their entries.
    pub(super) fn present(&self, now: u64) -> impl Iterator<Item = &Machine> {
        let known = self.known.values().filter(move |known| known.is_present(now));
        known.map(|known| &known.machine)
    }

    /// Whether every machine other than `own` is present or has left.
    pub(super) fn are_all_present(&self, own: u16, now: u64) -> bool {
        self.known.values().all(|known| {
            known.machine.number == own || known.machine.has_left() || known.is_present(now)
        })
    }

    /// The entries may come from a snapshot: they count once they are written again.
    pub(super) fn forget_presence(&mut self) {
        for known in self.known.values_mut() {
            known.is_live = false;
            known.ahead.clear();
        }
    }

    /// The entry of a machine.
    pub(super) fn entry(&self, number: u16) -> Option<&Machine> {
        self.known.get(&number).map(|known| &known.machine)
    }

    /// The lowest number that no machine has. 0 is never given away: the peer uids of the first
    /// machine stay in the users' records, and would let other programs log in on a new one.
    pub(super) fn free_number(&self) -> Option<u16> {
        (1..=keycore_link::MAX_MACHINE).find(|number| !self.known.contains_key(number))
    }

    /// The number of the machine with this mark.
    pub(super) fn number_of(&self, mark: keycore_link::CommitId) -> Option<u16> {
        self.known.values().find(|known| known.machine.mark == mark).map(|it| it.machine.number)
    }

    /// All machines, by number.
    pub(super) fn seen(&self, now: u64) -> Vec<Seen> {
        let seen = |known: &Known| Seen {
            machine: known.machine.clone(),
            silent_millis: now.saturating_sub(known.heard),
            ahead_millis: known.ahead.iter().copied().max().unwrap_or(0),
        };
        self.known.values().map(seen).collect()
    }
}

impl Known {
    fn is_present(&self, now: u64) -> bool {
        self.is_live && now.saturating_sub(self.heard) < PRESENT && !self.machine.has_left()
    }
}

/// Whether two entries differ only in what changes with each of them.
fn says_the_same(one: &Machine, other: &Machine) -> bool {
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
    fn the_entry_that_came_fastest_tells_the_clock() {
        let mut machines = Machines::default();
        machines.take(vec![machine(1, 0, 500_000)], 0, 1_000_000);
        // It was written 500 s ago, or its clock is wrong: nobody can tell yet.
        assert_eq!(machines.seen(0)[0].ahead_millis, 0);
        // The clock is 5 s ahead; entries are found after 20, 3 and 12 ms.
        for (beat, late) in [(1, 20), (2, 3), (3, 12)] {
            let now = beat * 25;
            let entry = machine(1, beat, 1_000_000 + now + 5_000 - late);
            machines.take(vec![entry], now, 1_000_000 + now);
        }
        assert_eq!(machines.seen(80)[0].ahead_millis, 4_997);
        assert_eq!(machines.seen(80)[0].silent_millis, 5);
        // After a gap, how long an entry was there is unknown.
        machines.take(vec![machine(1, 4, 1_100_000)], 10_000, 1_010_000);
        assert_eq!(machines.seen(10_000)[0].ahead_millis, 4_997);
    }

    #[test]
    fn silence_does_not_depend_on_the_other_machines_clock() {
        let mut machines = Machines::default();
        machines.take(vec![machine(1, 9, 900_000)], 500_000, 1_000_000);
        assert_eq!(machines.seen(500_010)[0].silent_millis, 10);
    }

    #[test]
    fn engines_are_told_of_changes_at_once_and_of_beats_every_second() {
        let mut machines = Machines::default();
        machines.take(vec![machine(1, 1, 0)], 5_000, 0);
        let version = machines.version();
        machines.take(vec![machine(1, 2, 1)], 5_025, 0);
        assert_eq!(machines.version(), version);
        let applied = Machine { applied: Revision(7), ..machine(1, 3, 2) };
        machines.take(vec![applied.clone()], 5_050, 0);
        assert_eq!(machines.version(), version + 1);
        machines.take(vec![applied], 6_050, 0);
        assert_eq!(machines.version(), version + 2);
        machines.take(vec![], 6_075, 0);
        assert_eq!(machines.version(), version + 3);
    }

    #[test]
    fn the_lowest_free_number_is_given() {
        let mut machines = Machines::default();
        assert_eq!(machines.free_number(), Some(1));
        machines.take([0, 1, 3].map(|number| machine(number, 0, 0)).into(), 0, 0);
        assert_eq!(machines.free_number(), Some(2));
        assert_eq!(machines.number_of(CommitId([3; 16])), Some(3));
        machines.take((0..64).map(|number| machine(number, 0, 0)).collect(), 0, 0);
        assert_eq!(machines.free_number(), None);
    }
}
