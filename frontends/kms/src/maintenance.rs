//! Background maintenance: performs due rotations and trims, deletes expired key material, and
//! removes the records of deleted keys.

use std::rc::Rc;
use std::time::Duration;

use hsm_kms_records::{KeyEntry, Policy, Record, Stored};
use keycore_wire::KeyState;

use crate::clock;
use crate::cluster::Gateway;
use crate::error::Result;

const INTERVAL: Duration = Duration::from_mins(10);

/// The number of rounds between full scans, which look up every key. This gives one scan a day.
const ROUNDS_PER_FULL_SCAN: u32 = 144;

const RETRY_DELAY: Duration = Duration::from_secs(5);

const STEP_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) async fn run(gateway: Rc<Gateway>) {
    for number in (0..ROUNDS_PER_FULL_SCAN).cycle() {
        let mut last_problem = String::new();
        while let Err(error) = round(&gateway, number == 0).await {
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
    let mut after = None;
    loop {
        let cluster = gateway.with_timeout(STEP_TIMEOUT);
        let (records, next) = cluster.page::<KeyEntry>(KeyEntry::in_group(""), after, 1000).await?;
        for stored in records {
            let key = stored.record.key.id;
            let defect = stored.record.key.policy.as_ref().and_then(Policy::defect);
            if let Some(defect) = defect.filter(|_| is_full_scan) {
                let problem = defect.to_string();
                tracing::warn!(%key, problem, "invalid key policy; replace it with PutKeyPolicy");
            }
            if let Err(error) = maintain_key(gateway, stored, is_full_scan).await {
                let problem = error.log_message();
                tracing::warn!(%key, problem, "failed to rotate, trim or remove a key");
            }
        }
        after = next;
        if after.is_none() {
            // This also generates the test key in advance, because that would take too long during
            // the first XKS health check.
            return gateway.with_timeout(STEP_TIMEOUT).check_health().await;
        }
    }
}

async fn maintain_key(
    gateway: &Gateway,
    stored: Stored<KeyEntry>,
    is_full_scan: bool,
) -> Result<()> {
    let cluster = gateway.with_timeout(STEP_TIMEOUT);
    let now = clock::now();
    let KeyEntry { key, options, .. } = &stored.record;
    let rotation = key.rotation.filter(|schedule| schedule.due_at() <= now);
    let trim = options.pending_trim.filter(|(_, due_at)| *due_at <= now);
    let has_expired = options.external.as_ref().is_some_and(|external| {
        external.has_expired(now) || external.tokens.iter().any(|token| token.valid_to <= now)
    });
    if !(is_full_scan || has_expired || rotation.is_some() || trim.is_some()) {
        return Ok(());
    }
    let Some(key) = cluster.key_from_record(Rc::new(stored), false).await? else { return Ok(()) };
    if has_expired {
        cluster.delete_expired(&key).await?;
    }
    if is_full_scan && key.options().external.is_some() {
        cluster.schedule_with_placeholder(key.id()).await?;
    }
    if let Some(schedule) = rotation.filter(|_| key.material.key.state == KeyState::Enabled) {
        cluster.rotate_as_scheduled(&key, schedule).await?;
        tracing::info!(key = %key.id(), "rotated a key as scheduled");
    }
    // This comes last, because a trim can stay refused indefinitely.
    if let Some((number, _)) = trim {
        cluster.complete_trim(&key, number).await?;
        tracing::info!(key = %key.id(), "made a trim permanent");
    }
    Ok(())
}
