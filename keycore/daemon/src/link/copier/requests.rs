//! What people ask for by `hsm-engine store`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::rand;
use keycore_link::{Answer, Commit, CommitId, FromEngine, Head, Revision};
use keycore_store::{Link, SharedStore, Standing};

use super::{Copier, CopyError, JOINING, Purpose, refused};
use crate::directory::Lock;
use crate::link::follower::{self, Finding};
use crate::link::number;
use crate::link::peers::Membership;
use crate::link::request::{Progress, Want, Wish};
use crate::replica::read_unseal_secret;

/// Longest wait for an answer that concerns all records. The link itself gives up after ten
/// minutes.
pub(super) const LONG: Duration = Duration::from_mins(11);
/// Longest wait for what the shared store has now.
const LOOK: Duration = Duration::from_secs(8);
/// Most commits that are listed one by one.
const LISTED: usize = 20;

impl Copier {
    /// Does what is asked for, and returns what to say; `None` if it goes on once this process has
    /// been started anew.
    pub(super) fn fulfil(&mut self, wish: Wish, alone: &Lock) -> Result<Option<String>, CopyError> {
        match wish.want {
            Want::Publish => self.publish(wish.number, false).map(Some),
            Want::Replace => self.publish(wish.number, true).map(Some),
            Want::Accept => self.accept().map(Some),
            Want::Join => self.join(wish.number, alone),
            Want::Leave { last } => self.leave(last).map(Some),
            Want::Follow { confirmed } => self.follow(wish.number, confirmed, alone).map(Some),
        }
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
                Membership::remove(&self.config.state_dir)?;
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
        let records = self.copy_all((machine, mark), Purpose::Requested, alone, |count| {
            if told.get().elapsed() >= Duration::from_secs(1) {
                told.set(Instant::now());
                let _told_again_later =
                    wishes.tell(wish, Progress::Working(format!("{count} records are copied")));
            }
        })?;
        self.await_contact();
        let secret = self.try_secret().unwrap_or_default();
        Ok(Some(format!("this is machine {machine}; it has all {records} records{secret}")))
    }

    /// What to do if this machine's unseal secret does not open the cluster that it has joined.
    fn try_secret(&self) -> Option<String> {
        let secret = read_unseal_secret(&self.config).ok()??;
        let sharing = Arc::clone(&self.sharing);
        let mut store = SharedStore::open(&self.config.store_path(), sharing).ok()?;
        let error = keycore_engine::try_secret(&mut store, &secret).err()?;
        Some(format!(
            ". Its engines can't use them yet ({error}): give this machine the cluster's unseal \
             secret, and restart hsm-engine"
        ))
    }

    fn leave(&mut self, last: bool) -> Result<String, CopyError> {
        let standing = self.copy.standing()?;
        let Some((machine, _)) = follower::machine(&standing) else {
            return Ok("this machine's store is already standalone".to_owned());
        };
        // The records are about to be erased, so the shared store must have them all.
        if !last && matches!(standing, Standing::Shared { .. }) && !self.link.refresh() {
            let why = self.check_no_trouble().err().unwrap_or_else(|| self.out_of_reach());
            return Err(CopyError::Refused(format!(
                "this machine may have records that no other has: {why}. To discard them, \
                 stop the engines and move state-dir away"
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
        Membership::remove(&self.config.state_dir)?;
        Ok(if last {
            "the cluster is this machine's own, with all its records; the shared store is empty"
        } else {
            "this machine has left the cluster; its store is empty, and its engines restart"
        }
        .to_owned())
    }

    /// Stops waiting for the machines that have not appeared in the shared store.
    fn accept(&mut self) -> Result<String, CopyError> {
        self.shared_head()?;
        let (absent, membership) = {
            let state = self.link.state();
            let present = &state.condition.present;
            let machines = state.machines.0.iter();
            let machines = machines.filter(|seen| present.contains(&seen.machine.number));
            let absent = state.peers.absent.iter().filter(|_| state.trouble.is_some());
            let absent: Vec<_> = absent.map(ToString::to_string).collect();
            (absent, Membership::new(&state.condition.identity, machines))
        };
        if absent.is_empty() {
            return Ok("this machine is not waiting for any other".to_owned());
        }
        membership.write(&Membership::path(&self.config.state_dir))?;
        let deadline = Instant::now() + LOOK;
        let mut state = self.link.state();
        while !state.peers.absent.is_empty() && Instant::now() < deadline {
            state = self.link.wait(state, deadline.saturating_duration_since(Instant::now()));
        }
        Ok(format!("this machine no longer waits for {}", absent.join(", ")))
    }

    fn follow(&mut self, wish: u64, confirmed: bool, alone: &Lock) -> Result<String, CopyError> {
        let shared = self.shared_head()?;
        let Standing::Shared { machine, mark, head } = self.copy.standing()? else {
            return Err(refused("this machine's store is not shared"));
        };
        let finding = {
            let state = self.link.state();
            state.finding.filter(|_| !state.peers.is_other_store)
        };
        let is_blocked = match finding {
            Some(Finding::Parted | Finding::Older) => true,
            Some(Finding::TooOld) => self.sharing.key().is_none(),
            _ => false,
        };
        let Some(shared) = shared.filter(|_| is_blocked) else {
            self.check_no_trouble()?;
            return Ok(
                "this machine and the shared store agree: there is nothing to discard".into()
            );
        };
        if confirmed {
            self.tell(wish, "copying all records".to_owned());
            let records = self.copy_all((machine, mark), Purpose::Requested, alone, |_| {})?;
            return Ok(format!(
                "this machine follows the shared store again, with {records} records"
            ));
        }
        if finding == Some(Finding::TooOld) {
            return Ok("This machine is sealed, and can't verify the shared store's records.\n\
                       Its own records would be discarded."
                .to_owned());
        }
        if finding == Some(Finding::Older) {
            let count = head.revision.0.saturating_sub(shared.revision.0);
            return Ok(format!(
                "At least {count} changes are only on this machine: the shared store ends at change \
                 {}.\nKeys made since then would be lost, and keys deleted since then would work \
                 again. To keep the changes, answer no and run `hsm-engine store publish \
                 --replace`.",
                shared.revision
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

    pub(super) fn check_no_trouble(&self) -> Result<(), CopyError> {
        self.link.trouble().map_or(Ok(()), |trouble| Err(CopyError::Refused(trouble)))
    }

    /// The shared store's head.
    pub(super) fn shared_head(&self) -> Result<Option<Head>, CopyError> {
        let head = self.link.shared_head(LOOK);
        if self.link.state().is_excluded {
            self.check_no_trouble()?;
        }
        head.ok_or_else(|| self.out_of_reach())
    }

    /// Waits briefly for the first contact, so that the next command finds the machine ready.
    pub(super) fn await_contact(&self) {
        let deadline = Instant::now() + LOOK;
        let mut state = self.link.state();
        while !state.complete && Instant::now() < deadline {
            state = self.link.wait(state, deadline.saturating_duration_since(Instant::now()));
        }
    }

    pub(super) fn tell(&self, wish: u64, what: String) {
        // The command shows the next one.
        let _not_told = self.wishes.tell(wish, Progress::Working(what));
    }

    pub(super) fn unanswered(&self, answer: Option<Answer>) -> CopyError {
        match answer {
            Some(Answer::Refused(why)) => CopyError::Refused(why),
            Some(Answer::Conflict(_)) => refused("another machine was faster: check the status"),
            _ => self.out_of_reach(),
        }
    }
}

pub(super) fn random() -> Result<CommitId, CopyError> {
    let mut id = [0; 16];
    rand::fill(&mut id).map_err(|_| refused("the system gives no random numbers"))?;
    Ok(CommitId(id))
}

/// Lists the commits that only this machine has.
fn describe_fork(own: &[Commit], theirs: &[Head]) -> String {
    use std::fmt::Write;

    let is_common = |commit: &&Commit| theirs.contains(&commit.head);
    let common = own.iter().take_while(is_common).count();
    let alone = &own[common..];
    // Without a common commit, the histories may have diverged before the oldest kept one.
    let bound = if common == 0 { "At least " } else { "" };
    let mut text = format!("{bound}{} changes are only on this machine:", alone.len());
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
    text.push_str(
        "\nThe audit logs of the machines that made them say what they were. To keep them and \
         discard the shared store's changes instead, answer no and run `hsm-engine store publish \
         --replace`.",
    );
    text
}
