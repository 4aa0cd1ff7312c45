//! Background maintenance: performs due rotations and trims, deletes expired key material, and
//! removes the records of deleted keys.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use hsm_kms_records::{KeyEntry, Policy, Record, Stored, Uuid};
use keycore_wire::KeyState;

use crate::clock;
use crate::cluster::{Countdown, Gateway, Key, PendingAction};
use crate::error::Result;

const INTERVAL: Duration = Duration::from_mins(10);

/// The number of rounds between full scans, which look up every key. This gives one scan a day.
const ROUNDS_PER_FULL_SCAN: u32 = 144;

const RETRY_DELAY: Duration = Duration::from_secs(5);

const STEP_TIMEOUT: Duration = Duration::from_mins(1);

/// Countdowns by name.
type Countdowns = BTreeMap<String, Stored<Countdown>>;

pub(crate) async fn run(gateway: Rc<Gateway>) {
    for number in (0..ROUNDS_PER_FULL_SCAN).cycle() {
        let mut last_problem = String::new();
        while let Err(error) = round(&gateway, number == 0).await {
            gateway.side_jobs.maintenance.count();
            let problem = error.log_message();
            if problem != last_problem {
                tracing::warn!(problem, "the cluster can't be used; trying again");
            }
            last_problem = problem;
            tokio::time::sleep(RETRY_DELAY).await;
        }
        tracing::debug!("maintenance round finished");
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn round(gateway: &Gateway, is_full_scan: bool) -> Result<()> {
    let step = || gateway.with_timeout(STEP_TIMEOUT);
    let (countdowns, _) =
        step().page::<Countdown>(Countdown::in_group(""), None, usize::MAX).await?;
    let mut unclaimed: Countdowns =
        countdowns.into_iter().map(|stored| (stored.record.name(), stored)).collect();
    let mut after = None;
    loop {
        let (records, next) = step().page::<KeyEntry>(KeyEntry::in_group(""), after, 1000).await?;
        for stored in records {
            let key = stored.record.key.id;
            let defect = stored.record.key.policy.as_ref().and_then(Policy::defect);
            if let Some(defect) = defect.filter(|_| is_full_scan) {
                let problem = defect.to_string();
                tracing::warn!(%key, problem, "invalid key policy; replace it with PutKeyPolicy");
            }
            let stored = Rc::new(stored);
            report(gateway, key, maintain_key(gateway, &stored, is_full_scan).await);
            for action in PendingAction::all_of(&stored.record) {
                let countdown = unclaimed.remove(&action.countdown_name(key));
                // Each lookup is audited, so a running countdown is checked only once a day.
                if is_full_scan || countdown.is_none() || action.is_due(clock::now()) {
                    report(gateway, key, advance(gateway, &stored, action, countdown).await);
                }
            }
        }
        after = next;
        if after.is_none() {
            break;
        }
    }
    // The actions of the remaining countdowns were completed or cancelled.
    for countdown in unclaimed.values() {
        report(gateway, countdown.record.key, step().cancel_countdown(countdown).await);
    }
    // This also generates the test key in advance, because that would take too long during the
    // first XKS health check.
    step().check_health().await
}

/// Rotates a key if that is due. A full scan also removes or repairs its auxiliary records.
async fn maintain_key(
    gateway: &Gateway,
    stored: &Rc<Stored<KeyEntry>>,
    is_full_scan: bool,
) -> Result<()> {
    let cluster = gateway.with_timeout(STEP_TIMEOUT);
    let now = clock::now();
    let rotation = stored.record.key.rotation;
    let misdated = rotation.filter(|schedule| clock::is_in_future(schedule.since, now));
    let due = rotation.filter(|schedule| schedule.due_at() <= now);
    if !(is_full_scan || misdated.or(due).is_some()) {
        return Ok(());
    }
    let Some(key) = cluster.key_from_record(Rc::clone(stored), false).await? else { return Ok(()) };
    if is_full_scan && key.options().external.is_some() {
        cluster.align_placeholder(&key).await?;
    }
    match misdated.or(due.filter(|_| key.material.key.state == KeyState::Enabled)) {
        Some(schedule) => cluster.rotate_as_scheduled(&key, schedule).await,
        None => Ok(()),
    }
}

/// Starts the countdown of an action, or performs the action if its countdown is over.
async fn advance(
    gateway: &Gateway,
    stored: &Rc<Stored<KeyEntry>>,
    action: PendingAction,
    countdown: Option<Stored<Countdown>>,
) -> Result<()> {
    let cluster = gateway.with_timeout(STEP_TIMEOUT);
    let key = cluster.key_from_record(Rc::clone(stored), false).await?;
    // An expiry outlasts the material.
    let is_needed = |key: &Key| {
        !matches!(action, PendingAction::DeleteMaterial { .. }) || key.stored_material().is_some()
    };
    let Some(key) = key.filter(is_needed) else {
        return match &countdown {
            Some(countdown) => cluster.cancel_countdown(countdown).await,
            None => Ok(()),
        };
    };
    if !cluster.has_waited(key.id(), action, countdown.as_ref()).await? {
        return Ok(());
    }
    match action {
        PendingAction::Trim { below, .. } => cluster.complete_trim(&key, below).await,
        PendingAction::DeleteMaterial { valid_to } => cluster.delete_expired(&key, valid_to).await,
        PendingAction::DeleteToken { id, .. } => cluster.delete_token(&key, id).await,
    }
}

/// Logs and counts a failure. It affects no other key, and the next round tries again.
fn report(gateway: &Gateway, key: Uuid, result: Result<()>) {
    if let Err(error) = result {
        gateway.side_jobs.maintenance.count();
        let problem = error.log_message();
        tracing::warn!(%key, problem, "failed to rotate, trim or remove a key");
    }
}
