//! `hsm-engine store publish`: uploads this machine's records to the shared store.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use keycore_link::{Answer, ArchivedRecord, Commit, CommitId, FromEngine, Head};
use keycore_store::ReplicationState;

use super::requests::{BULK_TIMEOUT, random_id};
use super::{Copier, CopyError, refused};
use crate::link::follower::{self, SyncStatus};
use crate::link::peers::{Membership, Peer};
use crate::link::{json_file, number};

/// Maximum number of records and bytes per message.
const MAX_BATCH_RECORDS: usize = 1000;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// An interrupted publication counts as failed if no head appears within this time.
const INTERRUPTED_TIMEOUT: Duration = Duration::from_secs(5);

impl Copier {
    /// Uploads all records. With `replace`, overwrites a shared store that is older than the local
    /// copy or has diverged from it.
    pub(super) fn publish(&mut self, request_id: u64, replace: bool) -> Result<String, CopyError> {
        let shared = self.shared_head()?;
        let replication = self.copy.replication_state()?;
        let store = self.link.state().store_description.clone();
        match (&replication, shared) {
            (ReplicationState::Joining { .. }, _) => {
                return Err(refused(
                    "this machine is about to join a cluster: wait, or run `hsm-engine store \
                     leave`",
                ));
            }
            (ReplicationState::Shared { machine, head, .. }, Some(shared)) => {
                if !replace {
                    self.check_no_problem()?;
                }
                if !replace && self.compare_counts()? {
                    return Ok(format!(
                        "{store} already has these records; this is machine {machine}"
                    ));
                }
                self.check_may_overwrite(*head, shared)?;
            }
            (ReplicationState::Shared { .. }, None) => self.check_peers(true)?,
            (ReplicationState::Own { .. }, None) => Membership::remove(&self.config.state_dir)?,
            (ReplicationState::Own { .. }, Some(_)) => {
                return Err(CopyError::Refused(format!(
                    "{store} exists already. To keep this machine's records, as after restoring a \
                     backup, set a new `cluster` name in link.toml and restart the link. Only a \
                     machine with an empty store can run `hsm-engine store join`"
                )));
            }
            (ReplicationState::Publishing { .. }, Some(_)) => {
                self.end_interrupted_publication()?;
                return Err(refused("an earlier publication has just ended: check the status"));
            }
            (ReplicationState::Publishing { .. }, None) => {}
        }
        let (machine, mark) = match follower::machine(&replication) {
            Some(known) => known,
            None => match json_file::read(&self.aborted_mark_path()) {
                Some(mark) => (number::load(&self.config.state_dir), mark),
                None => (number::load(&self.config.state_dir), random_id()?),
            },
        };
        self.check_number_is_free(machine, mark)?;
        self.interrupted_since = None;
        self.copy.begin_publish(machine, mark)?;
        let _may_be_missing = std::fs::remove_file(self.aborted_mark_path());
        let sent = self.copy.founding_commit().map_err(CopyError::from).and_then(|commit| {
            shared.map_or(Ok(()), |head| self.clear(head))?;
            let sent = self.send_records(request_id)?;
            // Another machine can take the number until this one has written its entry.
            self.check_number_is_free(machine, mark)?;
            Ok((sent, commit))
        });
        match sent {
            Ok((sent, commit)) => {
                self.end_publication(commit)?;
                self.link.state().record_counts = None;
                self.await_contact();
                self.check_number_is_free(machine, mark)?;
                Ok(format!("{store} has all {sent} records; this is machine {machine}"))
            }
            Err(error) => {
                self.abort_publication()?;
                Err(error)
            }
        }
    }

    /// Fails if another machine has this one's number in the shared store, because that would
    /// exclude this one. A machine writes its entry even under a name that has no cluster.
    fn check_number_is_free(&self, number: u16, mark: CommitId) -> Result<(), CopyError> {
        let state = self.link.state();
        let mut entries = state.machines.0.iter().map(|seen| &seen.machine);
        match entries.find(|entry| entry.number == number && entry.mark != mark) {
            Some(holder) => Err(CopyError::Refused(format!(
                "{} of a previous cluster has taken this machine's number in {}. Set a `cluster` \
                 name that no other machine has in link.toml here, restart the link, and publish \
                 again",
                Peer::from(holder),
                state.store_description
            ))),
            None => Ok(()),
        }
    }

    /// Returns the local store to its state before the publication. A standalone store has no mark,
    /// so that is saved for the next attempt: the link may have written an entry with it.
    fn abort_publication(&mut self) -> Result<(), CopyError> {
        let identity = follower::machine(&self.copy.replication_state()?);
        self.copy.abort_publish()?;
        if let Some((_, mark)) = identity
            && let ReplicationState::Own { .. } = self.copy.replication_state()?
        {
            json_file::write(&self.aborted_mark_path(), &mark)?;
        }
        Ok(())
    }

    fn aborted_mark_path(&self) -> PathBuf {
        self.config.state_dir.join("aborted-publication.json")
    }

    /// Fails unless it is safe to overwrite the shared store with this machine's records.
    fn check_may_overwrite(&self, local: Head, shared: Head) -> Result<(), CopyError> {
        self.check_not_restored()?;
        let (sync_status, is_forged, peers) = {
            let state = self.link.state();
            (state.sync_status, state.forged, state.peers.clone())
        };
        match sync_status {
            _ if is_forged => Err(refused("this machine's own records are not authentic")),
            // The operator has chosen this machine's history.
            Some(SyncStatus::Diverged | SyncStatus::Forged) => self.check_peers(false),
            Some(SyncStatus::Older | SyncStatus::Lost) => self.check_peers(true),
            _ if local == shared && !peers.is_other_store && peers.newer.is_none() => Ok(()),
            _ if local == shared => self.check_peers(true),
            _ => Err(refused(
                "the shared store has changes that this machine lacks, so nothing was replaced",
            )),
        }
    }

    /// Fails unless all known machines use this store. With `must_be_newest`, also fails if one of
    /// them has more changes than this machine.
    fn check_peers(&self, must_be_newest: bool) -> Result<(), CopyError> {
        let peers = self.link.state().peers.clone();
        if let Some(absent) = peers.describe_absent() {
            return Err(CopyError::Refused(format!(
                "nothing was published to this store, because {absent}. Check link.toml here, \
                 and that the link runs there. For a machine that is down, see \
                 `hsm-engine store accept --help`"
            )));
        }
        match peers.newer.filter(|_| must_be_newest) {
            Some(newer) => Err(CopyError::Refused(format!(
                "nothing was published, because {newer} has more changes: run the command there"
            ))),
            None => Ok(()),
        }
    }

    /// Empties the shared store, if its head is still `head`.
    fn clear(&self, head: Head) -> Result<(), CopyError> {
        match self
            .link
            .call_with_timeout(BULK_TIMEOUT, |request| FromEngine::Clear { request, head })
        {
            Some(Answer::Done) => Ok(()),
            other => Err(self.answer_error(other)),
        }
    }

    /// Sends all records, and returns their number.
    fn send_records(&mut self, request_id: u64) -> Result<usize, CopyError> {
        let mut after = None;
        let mut sent = 0;
        let mut reported_at = Instant::now();
        loop {
            let page = self.copy.records(after, MAX_BATCH_RECORDS)?;
            let is_last = page.len() < MAX_BATCH_RECORDS;
            after = page.last().map(|record| (record.kind, record.id)).or(after);
            for records in split_into_batches(page) {
                let first = sent == 0;
                let count = records.len();
                let message = |request| FromEngine::Publish { request, first, records };
                match self.link.call_with_timeout(BULK_TIMEOUT, message) {
                    Some(Answer::Done) => sent += count,
                    other => return Err(self.answer_error(other)),
                }
                if reported_at.elapsed() >= Duration::from_secs(1) {
                    reported_at = Instant::now();
                    self.report_progress(request_id, format!("{sent} records are published"));
                }
            }
            if is_last {
                return Ok(sent);
            }
        }
    }

    /// Writes the shared store's first commit, which turns the local store into a copy.
    fn end_publication(&mut self, commit: Commit) -> Result<(), CopyError> {
        let last = commit.clone();
        match self
            .link
            .call_with_timeout(BULK_TIMEOUT, |request| FromEngine::EndPublish { request, commit })
        {
            Some(Answer::Done) => Ok(self.copy.end_publish(&last)?),
            // The commit may have been applied. The next update reveals whether it was.
            None | Some(Answer::Unknown) => Err(refused(
                "the shared store did not confirm that its head was written; the engines \
                 will check again, and `hsm-engine store status` shows the result",
            )),
            other => {
                self.abort_publication()?;
                Err(self.answer_error(other))
            }
        }
    }

    /// Resolves a publication whose outcome is unknown.
    pub(super) fn end_interrupted_publication(&mut self) -> Result<(), CopyError> {
        let ReplicationState::Publishing { head, .. } = self.copy.replication_state()? else {
            return Ok(());
        };
        let shared = self.link.state().shared_head;
        let Some(shared) = shared.filter(|_| self.link.is_reachable()) else {
            self.interrupted_since = None;
            return Ok(());
        };
        let since = *self.interrupted_since.get_or_insert_with(Instant::now);
        if shared == Some(head) {
            let commit = self.copy.founding_commit()?;
            self.copy.end_publish(&commit)?;
        } else if shared.is_some() || since.elapsed() >= INTERRUPTED_TIMEOUT {
            self.abort_publication()?;
        }
        Ok(())
    }
}

/// Splits records into batches of one message each. Returns at least one batch.
fn split_into_batches(records: Vec<ArchivedRecord>) -> Vec<Vec<ArchivedRecord>> {
    let mut batches = vec![Vec::new()];
    let mut bytes = 0;
    for record in records {
        if bytes + record.sealed.len() > MAX_BATCH_BYTES {
            batches.push(Vec::new());
            bytes = 0;
        }
        bytes += record.sealed.len();
        if let Some(batch) = batches.last_mut() {
            batch.push(record);
        }
    }
    batches
}
