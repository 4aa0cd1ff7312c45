//! This machine's entry in the shared store, by which a machine and its clone find each other.

use std::rc::Rc;
use std::time::Duration;

use keycore_link::{CommitId, Machine, Revision};
use tokio::time::timeout;

use super::{Link, clock};
use crate::shared::SharedStore;

/// From one entry to the next, in milliseconds.
const BEAT: u64 = 1000;

/// The same if it says something new.
const SHORTEST_BEAT: u64 = 50;

/// An entry of another process has to be silent for so long before it is replaced, in milliseconds.
const WATCHED: u64 = 3000;

/// How long writing an entry may take.
const PATIENCE: Duration = Duration::from_secs(1);

/// Who writes the entry of this machine.
#[derive(Debug)]
pub(super) struct OwnEntry {
    writer: CommitId,
    boot: CommitId,
    /// The machine's number and mark.
    identity: Option<(u16, CommitId)>,
    state: State,
    /// When the last answer to a write came. Looks that began earlier may not show it.
    written_at: u64,
}

#[derive(Debug)]
enum State {
    /// This process has not written it yet.
    New,
    /// Another process has written this one, and since when it is there.
    Watched(Box<Machine>, u64),
    /// This process has written this one last.
    Ours(Box<Machine>),
    /// Another machine uses the number.
    Excluded(Rc<str>),
}

/// What to do with the entry.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    /// Write it in place of this one.
    Replace(Option<Machine>),
}

impl OwnEntry {
    pub(super) fn new(writer: CommitId, boot: CommitId) -> Self {
        Self { writer, boot, identity: None, state: State::New, written_at: 0 }
    }

    /// The machine's number and mark.
    pub(super) fn identity(&self) -> Option<(u16, CommitId)> {
        self.identity
    }

    fn set_identity(&mut self, identity: Option<(u16, CommitId)>) {
        if self.identity != identity {
            self.identity = identity;
            self.state = State::New;
        }
    }

    /// This process has written the entry.
    pub(super) fn has_written(&mut self, machine: Machine, now: u64) {
        self.written_at = now;
        self.state = State::Ours(Box::new(machine));
    }

    /// Why this machine can't take part.
    pub(super) fn excluded(&self) -> Option<Rc<str>> {
        match &self.state {
            State::Excluded(why) => Some(Rc::clone(why)),
            _ => None,
        }
    }

    /// Whether the number is this machine's own, or it has none.
    fn is_settled(&self) -> bool {
        self.identity.is_none() || matches!(self.state, State::Ours(_))
    }

    /// Decides by the entry that a look has shown. `asked_at` is when that began.
    fn step(&mut self, found: Option<&Machine>, asked_at: u64) -> Step {
        let Some((number, mark)) = self.identity else { return Step::Wait };
        if let State::Excluded(_) = self.state {
            return Step::Wait;
        }
        if asked_at <= self.written_at {
            return match &self.state {
                State::Ours(last) => Step::Replace(Some(Machine::clone(last))),
                _ => Step::Wait,
            };
        }
        // It was forgotten, or the whole store was lost.
        let Some(found) = found else { return Step::Replace(None) };
        let replace = Step::Replace(Some(found.clone()));
        if found.writer == self.writer {
            return replace;
        }
        let name = &found.name;
        if found.mark != mark {
            return self.exclude(format!(
                "machine number {number} was given to another one, {name}, after this one had been \
                 forgotten: stop its engines, move their state-dir away, and join again"
            ));
        }
        match &self.state {
            // This program was started anew.
            State::New if found.boot == self.boot => replace,
            State::Watched(last, since) if **last == *found => {
                if asked_at.saturating_sub(*since) < WATCHED { Step::Wait } else { replace }
            }
            State::Watched(..) => self.exclude(format!(
                "machine number {number} is in use by {name}: one of the two is a copy of the \
                 other. Remove the copy's state-dir, or stop the machine; then restart \
                 hsm-store-link on the one that stays"
            )),
            _ => {
                self.state = State::Watched(Box::new(found.clone()), asked_at);
                Step::Wait
            }
        }
    }

    fn exclude(&mut self, why: String) -> Step {
        tracing::error!("{why}");
        self.state = State::Excluded(why.into());
        Step::Wait
    }
}

impl<S: SharedStore + 'static> Link<S> {
    /// Sets the number and the mark of this machine; `None` if it belongs to no cluster.
    pub(super) fn identify(&self, identity: Option<(u16, CommitId)>) {
        let mut own = self.own.borrow_mut();
        own.set_identity(identity);
        // From now on commits wait until the number is known to be this machine's own.
        self.view.send_modify(|view| view.settled = own.is_settled());
    }

    /// Writes this machine's entry, as long as it has a number.
    pub(super) async fn keep_entry(&self) {
        let mut views = self.view.subscribe();
        loop {
            let view = views.borrow_and_update().clone();
            if view.look > 0 {
                self.write_entry(view.asked_at).await;
                let is_settled = self.own.borrow().is_settled();
                // If this machine is excluded, the next look says so.
                self.view.send_if_modified(|view| {
                    std::mem::replace(&mut view.settled, is_settled) != is_settled
                });
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Writes the entry if it is time.
    async fn write_entry(&self, asked_at: u64) {
        let Some((number, mark)) = self.own.borrow().identity else { return };
        let found = self.machines.borrow().entry(number).cloned();
        let Step::Replace(before) = self.own.borrow_mut().step(found.as_ref(), asked_at) else {
            return;
        };
        let machine = self.entry(number, mark, before.as_ref());
        let now = clock::boot_millis();
        if let Some(before) = before.as_ref().filter(|_| self.own.borrow().is_settled()) {
            let silent = now.saturating_sub(self.own.borrow().written_at);
            let is_new = machine.applied != before.applied
                || machine.engines != before.engines
                || machine.addresses != before.addresses;
            if silent < if is_new { SHORTEST_BEAT } else { BEAT } {
                return;
            }
        }
        let written = timeout(PATIENCE, self.store.write_machine(before.as_ref(), &machine)).await;
        let mut own = self.own.borrow_mut();
        // An engine may have changed the identity meanwhile.
        if own.identity != Some((number, mark)) {
            return;
        }
        match written {
            Ok(Ok(true)) => own.has_written(machine, clock::boot_millis()),
            // The next look that begins from now on shows what is there.
            _ => own.written_at = clock::boot_millis(),
        }
    }

    /// What this machine tells the others.
    pub(super) fn entry(&self, number: u16, mark: CommitId, before: Option<&Machine>) -> Machine {
        let engines = self.engines.borrow();
        let mut addresses: Vec<_> = engines
            .iter()
            .filter_map(|engine| Some((engine.about.replica, engine.about.address.clone()?)))
            .collect();
        addresses.sort();
        let applied = engines.iter().filter_map(|engine| engine.applied()).min();
        // Engines that are down may start again without contact, and then sign for as long.
        let stale_for_secs = engines.iter().map(|engine| engine.about.stale_for_secs).max();
        let stale_for_secs = stale_for_secs.or(before.map(|before| before.stale_for_secs));
        Machine {
            number,
            mark,
            name: self.about.host.clone(),
            zone: engines.iter().find_map(|engine| engine.about.zone.clone()),
            addresses: addresses.into_iter().map(|(_, address)| address).collect(),
            applied: applied.or(before.map(|before| before.applied)).unwrap_or(Revision(0)),
            engines: u16::try_from(engines.len()).unwrap_or(u16::MAX),
            stale_for_secs: stale_for_secs.unwrap_or(0),
            clock: clock::wall_millis(),
            beat: before.map_or(0, |before| before.beat.wrapping_add(1)),
            writer: self.about.writer,
            boot: self.about.boot,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::machines::tests::machine;
    use super::*;

    /// The entry of `machine` has the writer 1, the boot 2 and the mark 5.
    fn own(writer: u8, boot: u8) -> OwnEntry {
        let mut own = OwnEntry::new(CommitId([writer; 16]), CommitId([boot; 16]));
        own.set_identity(Some((5, CommitId([5; 16]))));
        own
    }

    #[test]
    fn a_link_that_was_started_anew_goes_on_at_once() {
        let found = machine(5, 7, 0);
        assert_eq!(own(9, 2).step(Some(&found), 10), Step::Replace(Some(found)));
        assert_eq!(own(9, 2).step(None, 10), Step::Replace(None));
    }

    #[test]
    fn after_a_boot_it_goes_on_when_nobody_else_writes() {
        let (mut own, found) = (own(9, 9), machine(5, 7, 0));
        assert_eq!(own.step(Some(&found), 1_000), Step::Wait);
        assert_eq!(own.step(Some(&found), 3_999), Step::Wait);
        assert!(!own.is_settled());
        assert_eq!(own.step(Some(&found), 4_000), Step::Replace(Some(found)));
    }

    #[test]
    fn a_clone_is_found_out_and_stays_out() {
        let mut own = own(9, 9);
        assert_eq!(own.step(Some(&machine(5, 7, 0)), 1_000), Step::Wait);
        assert_eq!(own.step(Some(&machine(5, 8, 0)), 1_900), Step::Wait);
        assert!(own.excluded().unwrap().contains("machine-5"));
        assert_eq!(own.step(Some(&machine(5, 8, 0)), 100_000), Step::Wait);
        assert_eq!(own.step(None, 200_000), Step::Wait);
    }

    #[test]
    fn another_process_that_takes_over_is_noticed() {
        let mut own = own(9, 2);
        own.has_written(Machine { writer: CommitId([9; 16]), ..machine(5, 8, 0) }, 100);
        // A look that began before the write.
        assert!(matches!(own.step(Some(&machine(5, 7, 0)), 90), Step::Replace(Some(_))));
        assert_eq!(own.step(Some(&machine(5, 9, 0)), 120), Step::Wait);
        assert_eq!(own.step(Some(&machine(5, 10, 0)), 1_100), Step::Wait);
        assert!(own.excluded().is_some());
    }

    #[test]
    fn a_number_that_was_given_away_is_told_from_a_clone() {
        let mut own = own(9, 2);
        let found = Machine { mark: CommitId([8; 16]), ..machine(5, 0, 0) };
        assert_eq!(own.step(Some(&found), 10), Step::Wait);
        assert!(own.excluded().unwrap().contains("join again"));
        own.set_identity(Some((6, CommitId([5; 16]))));
        assert_eq!(own.step(None, 20), Step::Replace(None));
    }
}
