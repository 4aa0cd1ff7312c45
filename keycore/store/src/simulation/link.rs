//! The way between a machine and the shared store. It does what `hsm-store-link` and the engine's
//! link do: a commit is repeated until it is answered, and news are applied by any replica.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use keycore_link::{Commit, CommitId, Head, Machine, Seen};

use super::{Bug, Cut, State, World};
use crate::error::StoreError;
use crate::sharing::{Carried, Link, Sharing};
use crate::sqlite::{Lost, SharedCopy, Standing, Taken};

/// How often a commit is sent.
const ATTEMPTS: usize = 3;

/// After this time without an answer the shared store is known to be out of reach.
const SILENCE: Duration = Duration::from_secs(1);

/// What the link of a machine knows.
pub(super) struct Contact {
    path: PathBuf,
    pub(super) cut: Cut,
    /// When the copy was last complete.
    complete: Option<Duration>,
    /// The copy's last commit when it was last complete.
    copied: Option<Head>,
    trouble: Option<String>,
    /// Its replicas that run.
    pub(super) replicas: Vec<Weak<Sharing>>,
    pub(super) ahead_millis: i64,
    forgotten: bool,
}

impl Contact {
    pub(super) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            cut: Cut::Nothing,
            complete: None,
            copied: None,
            trouble: None,
            replicas: Vec::new(),
            ahead_millis: 0,
            forgotten: false,
        }
    }
}

/// The link of one replica.
pub(super) struct SimulatedLink {
    pub(super) world: Arc<World>,
    pub(super) machine: usize,
}

impl Link for SimulatedLink {
    fn commit(&self, commit: &Commit) -> Carried {
        self.world.turns.pause();
        let carried = self.world.state().commit(self.machine, commit);
        // Others may learn of the commit before the one who made it.
        self.world.turns.pause();
        carried
    }

    fn refresh(&self) -> bool {
        self.world.turns.pause();
        self.world.state().follow(self.machine)
    }

    fn contact(&self) -> Option<Duration> {
        let state = self.world.state();
        if state.bug == Some(Bug::SilenceIsContact) {
            return Some(state.now);
        }
        state.machines[self.machine].complete
    }

    fn forget(&self, machine: u16) -> bool {
        let mut state = self.world.state();
        let reaches = state.machines[self.machine].cut == Cut::Nothing;
        if reaches && let Some(gone) = state.machines.get_mut(usize::from(machine)) {
            gone.forgotten = true;
        }
        reaches
    }

    fn machines(&self) -> Vec<Seen> {
        let state = self.world.state();
        let own = state.machines[self.machine].ahead_millis;
        let known = state.machines.iter().enumerate().filter(|(_, machine)| !machine.forgotten);
        known.filter_map(|(number, machine)| machine.seen(number, state.now, own)).collect()
    }

    fn trouble(&self) -> Option<String> {
        self.world.state().machines[self.machine].trouble.clone()
    }
}

impl Contact {
    /// What others know of this machine; `None` if it never was in contact.
    fn seen(&self, number: usize, now: Duration, own_ahead: i64) -> Option<Seen> {
        let (heard, copied) = (self.complete?, self.copied?);
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap();
        let id = CommitId([u8::try_from(number).unwrap(); 16]);
        let machine = Machine {
            number: u16::try_from(number).unwrap(),
            mark: id,
            name: format!("machine-{number}"),
            zone: None,
            addresses: Vec::new(),
            applied: copied.revision,
            engines: u16::try_from(self.replicas.iter().filter(|of| of.strong_count() > 0).count())
                .unwrap(),
            stale_for_secs: 3600,
            clock: millis(heard).saturating_add_signed(self.ahead_millis),
            beat: millis(heard),
            writer: id,
            boot: id,
        };
        let ahead_millis = self.ahead_millis - own_ahead;
        Some(Seen { machine, silent_millis: millis(now.saturating_sub(heard)), ahead_millis })
    }
}

impl State {
    /// Each late commit arrives with this chance.
    pub(super) fn deliver_late(&mut self, percent: u8) {
        for commit in std::mem::take(&mut self.late) {
            if self.random.percent(percent) {
                self.server.commit(&commit);
            } else {
                self.late.push(commit);
            }
        }
    }

    fn commit(&mut self, machine: usize, commit: &Commit) -> Carried {
        self.deliver_late(20);
        let Contact { cut, complete, .. } = self.machines[machine];
        if cut != Cut::Nothing && complete.is_none_or(|heard| self.now - heard >= SILENCE) {
            return Carried::Unreachable;
        }
        if self.bug == Some(Bug::AcknowledgedEarly) && self.random.percent(30) {
            self.late.push(commit.clone());
            return Carried::Made;
        }
        for _ in 0..ATTEMPTS {
            if cut == Cut::Everything || self.random.percent(self.faults.lost) {
                continue;
            }
            if self.random.percent(self.faults.late) {
                self.late.push(commit.clone());
                continue;
            }
            if self.random.percent(self.faults.repeated) {
                self.late.push(commit.clone());
            }
            let now = self.server.commit(commit);
            if cut == Cut::Answers || self.random.percent(self.faults.unanswered) {
                continue;
            }
            // An earlier attempt may have made it.
            let before =
                self.server.has(commit.head.id) && self.bug != Some(Bug::ConflictWithoutId);
            return if now || before {
                Carried::Made
            } else {
                Carried::Conflict(self.server.head())
            };
        }
        if self.bug == Some(Bug::UnknownIsNotMade) {
            return Carried::Unreachable;
        }
        Carried::Unknown
    }

    /// Brings a machine's copy up to date. Returns whether it is.
    pub(super) fn follow(&mut self, machine: usize) -> bool {
        let Contact { cut, copied, ref replicas, ref path, .. } = self.machines[machine];
        if cut != Cut::Nothing {
            return self.bug == Some(Bug::SilenceIsContact);
        }
        let Some(head) = self.server.head() else { return false };
        if copied != Some(head) {
            // Any replica may be the first to apply something.
            let running: Vec<_> = replicas.iter().filter_map(Weak::upgrade).collect();
            if running.is_empty() {
                return false;
            }
            let replica = Arc::clone(&running[self.random.below(running.len())]);
            let mut copy = SharedCopy::open(path, replica).unwrap();
            let followed = self.bring_up_to_date(&mut copy);
            let contact = &mut self.machines[machine];
            match followed {
                Ok(Some(head)) => (contact.copied, contact.trouble) = (Some(head), None),
                // It has no copy yet.
                Ok(None) => return false,
                Err(trouble) => {
                    contact.trouble = Some(trouble.to_owned());
                    return false;
                }
            }
        }
        self.machines[machine].complete = Some(self.now);
        true
    }

    fn bring_up_to_date(&mut self, copy: &mut SharedCopy) -> Result<Option<Head>, &'static str> {
        const PARTED: &str = "this machine and the shared store have gone different ways";
        const FORGED: &str = "the shared store was not written by this cluster's engines";
        loop {
            let standing = copy.standing().unwrap();
            let Standing::Shared { machine, mark, head: mine } = standing else { return Ok(None) };
            let head = self.server.head().unwrap();
            if mine == head {
                return if copy.check().unwrap() { Ok(Some(mine)) } else { Err(FORGED) };
            }
            if head.revision <= mine.revision {
                let Lost::These(lost) = copy.lost_by(head).unwrap() else { return Err(PARTED) };
                for commit in &lost {
                    self.server.commit(commit);
                }
                continue;
            }
            let mut news = self.server.after(mine.revision);
            if let (Some(Bug::OutOfOrder), [first, second, ..]) = (self.bug, &mut news[..]) {
                std::mem::swap(&mut first.content, &mut second.content);
            }
            for commit in news {
                match copy.take(&commit).unwrap() {
                    Taken::Applied | Taken::Known => {}
                    Taken::Parted => return Err(PARTED),
                    Taken::Forged => return Err(FORGED),
                    Taken::TooOld => {
                        self.replace(copy, machine, mark).map_err(|_| FORGED)?;
                        break;
                    }
                }
            }
        }
    }

    /// Copies all records.
    pub(super) fn replace(
        &self,
        copy: &mut SharedCopy,
        machine: u16,
        mark: CommitId,
    ) -> Result<(), StoreError> {
        copy.begin_replacement(machine, mark)?;
        self.server.records().chunks(100).try_for_each(|page| copy.replace(page))?;
        copy.end_replacement(self.server.last().unwrap())
    }
}
