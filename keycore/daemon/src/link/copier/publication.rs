//! `hsm-engine store publish`: fills the shared store with this machine's records.

use std::time::{Duration, Instant};

use keycore_link::{Answer, ArchivedRecord, Commit, FromEngine, Head};
use keycore_store::Standing;

use super::requests::{LONG, random};
use super::{Copier, CopyError, refused};
use crate::link::follower::{self, Finding};
use crate::link::number;
use crate::link::peers::Membership;

/// Most records and bytes that are published at once.
const RECORDS: usize = 1000;
const BYTES: usize = 1 << 20;
/// Without a head for so long, a publication that was interrupted is taken to have failed.
const INTERRUPTED: Duration = Duration::from_secs(5);

impl Copier {
    /// With `replace`, overwrites a store that is older than this machine or has diverged from it.
    pub(super) fn publish(&mut self, wish: u64, replace: bool) -> Result<String, CopyError> {
        let (shared, standing) = (self.shared_head()?, self.copy.standing()?);
        let store = self.link.state().store.clone();
        match (&standing, shared) {
            (Standing::Joining { .. }, _) => {
                return Err(refused(
                    "this machine is about to join a cluster: wait, or have it leave",
                ));
            }
            (Standing::Shared { machine, head, .. }, Some(shared)) => {
                if !replace {
                    self.check_no_trouble()?;
                }
                if !replace && self.compare_counts()? {
                    return Ok(format!(
                        "{store} has this store already; this is machine {machine}"
                    ));
                }
                self.check_may_overwrite(*head, shared)?;
            }
            (Standing::Shared { .. }, None) => self.check_peers(true)?,
            (Standing::Own { .. }, None) => Membership::remove(&self.config.state_dir)?,
            (Standing::Own { .. }, Some(_)) => {
                return Err(CopyError::Refused(format!(
                    "{store} exists already. If this machine is to be one of its machines, give it \
                     an empty store, then `hsm-engine store join`. If this is to be another \
                     cluster, name it in the configuration of hsm-store-link"
                )));
            }
            (Standing::Publishing { .. }, Some(_)) => {
                self.end_interrupted_publication()?;
                return Err(refused("an earlier publication has just ended: check the status"));
            }
            (Standing::Publishing { .. }, None) => {}
        }
        let (machine, mark) = match follower::machine(&standing) {
            Some(known) => known,
            None => (number::kept(&self.config.state_dir), random()?),
        };
        self.interrupted = None;
        self.copy.begin_publish(machine, mark)?;
        let sent = self.copy.founding_commit().map_err(CopyError::from).and_then(|commit| {
            shared.map_or(Ok(()), |head| self.clear(head))?;
            Ok((self.send_records(wish)?, commit))
        });
        match sent {
            Ok((sent, commit)) => {
                self.end_publication(commit)?;
                self.link.state().record_counts = None;
                self.await_contact();
                Ok(format!("{store} has all {sent} records; this is machine {machine}"))
            }
            Err(error) => {
                self.copy.abort_publish()?;
                Err(error)
            }
        }
    }

    /// Refuses to overwrite a shared store unless this machine is the right source.
    fn check_may_overwrite(&self, own: Head, shared: Head) -> Result<(), CopyError> {
        let (finding, is_forged, peers) = {
            let state = self.link.state();
            (state.finding, state.forged, state.peers.clone())
        };
        match finding {
            _ if is_forged => Err(refused("this machine's own records are not authentic")),
            // The operator has chosen this side.
            Some(Finding::Parted | Finding::Forged) => self.check_peers(false),
            Some(Finding::Older | Finding::Lost) => self.check_peers(true),
            _ if own == shared && !peers.is_other_store && peers.newer.is_none() => Ok(()),
            _ if own == shared => self.check_peers(true),
            _ => Err(refused(
                "the shared store has changes that this machine lacks, so nothing was replaced",
            )),
        }
    }

    /// Refuses unless all known machines use this store. With `must_be_newest`, also if one of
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

    /// Empties the shared store, if it still ends at `head`.
    fn clear(&self, head: Head) -> Result<(), CopyError> {
        match self.link.call_within(LONG, |request| FromEngine::Clear { request, head }) {
            Some(Answer::Done) => Ok(()),
            other => Err(self.unanswered(other)),
        }
    }

    /// Sends all records, and returns their number.
    fn send_records(&mut self, wish: u64) -> Result<usize, CopyError> {
        let (mut after, mut sent, mut told) = (None, 0, Instant::now());
        loop {
            let page = self.copy.records(after, RECORDS)?;
            let is_last = page.len() < RECORDS;
            after = page.last().map(|record| (record.kind, record.id)).or(after);
            for records in parts(page) {
                let (first, count) = (sent == 0, records.len());
                let message = |request| FromEngine::Publish { request, first, records };
                match self.link.call_within(LONG, message) {
                    Some(Answer::Done) => sent += count,
                    other => return Err(self.unanswered(other)),
                }
                if told.elapsed() >= Duration::from_secs(1) {
                    told = Instant::now();
                    self.tell(wish, format!("{sent} records are published"));
                }
            }
            if is_last {
                return Ok(sent);
            }
        }
    }

    /// Makes the shared store's first commit, and this store a copy.
    fn end_publication(&mut self, commit: Commit) -> Result<(), CopyError> {
        let last = commit.clone();
        match self.link.call_within(LONG, |request| FromEngine::EndPublish { request, commit }) {
            Some(Answer::Done) => Ok(self.copy.end_publish(&last)?),
            // It may have been made: what the shared store has next tells.
            None | Some(Answer::Unknown) => Err(refused(
                "the shared store did not confirm that its head was written; the engines \
                 will check again, and `hsm-engine store status` shows the result",
            )),
            other => {
                self.copy.abort_publish()?;
                Err(self.unanswered(other))
            }
        }
    }

    /// Finds out what became of a publication whose end nobody has seen.
    pub(super) fn end_interrupted_publication(&mut self) -> Result<(), CopyError> {
        let Standing::Publishing { head, .. } = self.copy.standing()? else { return Ok(()) };
        let shared = self.link.state().shared;
        let Some(shared) = shared.filter(|_| self.link.is_in_reach()) else {
            self.interrupted = None;
            return Ok(());
        };
        let since = *self.interrupted.get_or_insert_with(Instant::now);
        if shared == Some(head) {
            let commit = self.copy.founding_commit()?;
            self.copy.end_publish(&commit)?;
        } else if shared.is_some() || since.elapsed() >= INTERRUPTED {
            self.copy.abort_publish()?;
        }
        Ok(())
    }
}

/// Divides records into messages; at least one.
fn parts(records: Vec<ArchivedRecord>) -> Vec<Vec<ArchivedRecord>> {
    let (mut parts, mut bytes) = (vec![Vec::new()], 0);
    for record in records {
        if bytes + record.sealed.len() > BYTES {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += record.sealed.len();
        if let Some(part) = parts.last_mut() {
            part.push(record);
        }
    }
    parts
}
