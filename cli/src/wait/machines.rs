//! Determines which machines have not applied a change and may still sign. Does no I/O.

use std::collections::BTreeMap;
use std::time::Instant;

use keycore_wire::{Contact, MachineList, MachineStatus};

use super::Pending;
use crate::machines::{describe, is_silent};

/// The maximum time between a machine's last report and its last contact with the shared store.
const MARGIN_SECS: u64 = 2;

/// The progress of one change across the machines.
pub(super) struct Progress {
    revision: u64,
    first_poll: Option<Instant>,
    /// When each machine first reported no engines. Its engines may still be running while its
    /// `hsm-store-link` is down.
    without_engines: BTreeMap<u16, Instant>,
    stopped: Vec<MachineStatus>,
}

impl Progress {
    pub(super) fn new(revision: u64) -> Self {
        Self { revision, first_poll: None, without_engines: BTreeMap::new(), stopped: Vec::new() }
    }

    /// Returns the machines that lacked the change at the last poll, but had stopped signing.
    pub(super) fn stopped(&self) -> &[MachineStatus] {
        &self.stopped
    }

    /// Returns the machines to wait for, given a `list` that was fetched at `now`.
    pub(super) fn pending(&mut self, list: &MachineList, now: Instant) -> Vec<Pending> {
        // If the queried machine is cut off itself, all others appear silent.
        if list.contact != Contact::InTouch || list.machines.is_empty() {
            let reason =
                "it is the machine being queried, but has no contact with the others".to_owned();
            return vec![Pending {
                name: format!("machine {}", list.own),
                reason,
                stops_signing_in_secs: None,
            }];
        }
        let max_stale_secs =
            list.machines.iter().map(|machine| machine.stale_for_secs).max().unwrap_or(0);
        let mut pending = Vec::new();
        self.stopped.clear();
        // A report that predates the change can't include it, however high its revision: the shared
        // store must have been restored to an earlier state since.
        let waited = now.duration_since(*self.first_poll.get_or_insert(now)).as_secs();
        let revision = self.revision;
        let is_behind = |machine: &&MachineStatus| {
            let predates_change =
                is_silent(machine) && u64::from(machine.silent_secs) > waited + MARGIN_SECS;
            machine.applied < revision || predates_change && !machine.has_left()
        };
        for machine in list.machines.iter().filter(is_behind) {
            let silent = u64::from(machine.silent_secs);
            let (reason, disconnected_secs) = if machine.engines == 0 {
                let since = *self.without_engines.entry(machine.machine).or_insert(now);
                let secs = now.duration_since(since).as_secs().max(silent);
                ("none of its engines is connected".to_owned(), Some(secs))
            } else {
                self.without_engines.remove(&machine.machine);
                match is_silent(machine) {
                    true => (format!("it has been silent for {silent} s"), Some(silent)),
                    false => (
                        format!("it is at revision {} of {}", machine.applied, self.revision),
                        None,
                    ),
                }
            };
            // A machine without engines may not report this setting.
            let stale_limit_secs =
                [machine.stale_for_secs, max_stale_secs].into_iter().find(|&secs| secs > 0);
            let remaining = |(limit, secs)| (u64::from(limit) + MARGIN_SECS).saturating_sub(secs);
            match stale_limit_secs.zip(disconnected_secs).map(remaining) {
                Some(0) => self.stopped.push(machine.clone()),
                stops_signing_in_secs => {
                    pending.push(Pending {
                        name: describe(machine),
                        reason,
                        stops_signing_in_secs,
                    });
                }
            }
        }
        pending
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::machines::sample;

    fn stops_signing_in_secs(
        progress: &mut Progress,
        list: &MachineList,
        now: Instant,
    ) -> Vec<Option<u64>> {
        progress.pending(list, now).iter().map(|pending| pending.stops_signing_in_secs).collect()
    }

    #[test]
    fn machine_is_pending_until_it_applies_the_change_or_stops() {
        let mut progress = Progress::new(7);
        let mut list = sample();
        let now = Instant::now();
        assert!(progress.pending(&list, now).is_empty());
        list.machines[1].applied = 6;
        for (silent, expected) in [(0, &[None][..]), (20, &[Some(42)]), (60, &[Some(2)]), (62, &[])]
        {
            list.machines[1].silent_secs = silent;
            assert_eq!(stops_signing_in_secs(&mut progress, &list, now), expected);
        }
        assert_eq!(progress.stopped().len(), 1);
        list.contact = Contact::CutOff { since_secs: 62, signs_for_secs: 100 };
        assert_eq!(
            stops_signing_in_secs(&mut progress, &list, now),
            [None],
            "a cut-off machine can't judge the others"
        );
    }

    #[test]
    fn report_that_predates_the_change_is_ignored() {
        let mut list = sample();
        let now = Instant::now();
        list.machines[1].applied = 1000;
        list.machines[1].silent_secs = 20;
        assert_eq!(stops_signing_in_secs(&mut Progress::new(7), &list, now), [Some(42)]);
    }

    #[test]
    fn engines_that_have_lost_their_link_may_still_sign() {
        let mut progress = Progress::new(7);
        let mut list = sample();
        let now = Instant::now();
        let machine = &mut list.machines[1];
        machine.applied = 6;
        machine.engines = 0;
        machine.stale_for_secs = 0;
        assert_eq!(stops_signing_in_secs(&mut progress, &list, now), [Some(62)]);
        assert!(progress.pending(&list, now + Duration::from_secs(62)).is_empty());
    }
}
