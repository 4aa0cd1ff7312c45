//! This machine's entry in the shared store, by which a machine and its clone find each other.

use std::rc::Rc;
use std::time::Duration;

use keycore_link::{CommitId, Machine, Revision};
use tokio::time::timeout;

use super::machines::Machines;
use super::{Link, clock};
use crate::shared::{SharedStore, Unreachable};

/// From one entry to the next, in milliseconds.
const BEAT: u64 = 1000;

/// The same if it says something new.
const SHORTEST_BEAT: u64 = 50;

/// An entry of another process has to be silent for so long before it is replaced, in milliseconds.
const WATCHED: u64 = 2500;

/// How long the other machines get to write their entries after this one has, in milliseconds.
const ROLL_CALL: u64 = 2000;

/// Writes must fail for this long before that is reported, in milliseconds.
const FAILING: u64 = 1500;

/// Pause after a failed write, in milliseconds.
const RETRY: u64 = 250;

/// How long writing an entry may take.
const PATIENCE: Duration = Duration::from_secs(1);

/// Who writes the entry of this machine.
#[derive(Debug)]
pub(super) struct OwnEntry {
    writer: CommitId,
    /// The machine's number and mark.
    identity: Option<(u16, CommitId)>,
    state: State,
    /// When the last answer to a write came. Looks that began earlier may not show it.
    written_at: u64,
    /// When this process began to write the entry in the store's current history.
    announced_at: Option<u64>,
    /// Since when writes fail, and the latest reason.
    failure: Option<(u64, String)>,
}

#[derive(Debug)]
enum State {
    /// This process has not written it yet.
    New,
    /// Another process has written this one, and since when it is there.
    Watched(Box<Machine>, u64),
    /// This process has written this one last.
    Ours(Box<Machine>),
    /// A clone of this machine uses the number. This lasts until the link restarts.
    Excluded(Rc<str>),
    /// The store has no place for this machine at the moment.
    Displaced(Rc<str>),
}

/// What to do with the entry.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    /// Write it in place of this one.
    Replace(Option<Machine>),
}

impl OwnEntry {
    pub(super) fn new(writer: CommitId) -> Self {
        Self {
            writer,
            identity: None,
            state: State::New,
            written_at: 0,
            announced_at: None,
            failure: None,
        }
    }

    /// The machine's number and mark.
    pub(super) fn identity(&self) -> Option<(u16, CommitId)> {
        self.identity
    }

    fn set_identity(&mut self, identity: Option<(u16, CommitId)>) {
        if self.identity != identity {
            self.identity = identity;
            self.start_over();
        }
    }

    fn start_over(&mut self) {
        self.state = State::New;
        self.announced_at = None;
        self.failure = None;
    }

    /// Checks the entry that a look has shown. Returns true if the store is a different one or has
    /// gone back in time.
    pub(super) fn observe(&mut self, all: &Machines, asked_at: u64, is_other_store: bool) -> bool {
        let is_reverted = match &self.state {
            State::Ours(last) if asked_at > self.written_at => !all
                .entry(last.number)
                .is_some_and(|found| found.writer == self.writer && found.beat >= last.beat),
            _ => false,
        };
        let is_changed = is_reverted || is_other_store;
        if is_changed && !matches!(self.state, State::Excluded(_)) {
            self.start_over();
        }
        is_changed
    }

    /// Whether the other machines may still report that the store is outdated.
    pub(super) fn is_settling(&self, all: &Machines, now: u64) -> bool {
        let Some((number, _)) = self.identity else { return false };
        self.announced_at.is_none_or(|since| {
            now.saturating_sub(since) < ROLL_CALL && !all.are_all_present(number, now)
        })
    }

    /// Why the store rejects the entry, if it has done so for a while.
    pub(super) fn write_error(&self, now: u64) -> Option<String> {
        let (since, why) = self.failure.as_ref()?;
        (now.saturating_sub(*since) >= FAILING).then(|| why.clone())
    }

    /// Reads fail too, so failed writes say nothing more.
    pub(super) fn forget_failure(&mut self) {
        self.failure = None;
    }

    fn has_failed(&mut self, why: String, now: u64) {
        let reported = self.write_error(self.written_at);
        let since = self.failure.take().map_or(now, |(since, _)| since);
        self.failure = Some((since, why));
        self.written_at = now;
        let Some(why) = self.write_error(now) else { return };
        if reported.as_ref() != Some(&why) {
            tracing::error!("the shared store rejects writes: {why}");
        }
        // Reads still work, and they are enough for signing.
        self.announced_at.get_or_insert(now);
    }

    /// This process has written the entry.
    pub(super) fn has_written(&mut self, machine: Machine, now: u64) {
        if self.write_error(self.written_at).is_some() {
            tracing::info!("the shared store accepts writes again");
        }
        self.failure = None;
        self.announced_at.get_or_insert(now);
        self.written_at = now;
        self.state = State::Ours(Box::new(machine));
    }

    /// Why this machine can't take part.
    pub(super) fn excluded(&self) -> Option<Rc<str>> {
        match &self.state {
            State::Excluded(why) | State::Displaced(why) => Some(Rc::clone(why)),
            _ => None,
        }
    }

    /// Whether the number is this machine's own, or it has none.
    pub(super) fn owns_number(&self) -> bool {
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
            self.displace(format!(
                "machine number {number} belongs to another machine, {name}. If this one was \
                 forgotten, stop its engines, rename their state-dir, and join again"
            ));
            return Step::Wait;
        }
        // The boot id does not tell a restart from a clone: containers share their host's.
        match &self.state {
            State::Watched(last, since) if **last == *found => {
                if asked_at.saturating_sub(*since) < WATCHED { Step::Wait } else { replace }
            }
            State::Watched(..) => self.exclude(format!(
                "machine number {number} is in use by {name}: one of the two is a copy of the \
                 other. Stop the copy, then restart hsm-store-link on the one that stays"
            )),
            _ => {
                self.state = State::Watched(Box::new(found.clone()), asked_at);
                Step::Wait
            }
        }
    }

    fn displace(&mut self, why: String) {
        if self.excluded().as_deref() != Some(&why) {
            tracing::error!("{why}");
        }
        self.state = State::Displaced(why.into());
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
        self.own.borrow_mut().set_identity(identity);
        // From now on commits wait until the number is known to be this machine's own.
        self.view.send_if_modified(|view| self.assess(view));
    }

    /// Writes this machine's entry, as long as it has a number.
    pub(super) async fn keep_entry(&self) {
        let mut views = self.view.subscribe();
        loop {
            let view = views.borrow_and_update().clone();
            if view.look > 0 {
                self.write_entry(view.asked_at).await;
                // If this machine is excluded, the next look says so.
                self.view.send_if_modified(|view| self.assess(view));
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Writes the entry if it is time.
    async fn write_entry(&self, asked_at: u64) {
        let Some((number, mark)) = self.own.borrow().identity else { return };
        if !self.may_write_entry() {
            return;
        }
        let found = self.machines.borrow().entry(number).cloned();
        if found.as_ref().is_none_or(|found| found.mark != mark) && !self.is_own_cluster().await {
            return;
        }
        if self.own.borrow().identity != Some((number, mark)) {
            return;
        }
        let Step::Replace(before) = self.own.borrow_mut().step(found.as_ref(), asked_at) else {
            return;
        };
        let machine = self.entry(number, mark, before.as_ref());
        let now = clock::boot_millis();
        if let Some(before) = before.as_ref().filter(|_| self.own.borrow().owns_number()) {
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
            Ok(Ok(false)) => own.written_at = clock::boot_millis(),
            Ok(Err(Unreachable(why))) => own.has_failed(why, clock::boot_millis()),
            Err(_) => own.has_failed("no answer to a write".to_owned(), clock::boot_millis()),
        }
    }

    /// The first entry waits for an engine's report, and failed attempts are not repeated at once.
    fn may_write_entry(&self) -> bool {
        let own = self.own.borrow();
        let has_failed = own.failure.is_some() || matches!(own.state, State::Displaced(_));
        if has_failed && clock::boot_millis().saturating_sub(own.written_at) < RETRY {
            return false;
        }
        own.owns_number() || self.engines.borrow().iter().any(|engine| engine.is_introduced())
    }

    /// Checks that a store without this machine's entry does not hold another cluster.
    async fn is_own_cluster(&self) -> bool {
        let own = self.engines.borrow().iter().find_map(|engine| engine.cluster.get());
        let Some(own) = own.filter(|_| self.view.borrow().head.is_some()) else { return true };
        let Ok(Ok(found)) = timeout(PATIENCE, self.store.cluster_id()).await else { return false };
        let is_own = found.is_none_or(|found| found == own);
        if !is_own {
            let mut entry = self.own.borrow_mut();
            entry.written_at = clock::boot_millis();
            entry.displace(format!(
                "{} holds a different cluster than this machine: check the cluster name and the \
                 addresses in link.toml",
                self.about.store
            ));
        }
        is_own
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

    /// The entry of `machine` has the writer 1 and the mark 5.
    fn own() -> OwnEntry {
        let mut own = OwnEntry::new(CommitId([9; 16]));
        own.set_identity(Some((5, CommitId([5; 16]))));
        own
    }

    #[test]
    fn a_missing_entry_is_written_at_once() {
        assert_eq!(own().step(None, 10), Step::Replace(None));
    }

    #[test]
    fn an_entry_is_taken_over_when_nobody_else_writes_it() {
        let (mut own, found) = (own(), machine(5, 7, 0));
        assert_eq!(own.step(Some(&found), 1_000), Step::Wait);
        assert_eq!(own.step(Some(&found), 3_499), Step::Wait);
        assert!(!own.owns_number());
        assert_eq!(own.step(Some(&found), 3_500), Step::Replace(Some(found)));
    }

    #[test]
    fn a_clone_is_found_out_and_stays_out() {
        let mut own = own();
        assert_eq!(own.step(Some(&machine(5, 7, 0)), 1_000), Step::Wait);
        assert_eq!(own.step(Some(&machine(5, 8, 0)), 1_900), Step::Wait);
        assert!(own.excluded().unwrap().contains("machine-5"));
        assert_eq!(own.step(Some(&machine(5, 8, 0)), 100_000), Step::Wait);
        assert_eq!(own.step(None, 200_000), Step::Wait);
    }

    #[test]
    fn another_process_that_takes_over_is_noticed() {
        let mut own = own();
        own.has_written(Machine { writer: CommitId([9; 16]), ..machine(5, 8, 0) }, 100);
        // A look that began before the write.
        assert!(matches!(own.step(Some(&machine(5, 7, 0)), 90), Step::Replace(Some(_))));
        assert_eq!(own.step(Some(&machine(5, 9, 0)), 120), Step::Wait);
        assert_eq!(own.step(Some(&machine(5, 10, 0)), 1_100), Step::Wait);
        assert!(own.excluded().is_some());
    }

    #[test]
    fn an_older_entry_reveals_a_restored_store_and_starts_a_roll_call() {
        let ours = |beat| Machine { writer: CommitId([9; 16]), ..machine(5, beat, 0) };
        let (mut own, mut all) = (own(), Machines::default());
        own.has_written(ours(8), 100);
        all.take(vec![ours(8), machine(6, 1, 0)], 5_000, 0);
        assert!(!own.observe(&all, 5_000, false) && !own.is_settling(&all, 5_000));
        all.take(vec![ours(3), machine(6, 0, 0)], 6_000, 0);
        assert!(own.observe(&all, 6_000, false));
        all.forget_presence();
        own.has_written(ours(4), 6_010);
        assert!(own.is_settling(&all, 8_009) && !own.is_settling(&all, 8_010));
        all.take(vec![ours(4), machine(6, 1, 0)], 6_050, 0);
        assert!(!own.is_settling(&all, 6_050));
    }

    #[test]
    fn a_number_that_was_given_away_is_told_from_a_clone() {
        let mut own = own();
        let found = Machine { mark: CommitId([8; 16]), ..machine(5, 0, 0) };
        assert_eq!(own.step(Some(&found), 10), Step::Wait);
        assert!(own.excluded().unwrap().contains("join again"));
        own.set_identity(Some((6, CommitId([5; 16]))));
        assert_eq!(own.step(None, 20), Step::Replace(None));
    }
}
