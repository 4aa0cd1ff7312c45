//! Executes the requests of `hsm-engine store`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::rand;
use keycore_link::{Answer, Commit, CommitId, FromEngine, Head, Revision};
use keycore_store::{Link, ReplicationState, SharedStore};

use super::{Copier, CopyError, JOIN_DELAY, Purpose, refused};
use crate::directory::Lock;
use crate::link::follower::{self, SyncStatus};
use crate::link::number;
use crate::link::peers::Membership;
use crate::link::request::{Progress, StoreAction, StoreRequest};
use crate::unseal;

/// Timeout for operations on all records. The link itself gives up after ten minutes.
pub(super) const BULK_TIMEOUT: Duration = Duration::from_mins(11);
/// Timeout for an update from the shared store.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of commits that are listed individually.
const MAX_LISTED_COMMITS: usize = 20;

impl Copier {
    /// Executes a request and returns its result. Returns `None` if the request is still pending,
    /// as across a restart of this process.
    pub(super) fn execute(
        &mut self,
        request: StoreRequest,
        lock: &Lock,
    ) -> Result<Option<Progress>, CopyError> {
        let message = match request.action {
            StoreAction::Publish => Some(self.publish(request.number, false)?),
            StoreAction::Replace => Some(self.publish(request.number, true)?),
            StoreAction::Accept => Some(self.accept()?),
            StoreAction::Join => self.join(request.number, lock)?,
            StoreAction::Leave { last } => Some(self.leave(last)?),
            StoreAction::Follow { confirmed } => {
                return self.follow(request.number, confirmed, lock).map(Some);
            }
        };
        Ok(message.map(Progress::Done))
    }

    fn join(&mut self, request_id: u64, lock: &Lock) -> Result<Option<String>, CopyError> {
        let (machine, mark) = match self.copy.replication_state()? {
            ReplicationState::Shared { machine, .. } => {
                self.check_no_problem()?;
                return Ok(Some(format!("this machine shares its store; it is machine {machine}")));
            }
            ReplicationState::Joining { machine, mark } => (machine, mark),
            ReplicationState::Publishing { .. } => {
                return Err(refused("this store is being published"));
            }
            ReplicationState::Own { .. } => {
                self.shared_head()?;
                if !self.copy.records(None, 1)?.is_empty() {
                    return Err(refused(
                        "this machine's store has a cluster of its own. To keep it, as after \
                         restoring a backup, publish it. To discard it and join another, zeroize \
                         it, or stop the engines and move store.db away",
                    ));
                }
                Membership::remove(&self.config.state_dir)?;
                let mark = random_id()?;
                let machine = match self.link.call(|request| FromEngine::Claim { request, mark }) {
                    Some(Answer::Number(machine)) => machine,
                    other => return Err(self.answer_error(other)),
                };
                // This saves the machine's number in the store.
                self.copy.begin_replacement(machine, mark)?;
                self.copy.abort_replacement();
                (machine, mark)
            }
        };
        if machine != self.link.0.info.machine {
            self.report_progress(
                request_id,
                format!("this is machine {machine} now; its engines restart"),
            );
            self.link.restart_for_new_number();
            return Ok(None);
        }
        if self.started.elapsed() < JOIN_DELAY {
            return Ok(None);
        }
        let reported_at = std::cell::Cell::new(Instant::now());
        let requests = self.requests.clone();
        let records = self.copy_all((machine, mark), Purpose::Requested, lock, |count| {
            if reported_at.get().elapsed() >= Duration::from_secs(1) {
                reported_at.set(Instant::now());
                let _best_effort = requests
                    .report(request_id, Progress::Working(format!("{count} records are copied")));
            }
        })?;
        self.await_contact();
        let advice = self.unseal_advice().unwrap_or_default();
        Ok(Some(format!("this is machine {machine}; it has all {records} records{advice}")))
    }

    /// Returns advice if this machine's unseal secret does not open the cluster that it has joined.
    fn unseal_advice(&self) -> Option<String> {
        let secret = unseal::read(&self.config).ok()??;
        let sharing = Arc::clone(&self.sharing);
        let mut store = SharedStore::open(&self.config.store_path(), sharing).ok()?;
        let error = keycore_engine::try_secret(&mut store, &secret).err()?;
        Some(format!(
            ". Its engines can't use them yet ({error}): give this machine the cluster's unseal \
             secret, and restart hsm-engine"
        ))
    }

    fn leave(&mut self, last: bool) -> Result<String, CopyError> {
        let replication = self.copy.replication_state()?;
        let Some((machine, _)) = follower::machine(&replication) else {
            return Ok("this machine's store is already standalone".to_owned());
        };
        // The records are about to be erased, so the shared store must have them all.
        if !last && matches!(replication, ReplicationState::Shared { .. }) && !self.link.refresh() {
            let reason = self.check_no_problem().err().unwrap_or_else(|| self.unreachable_error());
            return Err(CopyError::Refused(format!(
                "this machine may have records that no other has: {reason}. To discard them, \
                 stop the engines and move state-dir away"
            )));
        }
        match self
            .link
            .call_with_timeout(BULK_TIMEOUT, |request| FromEngine::Leave { request, last })
        {
            Some(Answer::Done) => {}
            Some(Answer::Conflict(_)) => {
                return Err(refused(
                    "the shared store has changes that this machine lacks: try again once they are \
                     here",
                ));
            }
            other => return Err(self.answer_error(other)),
        }
        // Save the machine's number first. The store contains the anchors of this machine's audit
        // logs, and would not open without the number.
        number::save(&self.config.state_dir, if last { machine } else { 0 })?;
        self.copy.leave(last)?;
        Membership::remove(&self.config.state_dir)?;
        Ok(if last {
            "the cluster is this machine's own, with all its records; the shared store is empty"
        } else {
            "this machine has left the cluster; its store is empty, and its engines restart"
        }
        .to_owned())
    }

    /// Stops waiting for the machines that have not connected to the shared store yet.
    fn accept(&mut self) -> Result<String, CopyError> {
        self.shared_head()?;
        self.check_not_restored()?;
        let path = Membership::path(&self.config.state_dir);
        let previous = Membership::read(&path);
        let (absent, membership) = {
            let state = self.link.state();
            let present = &state.condition.present;
            let machines = state.machines.0.iter();
            let machines = machines.filter(|seen| present.contains(&seen.machine.number));
            let absent = state.peers.absent.iter().filter(|_| state.problem.is_some());
            let absent: Vec<_> = absent.map(ToString::to_string).collect();
            (absent, Membership::new(&state.condition.identity, machines, previous.as_ref()))
        };
        if absent.is_empty() {
            return Ok("this machine is not waiting for any other".to_owned());
        }
        membership.write(&path)?;
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        let mut state = self.link.state();
        while !state.peers.absent.is_empty() && Instant::now() < deadline {
            state = self.link.wait(state, deadline.saturating_duration_since(Instant::now()));
        }
        Ok(format!("this machine no longer waits for {}", absent.join(", ")))
    }

    fn follow(
        &mut self,
        request_id: u64,
        confirmed: bool,
        lock: &Lock,
    ) -> Result<Progress, CopyError> {
        let shared = self.shared_head()?;
        let ReplicationState::Shared { machine, mark, head } = self.copy.replication_state()?
        else {
            return Err(refused("this machine's store is not shared"));
        };
        let sync_status = {
            let state = self.link.state();
            state.sync_status.filter(|_| !state.peers.is_other_store)
        };
        let is_blocked = match sync_status {
            Some(SyncStatus::Diverged | SyncStatus::Older) => true,
            Some(SyncStatus::TooOld) => self.sharing.key().is_none(),
            _ => false,
        };
        let Some(shared) = shared.filter(|_| is_blocked) else {
            self.check_no_problem()?;
            let message = "this machine and the shared store agree: there is nothing to discard";
            return Ok(Progress::Done(message.to_owned()));
        };
        if confirmed {
            self.report_progress(request_id, "copying all records".to_owned());
            let records = self.copy_all((machine, mark), Purpose::Requested, lock, |_| {})?;
            return Ok(Progress::Done(format!(
                "this machine follows the shared store again, with {records} records"
            )));
        }
        if sync_status == Some(SyncStatus::TooOld) {
            let listing = "This machine is sealed, and can't verify the shared store's records.\n\
                           Its own records would be discarded.";
            return Ok(Progress::Unconfirmed(listing.to_owned()));
        }
        if self.link.state().predates_restore() {
            let listing = "The shared store was restored from a backup.\nKeys made since that \
                           backup would be lost, and keys deleted since then would work again.";
            return Ok(Progress::Unconfirmed(listing.to_owned()));
        }
        if sync_status == Some(SyncStatus::Older) {
            let count = head.revision.0.saturating_sub(shared.revision.0);
            return Ok(Progress::Unconfirmed(format!(
                "At least {count} changes are only on this machine: the shared store ends at \
                 change {}.\nKeys made since then would be lost, and keys deleted since then \
                 would work again. To keep the changes, answer no and run `hsm-engine store \
                 publish --replace`.",
                shared.revision
            )));
        }
        let local_commits = self.copy.commits(Revision(0))?;
        let shared_heads = match local_commits.first() {
            Some(first) => {
                self.link.history(first.base(), head.revision.min(shared.revision), UPDATE_TIMEOUT)
            }
            None => Vec::new(),
        };
        Ok(Progress::Unconfirmed(describe_fork(&local_commits, &shared_heads)))
    }

    pub(super) fn check_no_problem(&self) -> Result<(), CopyError> {
        self.link.trouble().map_or(Ok(()), |problem| Err(CopyError::Refused(problem)))
    }

    /// Fails if this machine's records would undo the restore of a backup.
    pub(super) fn check_not_restored(&self) -> Result<(), CopyError> {
        let predates_restore = self.link.state().predates_restore();
        if predates_restore { self.check_no_problem() } else { Ok(()) }
    }

    /// The shared store's head.
    pub(super) fn shared_head(&self) -> Result<Option<Head>, CopyError> {
        let head = self.link.shared_head(UPDATE_TIMEOUT);
        if self.link.state().is_excluded {
            self.check_no_problem()?;
        }
        head.ok_or_else(|| self.unreachable_error())
    }

    /// Waits briefly for the first contact, so that the next command finds the machine ready.
    pub(super) fn await_contact(&self) {
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        let mut state = self.link.state();
        while !state.is_up_to_date && Instant::now() < deadline {
            state = self.link.wait(state, deadline.saturating_duration_since(Instant::now()));
        }
    }

    pub(super) fn report_progress(&self, request_id: u64, message: String) {
        // After a failure, the command shows the next report instead.
        let _best_effort = self.requests.report(request_id, Progress::Working(message));
    }

    pub(super) fn answer_error(&self, answer: Option<Answer>) -> CopyError {
        match answer {
            Some(Answer::Refused(reason)) => CopyError::Refused(reason),
            Some(Answer::Conflict(_)) => {
                refused("another machine changed the shared store first: check the status")
            }
            _ => self.unreachable_error(),
        }
    }
}

pub(super) fn random_id() -> Result<CommitId, CopyError> {
    let mut id = [0; 16];
    rand::fill(&mut id).map_err(|_| refused("the random number generator failed"))?;
    Ok(CommitId(id))
}

/// Lists the commits that only this machine has.
fn describe_fork(local_commits: &[Commit], shared_heads: &[Head]) -> String {
    use std::fmt::Write;

    let is_common = |commit: &&Commit| shared_heads.contains(&commit.head);
    let common = local_commits.iter().take_while(is_common).count();
    let local_only = &local_commits[common..];
    // Without a common commit, the histories may have diverged before the oldest retained commit.
    let bound = if common == 0 { "At least " } else { "" };
    let mut text = format!("{bound}{} changes are only on this machine:", local_only.len());
    for commit in local_only.iter().take(MAX_LISTED_COMMITS) {
        let keycore_link::Content::Changes(changes) = &commit.content else {
            let _ = write!(text, "\n  {}: all records deleted", commit.head.revision);
            continue;
        };
        let deleted = changes
            .iter()
            .filter(|change| matches!(change, keycore_link::Change::Delete { .. }))
            .count();
        let revision = commit.head.revision;
        let machine = commit.machine;
        let written = changes.len() - deleted;
        let _ = write!(
            text,
            "\n  {revision}, by machine {machine}: {written} records written, {deleted} deleted"
        );
    }
    if local_only.len() > MAX_LISTED_COMMITS {
        let _ = write!(text, "\n  and {} more", local_only.len() - MAX_LISTED_COMMITS);
    }
    text.push_str(
        "\nKeys that these changes created will be lost, and keys that they deleted will work \
         again. The audit logs of the machines that made them list them. To keep them and \
         discard the shared store's changes instead, answer no and run `hsm-engine store publish \
         --replace`.",
    );
    text
}
