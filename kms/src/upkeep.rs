//! What the gateway does without being asked: rotations that are due, and removing the records of
//! keys that the engines have deleted.

use std::rc::Rc;
use std::time::Duration;

use hsm_kms_records::{KeyRecord, Policy, Record, Stored};
use keycore_wire::KeyState;

use crate::clock;
use crate::cluster::Gateway;
use crate::error::Result;

const INTERVAL: Duration = Duration::from_mins(10);

/// Each key is looked up in one of so many rounds: once a day.
const ROUNDS_A_DAY: u32 = 144;

const AFTER_FAILURE: Duration = Duration::from_secs(5);

const TIME_FOR_A_STEP: Duration = Duration::from_mins(1);

pub(crate) async fn run(gateway: Rc<Gateway>) {
    for number in (0..ROUNDS_A_DAY).cycle() {
        let mut last_problem = String::new();
        while let Err(error) = round(&gateway, number == 0).await {
            let problem = error.for_operators();
            if problem != last_problem {
                tracing::warn!(problem, "the cluster can't be used; trying again");
            }
            last_problem = problem;
            tokio::time::sleep(AFTER_FAILURE).await;
        }
        tracing::debug!("upkeep is done");
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn round(gateway: &Gateway, looks_at_all: bool) -> Result<()> {
    let mut after = None;
    loop {
        let cluster = gateway.within(TIME_FOR_A_STEP);
        let (records, next) =
            cluster.page::<KeyRecord>(KeyRecord::in_group(""), after, 1000).await?;
        for stored in records {
            let key = stored.record.id;
            let defect = stored.record.policy.as_ref().and_then(Policy::defect);
            if let Some(defect) = defect.filter(|_| looks_at_all) {
                let problem = defect.to_string();
                tracing::warn!(%key, problem, "invalid key policy; replace it with PutKeyPolicy");
            }
            if let Err(error) = look_after(gateway, stored, looks_at_all).await {
                let problem = error.for_operators();
                tracing::warn!(%key, problem, "failed to rotate or remove a key");
            }
        }
        after = next;
        if after.is_none() {
            // Makes the test key, for which the first request of AWS KMS would have no time.
            return gateway.within(TIME_FOR_A_STEP).prove_health().await;
        }
    }
}

async fn look_after(gateway: &Gateway, stored: Stored<KeyRecord>, anyway: bool) -> Result<()> {
    let cluster = gateway.within(TIME_FOR_A_STEP);
    let due = stored.record.rotation.filter(|schedule| schedule.due_at() <= clock::now());
    if (anyway || due.is_some())
        && let Some(key) = cluster.key_of(Rc::new(stored), false).await?
        && let Some(schedule) = due
        && key.material.key.state == KeyState::Enabled
    {
        cluster.rotate_as_scheduled(&key, schedule).await?;
        tracing::info!(key = %key.id(), "rotated a key as scheduled");
    }
    Ok(())
}
