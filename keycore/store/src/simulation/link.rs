//! The simulated link between a machine and the shared store. As with `hsm-store-link` and the
//! engine's link, a commit is resent until it gets a reply, and any replica may apply updates.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use keycore_link::{Commit, CommitId, Head, Machine, ObservedMachine};

use super::{Bug, Partition, State, World};
use crate::error::StoreError;
use crate::sharing::{CommitOutcome, Link, Sharing};
use crate::sqlite::{ApplyOutcome, MissingCommits, ReplicationState, SharedCopy};

/// Maximum number of times that a commit is sent.
const MAX_ATTEMPTS: usize = 3;

/// Time without a reply after which the shared store is considered unreachable.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// State of one machine's link.
pub(super) struct LinkState {
    path: PathBuf,
    pub(super) partition: Partition,
    /// When the copy was last up to date.
    synced_at: Option<Duration>,
    /// The copy's head at that time.
    synced_head: Option<Head>,
    error: Option<String>,
    /// The machine's running replicas.
    pub(super) replicas: Vec<Weak<Sharing>>,
    /// How far the machine's clock is ahead, in milliseconds.
    pub(super) ahead_millis: i64,
    forgotten: bool,
}

impl LinkState {
    pub(super) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            partition: Partition::None,
            synced_at: None,
            synced_head: None,
            error: None,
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
    fn commit(&self, commit: &Commit) -> CommitOutcome {
        self.world.scheduler.yield_now();
        let outcome = self.world.state().commit(self.machine, commit);
        // Other machines may see the commit before its sender does.
        self.world.scheduler.yield_now();
        outcome
    }

    fn refresh(&self) -> bool {
        self.world.scheduler.yield_now();
        self.world.state().follow(self.machine)
    }

    fn contact(&self) -> Option<Duration> {
        let state = self.world.state();
        if state.bug == Some(Bug::StaleCopyReportedAsCurrent) {
            return Some(state.now);
        }
        state.machines[self.machine].synced_at
    }

    fn forget(&self, machine: u16) -> bool {
        let mut state = self.world.state();
        let is_reachable = state.machines[self.machine].partition == Partition::None;
        if is_reachable && let Some(removed) = state.machines.get_mut(usize::from(machine)) {
            removed.forgotten = true;
        }
        is_reachable
    }

    fn machines(&self) -> Vec<ObservedMachine> {
        let state = self.world.state();
        let local_offset = state.machines[self.machine].ahead_millis;
        let known = state.machines.iter().enumerate().filter(|(_, machine)| !machine.forgotten);
        known
            .filter_map(|(number, machine)| machine.observe(number, state.now, local_offset))
            .collect()
    }

    fn trouble(&self) -> Option<String> {
        self.world.state().machines[self.machine].error.clone()
    }
}

impl LinkState {
    /// Returns this machine's status as other machines see it, or `None` if it never connected.
    fn observe(&self, number: usize, now: Duration, local_offset: i64) -> Option<ObservedMachine> {
        let synced_at = self.synced_at?;
        let synced_head = self.synced_head?;
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap();
        let id = CommitId([u8::try_from(number).unwrap(); 16]);
        let machine = Machine {
            number: u16::try_from(number).unwrap(),
            mark: id,
            name: format!("machine-{number}"),
            zone: None,
            addresses: Vec::new(),
            applied: synced_head.revision,
            engines: u16::try_from(
                self.replicas.iter().filter(|replica| replica.strong_count() > 0).count(),
            )
            .unwrap(),
            stale_for_secs: 3600,
            clock: millis(synced_at).saturating_add_signed(self.ahead_millis),
            beat: millis(synced_at),
            writer: id,
            boot: id,
        };
        let ahead_millis = self.ahead_millis - local_offset;
        Some(ObservedMachine {
            machine,
            silent_millis: millis(now.saturating_sub(synced_at)),
            ahead_millis,
        })
    }
}

impl State {
    /// Delivers each delayed commit with the given probability.
    pub(super) fn deliver_late(&mut self, percent: u8) {
        for commit in std::mem::take(&mut self.late) {
            if self.random.percent(percent) {
                self.server.commit(&commit);
            } else {
                self.late.push(commit);
            }
        }
    }

    fn commit(&mut self, machine: usize, commit: &Commit) -> CommitOutcome {
        self.deliver_late(20);
        let LinkState { partition, synced_at, .. } = self.machines[machine];
        if partition != Partition::None
            && synced_at.is_none_or(|synced_at| self.now - synced_at >= REPLY_TIMEOUT)
        {
            return CommitOutcome::Unreachable;
        }
        if self.bug == Some(Bug::AcknowledgedEarly) && self.random.percent(30) {
            self.late.push(commit.clone());
            return CommitOutcome::Made;
        }
        for _ in 0..MAX_ATTEMPTS {
            if partition == Partition::Full || self.random.percent(self.faults.lost) {
                continue;
            }
            if self.random.percent(self.faults.late) {
                self.late.push(commit.clone());
                continue;
            }
            if self.random.percent(self.faults.repeated) {
                self.late.push(commit.clone());
            }
            let accepted = self.server.commit(commit);
            if partition == Partition::RepliesOnly || self.random.percent(self.faults.unanswered) {
                continue;
            }
            // An earlier attempt may have succeeded.
            let already_committed =
                self.server.has(commit.head.id) && self.bug != Some(Bug::ConflictWithoutIdCheck);
            return if accepted || already_committed {
                CommitOutcome::Made
            } else {
                CommitOutcome::Conflict(self.server.head())
            };
        }
        if self.bug == Some(Bug::TimeoutReportedAsFailure) {
            return CommitOutcome::Unreachable;
        }
        CommitOutcome::Unknown
    }

    /// Brings a machine's copy up to date. Returns whether that succeeded.
    pub(super) fn follow(&mut self, machine: usize) -> bool {
        let LinkState { partition, synced_head, ref replicas, ref path, .. } =
            self.machines[machine];
        if partition != Partition::None {
            return self.bug == Some(Bug::StaleCopyReportedAsCurrent);
        }
        let Some(head) = self.server.head() else { return false };
        if synced_head != Some(head) {
            // Any replica may be the first to apply a commit.
            let running: Vec<_> = replicas.iter().filter_map(Weak::upgrade).collect();
            if running.is_empty() {
                return false;
            }
            let replica = Arc::clone(&running[self.random.below(running.len())]);
            let mut copy = SharedCopy::open(path, replica).unwrap();
            let followed = self.bring_up_to_date(&mut copy);
            let link = &mut self.machines[machine];
            match followed {
                Ok(Some(head)) => (link.synced_head, link.error) = (Some(head), None),
                // The machine has no copy yet.
                Ok(None) => return false,
                Err(error) => {
                    link.error = Some(error.to_owned());
                    return false;
                }
            }
        }
        self.machines[machine].synced_at = Some(self.now);
        true
    }

    fn bring_up_to_date(&mut self, copy: &mut SharedCopy) -> Result<Option<Head>, &'static str> {
        const DIVERGED: &str = "this machine and the shared store have diverged";
        const FORGED: &str = "the shared store was not written by this cluster's engines";
        loop {
            let replication = copy.replication_state().unwrap();
            let ReplicationState::Shared { machine, mark, head: local_head } = replication else {
                return Ok(None);
            };
            let head = self.server.head().unwrap();
            if local_head == head {
                return if copy.check().unwrap() { Ok(Some(local_head)) } else { Err(FORGED) };
            }
            if head.revision <= local_head.revision {
                let MissingCommits::These(lost) = copy.missing_commits(head).unwrap() else {
                    return Err(DIVERGED);
                };
                for commit in &lost {
                    self.server.commit(commit);
                }
                continue;
            }
            let mut updates = self.server.after(local_head.revision);
            if let (Some(Bug::OutOfOrder), [first, second, ..]) = (self.bug, &mut updates[..]) {
                std::mem::swap(&mut first.content, &mut second.content);
            }
            for commit in updates {
                match copy.apply(&commit).unwrap() {
                    ApplyOutcome::Applied | ApplyOutcome::Known => {}
                    ApplyOutcome::Parted => return Err(DIVERGED),
                    ApplyOutcome::Forged => return Err(FORGED),
                    ApplyOutcome::TooOld => {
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
