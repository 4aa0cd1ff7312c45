//! Orders the certificates of the sites that the cluster holds. Every proxy knows which are due,
//! and the first to claim one orders it.

mod claim;
mod due_sites;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

pub(super) use claim::Claim;

use super::error::Failure;
use super::site::{AcmeSite, Schedule, Shared};
use super::{ORDERS, on_blocking_thread};
use crate::config::HostPattern;
use crate::signing::SharedObjects;
use crate::unix_time;
use due_sites::Agenda;

/// The value of the label `site` in metrics, for all these sites together.
pub(super) const METRICS_NAME: &str = "cluster";

/// How often engines are asked whether anything has changed.
const POLL: Duration = Duration::from_millis(500);

/// How long the others wait for a proxy that has gone silent in an order; and how often it shows
/// that it has not.
const LEASE: Duration = Duration::from_secs(15);
const HEARTBEAT: Duration = Duration::from_secs(4);

/// The shortest time after which the authority is asked again for its advice about a site. With
/// many sites it is longer, so that the authority gets one such request in [`ADVICE_PACE`].
const ADVICE: Duration = Duration::from_secs(6 * 3600);
const ADVICE_PACE: Duration = Duration::from_secs(2);

/// How much of the reason for a failure is stored, in characters.
const LONGEST_FAILURE: usize = 500;

/// Takes care of the sites whose names belong to one of `hosts`, for ever.
pub(super) async fn follow(
    shared: Arc<Shared>,
    objects: Arc<dyn SharedObjects>,
    hosts: Vec<HostPattern>,
) {
    let (mut agenda, mut orders) = (Agenda::new(Arc::clone(&objects), hosts), JoinSet::new());
    loop {
        let updated = spawn_blocking(move || {
            if let Err(error) = agenda.update(unix_time::now()) {
                tracing::debug!(%error, "can't get updates of the cluster's sites");
            }
            agenda
        });
        let Ok(updated) = updated.await else { return };
        agenda = updated;
        while orders.len() < ORDERS
            && let Some(name) = agenda.take_due(unix_time::now())
        {
            let (shared, objects) = (Arc::clone(&shared), Arc::clone(&objects));
            let longest = ADVICE.max(ADVICE_PACE.saturating_mul(agenda.objects()));
            orders.spawn(async move { (attend(&shared, objects, &name, longest).await, name) });
        }
        tokio::select! {
            Some(ended) = orders.join_next() => if let Ok((Err(error), name)) = ended {
                tracing::warn!(site = &*name, %error, "postponed a site of the cluster");
                agenda.add(unix_time::now() + LEASE.as_secs(), &name);
            },
            () = sleep(POLL) => {}
        }
    }
}

/// Claims a site unless another proxy has, orders a certificate if it needs one, and notes when it
/// is due again: after `longest` at most.
async fn attend(
    shared: &Shared,
    objects: Arc<dyn SharedObjects>,
    name: &str,
    longest: Duration,
) -> Result<(), Failure> {
    let _permit = shared.room.acquire().await;
    let wanted = name.to_owned();
    let take = move || Claim::take(objects, &wanted, unix_time::now(), LEASE);
    let Some((claim, is_forced)) = on_blocking_thread(take).await? else { return Ok(()) };
    let site = AcmeSite::of_cluster(name, Arc::clone(&claim));
    let site = site.ok_or_else(|| Failure::NotOrdered(name.to_owned()))?;
    let put_off = |wait: Duration, failure: Option<String>| {
        let claim = Arc::clone(&claim);
        on_blocking_thread(move || {
            claim.change(|_, renewal| {
                renewal.due = unix_time::now() + wait.as_secs() + 1;
                renewal.failure = failure.or(renewal.failure.take());
            })
        })
    };
    let heartbeat = async {
        loop {
            sleep(HEARTBEAT).await;
            if let Err(failure) = put_off(LEASE, None).await {
                return failure;
            }
        }
    };
    let (wait, failure) = tokio::select! {
        lost = heartbeat => return Err(lost),
        outcome = renew(shared, &site, is_forced) => outcome,
    };
    put_off(wait.min(longest), failure).await
}

/// Returns how long the site needs nothing, and why it has got no certificate.
async fn renew(shared: &Shared, site: &AcmeSite, is_forced: bool) -> (Duration, Option<String>) {
    let (mut progress, schedule) = (shared.progress(site).await, || Schedule::of(&site.name));
    let until_due = async || shared.until_due(site, &mut schedule()).await.unwrap_or_default();
    let needless = if is_forced { Duration::ZERO } else { until_due().await };
    let wait = needless.max(progress.pause(SystemTime::now()));
    if !wait.is_zero() {
        return (wait, None);
    }
    let outcome = shared.order_in_time(site, &mut progress).await;
    let pause = progress.pause(SystemTime::now());
    match outcome {
        Ok(()) => (until_due().await.max(pause), None),
        Err(failure) => (pause, Some(failure.to_string().chars().take(LONGEST_FAILURE).collect())),
    }
}
