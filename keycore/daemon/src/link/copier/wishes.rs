//! What people ask for by `hsm-engine store`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::rand;
use keycore_link::{Answer, ArchivedRecord, Commit, CommitId, FromEngine, Head, Revision};
use keycore_store::{Link, SharedStore, Standing};

use super::{Copier, CopyError, JOINING};
use crate::directory::Lock;
use crate::link::news::{self, Finding};
use crate::link::number;
use crate::link::wish::{Progress, Want, Wish};
use crate::replica::{read_unseal_secret, store_path};

/// Longest wait for an answer that concerns all records. The link itself gives up after ten
/// minutes.
const LONG: Duration = Duration::from_mins(11);
/// Most records and bytes that are published at once.
const RECORDS: usize = 1000;
const BYTES: usize = 1 << 20;
/// Longest wait for what the shared store has now.
const LOOK: Duration = Duration::from_secs(5);
/// Without a head for so long, a publication that was interrupted is taken to have failed.
const INTERRUPTED: Duration = Duration::from_secs(5);
/// Most commits that are listed one by one.
const LISTED: usize = 20;

impl Copier {
    /// Does what is asked for, and returns what to say; `None` if it goes on once this process has
    /// been started anew.
    pub(super) fn fulfil(&mut self, wish: Wish, alone: &Lock) -> Result<Option<String>, CopyError> {
        match wish.want {
            Want::Publish => self.publish(wish.number).map(Some),
            Want::Join => self.join(wish.number, alone),
            Want::Leave { last } => self.leave(last).map(Some),
            Want::Follow { confirmed } => self.follow(wish.number, confirmed, alone).map(Some),
        }
    }

    fn publish(&mut self, wish: u64) -> Result<String, CopyError> {
        let (shared, standing) = (self.shared_head()?, self.copy.standing()?);
        let store = self.link.state().store.clone();
        match (&standing, shared) {
            (Standing::Joining { .. }, _) => {
                return Err(refused(
                    "this machine is about to join a cluster: wait, or have it leave",
                ));
            }
            (Standing::Shared { machine, .. }, Some(_)) => {
                self.check_no_trouble()?;
                return Ok(format!("{store} has this store already; this is machine {machine}"));
            }
            (Standing::Own { .. }, Some(_)) => {
                return Err(CopyError::Refused(format!(
                    "{store} exists already. If this machine is to be one of its machines, give it \
                     an empty store, then `hsm-engine store join`. If this is to be another \
                     cluster, name it in the configuration of hsm-store-link"
                )));
            }
            (Standing::Publishing { .. }, Some(_)) => {
                self.end_interrupted_publication()?;
                return Err(refused("an earlier publication has just ended: look at the status"));
            }
            (_, None) => {}
        }
        let (machine, mark) = match news::machine(&standing) {
            Some(known) => known,
            None => (number::kept(&self.config.state_dir), random()?),
        };
        self.interrupted = None;
        self.copy.begin_publish(machine, mark)?;
        match self.send_records(wish).and_then(|sent| Ok((sent, self.copy.founding_commit()?))) {
            Ok((sent, commit)) => {
                self.end_publication(commit)?;
                Ok(format!("{store} has all {sent} records; this is machine {machine}"))
            }
            Err(error) => {
                self.copy.abort_publish()?;
                Err(error)
            }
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
                "the shared store did not say whether it has a head now; the engines look again, \
                 and `hsm-engine store status` shows what they find",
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

    fn join(&mut self, wish: u64, alone: &Lock) -> Result<Option<String>, CopyError> {
        let (machine, mark) = match self.copy.standing()? {
            Standing::Shared { machine, .. } => {
                self.check_no_trouble()?;
                return Ok(Some(format!("this machine shares its store; it is machine {machine}")));
            }
            Standing::Joining { machine, mark } => (machine, mark),
            Standing::Publishing { .. } => return Err(refused("this store is being published")),
            Standing::Own { .. } => {
                self.shared_head()?;
                if !self.copy.records(None, 1)?.is_empty() {
                    return Err(refused(
                        "this machine's store has a cluster of its own. To join another, zeroize \
                         it, or stop the engines and move store.db away",
                    ));
                }
                let mark = random()?;
                let machine = match self.link.call(|request| FromEngine::Claim { request, mark }) {
                    Some(Answer::Number(machine)) => machine,
                    other => return Err(self.unanswered(other)),
                };
                // Notes the number.
                self.copy.begin_replacement(machine, mark)?;
                self.copy.abort_replacement();
                (machine, mark)
            }
        };
        if machine != self.link.0.introduction.machine {
            self.tell(wish, format!("this is machine {machine} now; its engines are started anew"));
            self.link.note_renumbered();
            return Ok(None);
        }
        if self.started.elapsed() < JOINING {
            return Ok(None);
        }
        let told = std::cell::Cell::new(Instant::now());
        let wishes = self.wishes.clone();
        let records = self.copy_all((machine, mark), None, alone, |count| {
            if told.get().elapsed() >= Duration::from_secs(1) {
                told.set(Instant::now());
                let _told_again_later =
                    wishes.tell(wish, Progress::Working(format!("{count} records are copied")));
            }
        })?;
        let secret = self.try_secret().unwrap_or_default();
        Ok(Some(format!("this is machine {machine}; it has all {records} records{secret}")))
    }

    /// What to do if this machine's unseal secret does not open the cluster that it has joined.
    fn try_secret(&self) -> Option<String> {
        let secret = read_unseal_secret(&self.config).ok()??;
        let sharing = Arc::clone(&self.sharing);
        let mut store = SharedStore::open(&store_path(&self.config), sharing).ok()?;
        let error = keycore_engine::try_secret(&mut store, &secret).err()?;
        Some(format!(
            ". Its engines can't use them yet ({error}): give this machine the cluster's unseal \
             secret, and restart hsm-engine"
        ))
    }

    fn leave(&mut self, last: bool) -> Result<String, CopyError> {
        let standing = self.copy.standing()?;
        let Some((machine, _)) = news::machine(&standing) else {
            return Ok("this machine's store is its own already".to_owned());
        };
        // The records are about to be erased, so the shared store must have them all.
        if !last && matches!(standing, Standing::Shared { .. }) && !self.link.refresh() {
            let why = self.check_no_trouble().err().unwrap_or_else(|| self.out_of_reach());
            return Err(CopyError::Refused(format!(
                "this machine may have records that no other has: {why}. To give them up, stop the \
                 engines and move state-dir away"
            )));
        }
        match self.link.call_within(LONG, |request| FromEngine::Leave { request, last }) {
            Some(Answer::Done) => {}
            Some(Answer::Conflict(_)) => {
                return Err(refused(
                    "the shared store has changes that this machine lacks: try again once they are \
                     here",
                ));
            }
            other => return Err(self.unanswered(other)),
        }
        // First the number: without it, a store with the anchors of this machine's logs would not
        // open.
        number::keep(&self.config.state_dir, if last { machine } else { 0 })?;
        self.copy.leave(last)?;
        Ok(if last {
            "the cluster is this machine's own, with all its records; the shared store is empty"
        } else {
            "this machine has left the cluster; its store is empty, and its engines restart"
        }
        .to_owned())
    }

    fn follow(&mut self, wish: u64, confirmed: bool, alone: &Lock) -> Result<String, CopyError> {
        let shared = self.shared_head()?;
        let Standing::Shared { machine, mark, head } = self.copy.standing()? else {
            return Err(refused("this machine's store is not shared"));
        };
        let Some(shared) = shared else {
            return Err(refused(Finding::Emptied.trouble().unwrap_or_default()));
        };
        if self.link.state().trouble.as_deref() != Finding::Parted.trouble() {
            self.check_no_trouble()?;
            return Ok(
                "this machine and the shared store agree: there is nothing to give up".into()
            );
        }
        if confirmed {
            self.tell(wish, "copying all records".to_owned());
            let records = self.copy_all((machine, mark), None, alone, |_| {})?;
            return Ok(format!(
                "this machine follows the shared store again, with {records} records"
            ));
        }
        let own = self.copy.commits(Revision(0))?;
        let theirs = match own.first() {
            Some(first) => {
                self.link.history(first.base(), head.revision.min(shared.revision), LOOK)
            }
            None => Vec::new(),
        };
        Ok(describe_fork(&own, &theirs))
    }

    fn check_no_trouble(&self) -> Result<(), CopyError> {
        self.link.trouble().map_or(Ok(()), |trouble| Err(CopyError::Refused(trouble)))
    }

    /// The shared store's head.
    fn shared_head(&self) -> Result<Option<Head>, CopyError> {
        self.link.shared_head(LOOK).ok_or_else(|| self.out_of_reach())
    }

    fn tell(&self, wish: u64, what: String) {
        // The command shows the next one.
        let _not_told = self.wishes.tell(wish, Progress::Working(what));
    }

    fn unanswered(&self, answer: Option<Answer>) -> CopyError {
        match answer {
            Some(Answer::Refused(why)) => CopyError::Refused(why),
            Some(Answer::Conflict(_)) => refused("another machine was faster: look at the status"),
            _ => self.out_of_reach(),
        }
    }
}

fn refused(why: &str) -> CopyError {
    CopyError::Refused(why.to_owned())
}

fn random() -> Result<CommitId, CopyError> {
    let mut id = [0; 16];
    rand::fill(&mut id).map_err(|_| refused("the system gives no random numbers"))?;
    Ok(CommitId(id))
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

/// Lists the commits that only this machine has.
fn describe_fork(own: &[Commit], theirs: &[Head]) -> String {
    use std::fmt::Write;

    let is_common = |commit: &&Commit| theirs.contains(&commit.head);
    let common = own.iter().take_while(is_common).count();
    let alone = &own[common..];
    let mut text = format!("{} changes are only on this machine:", alone.len());
    for commit in alone.iter().take(LISTED) {
        let keycore_link::Content::Changes(changes) = &commit.content else {
            let _ = write!(text, "\n  {}: all records deleted", commit.head.revision);
            continue;
        };
        let deleted = changes
            .iter()
            .filter(|change| matches!(change, keycore_link::Change::Delete { .. }))
            .count();
        let (at, machine, written) =
            (commit.head.revision, commit.machine, changes.len() - deleted);
        let _ = write!(
            text,
            "\n  {at}, by machine {machine}: {written} records written, {deleted} deleted"
        );
    }
    if alone.len() > LISTED {
        let _ = write!(text, "\n  and {} more", alone.len() - LISTED);
    }
    text.push_str("\nThe audit logs of the machines that made them say what they were.");
    text
}
