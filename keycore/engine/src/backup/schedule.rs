//! Scheduled backups. Whenever one is due, one replica of the cluster makes it.

use core::time::Duration;

use keycore_audit::{Entry, Outcome};
use keycore_wire::{BackupInfo, Refusal, UnixMillis};

use super::run_backup;
use crate::denial::Denial;
use crate::options::Now;
use crate::state::Engine;
use crate::state::checkpoints::engine_entry;
use crate::store::records::{BackupState, SINGLETON_ID};
use crate::store::transaction::Transaction;

/// If a replica has not finished a backup after this time, another one makes it.
const LEASE_TIMEOUT: Duration = Duration::from_hours(1);

/// Maximum delay before a failed backup is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_mins(15);

impl BackupState {
    /// Whether the next backup is due. `every` is the interval between backups.
    fn is_due(&self, every: Duration, retry_delay: Duration, now: Now) -> bool {
        let is_recent = |since: Option<UnixMillis>, span| {
            since.is_some_and(|since| !now.has_passed(since, span))
        };
        !is_recent(self.claimed_at, LEASE_TIMEOUT)
            && !is_recent(self.made_at, every)
            && !is_recent(self.failed_at, retry_delay.min(every))
    }
}

impl Engine {
    /// Makes a backup if one is due and no other replica makes it. The daemon calls it every few
    /// seconds, on a thread that may block for the duration of a backup. The result is recorded in
    /// the audit log.
    ///
    /// # Errors
    ///
    /// Returns the reason if the backup failed. It is retried after at most 15 minutes.
    pub fn backup_if_due(&self, now: Now) -> Result<Option<BackupInfo>, Refusal> {
        self.scheduled_backup(now, MAX_RETRY_DELAY)
    }

    /// Like [`Self::backup_if_due`], but without the delay after a failure. The daemon calls it
    /// when the backup directory works again.
    ///
    /// # Errors
    ///
    /// As [`Self::backup_if_due`].
    pub fn resume_backups(&self, now: Now) -> Result<Option<BackupInfo>, Refusal> {
        self.scheduled_backup(now, Duration::ZERO)
    }

    fn scheduled_backup(
        &self,
        now: Now,
        retry_delay: Duration,
    ) -> Result<Option<BackupInfo>, Refusal> {
        let Some(every) = self.backups.plan.as_ref().and_then(|plan| plan.every) else {
            return Ok(None);
        };
        if self.sealing_keys.get().is_none() {
            return Ok(None);
        }
        let claimed = self
            .transact(|txn| claim(txn, every, retry_delay, now))
            .map_err(|denial| denial.refusal)?;
        if !claimed {
            return Ok(None);
        }
        let result = self.audit.check_ready().and_then(|()| run_backup(self, now));
        let recorded = record_result(self, now, &result);
        let audited = self.audit_scheduled(now, &result);
        let info = result.and_then(|info| recorded.and(audited).map(|()| info));
        info.map(Some).map_err(|denial| denial.refusal)
    }

    /// Returns the reason if a scheduled backup is due and the last attempt of any replica failed.
    pub fn backup_failure(&self, now: Now) -> Option<String> {
        let every = self.backups.plan.as_ref()?.every?;
        let state = self.backup_state()?;
        let is_overdue = state.made_at.is_none_or(|made_at| now.has_passed(made_at, every));
        (is_overdue && state.failures > 0).then_some(state.failure)
    }

    fn audit_scheduled(&self, now: Now, result: &Result<BackupInfo, Denial>) -> Result<(), Denial> {
        let (outcome, detail) = match result {
            Ok(info) => (Outcome::Done, format!("scheduled: {}", info.summary())),
            Err(denial) => (Outcome::Refused(denial.refusal.code), failure(denial)),
        };
        self.audit.append_and_sync(&Entry { outcome, ..engine_entry("BackupCreate", &detail, now) })
    }
}

fn claim(
    txn: &mut Transaction<'_>,
    every: Duration,
    retry_delay: Duration,
    now: Now,
) -> Result<bool, Denial> {
    let found = txn.load::<BackupState>(SINGLETON_ID)?;
    let version = found.as_ref().map(|found| found.version);
    let state = found.map(|found| found.content).unwrap_or_default();
    if !state.is_due(every, retry_delay, now) {
        return Ok(false);
    }
    let state = BackupState { claimed_at: Some(now.wall), ..state };
    txn.put(SINGLETON_ID, version, &state, Vec::new(), None)?;
    Ok(true)
}

/// Records the result of a backup in the store, for all replicas.
pub(super) fn record_result(
    engine: &Engine,
    now: Now,
    result: &Result<BackupInfo, Denial>,
) -> Result<(), Denial> {
    if engine.sealing_keys.get().is_none() || engine.backups.plan.is_none() {
        return Ok(());
    }
    engine.transact(|txn| {
        let found = txn.load::<BackupState>(SINGLETON_ID)?;
        let version = found.as_ref().map(|found| found.version);
        let before = found.map(|found| found.content).unwrap_or_default();
        let state = match result {
            Ok(info) => BackupState {
                made_at: Some(now.wall),
                name: info.name.clone(),
                ..BackupState::default()
            },
            Err(denial) => BackupState {
                claimed_at: None,
                failed_at: Some(now.wall),
                failures: before.failures.saturating_add(1),
                failure: failure(denial),
                ..before
            },
        };
        txn.put(SINGLETON_ID, version, &state, Vec::new(), None)
    })
}

fn failure(denial: &Denial) -> String {
    match &*denial.reason {
        "" => denial.refusal.detail.clone(),
        reason => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_when_the_last_one_is_old_and_none_is_running() {
        let every = Duration::from_hours(24);
        let hour = 3_600_000;
        let at_hour = |hours: u64| Some(UnixMillis(hours * hour));
        let now = Now { wall: UnixMillis(100 * hour), mono: Duration::ZERO };
        let state = BackupState::default;
        let failed = |minutes_ago: u64| BackupState {
            failed_at: Some(UnixMillis(100 * hour - minutes_ago * 60_000)),
            ..state()
        };
        for (state, due) in [
            (state(), true),
            (BackupState { made_at: at_hour(77), ..state() }, false),
            (BackupState { made_at: at_hour(76), ..state() }, true),
            (BackupState { made_at: at_hour(101), ..state() }, false),
            // A timestamp in the future, written while the clock was wrong.
            (BackupState { made_at: at_hour(124), ..state() }, true),
            (BackupState { claimed_at: at_hour(100), ..state() }, false),
            (BackupState { claimed_at: at_hour(99), ..state() }, true),
            (failed(14), false),
            (failed(15), true),
        ] {
            assert_eq!(state.is_due(every, MAX_RETRY_DELAY, now), due);
        }
    }
}
