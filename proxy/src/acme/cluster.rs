//! Orders certificates for the sites stored in the cluster. Every proxy tracks which sites are due,
//! and the first to claim a site orders its certificate.

mod claim;
mod due_sites;
mod host;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

pub(super) use claim::OrderClaim;
pub(super) use host::ClusterHost;

use super::error::AcmeError;
use super::site::{AcmeClient, AcmeSite, Schedule};
use super::{MAX_CONCURRENT_ORDERS, on_blocking_thread};
use crate::config::SiteAcmeSettings;
use crate::signing::SharedObjects;
use crate::unix_time;
use due_sites::DueSites;

/// The value of the label `site` in metrics, for all these sites together.
pub(super) const METRICS_NAME: &str = "cluster";

/// How often the engines are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a claim lasts unless it is extended, and how often its holder extends it.
const LEASE_DURATION: Duration = Duration::from_secs(15);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);

/// Minimum interval between requests for one site's renewal information. With many sites it grows,
/// so that the CA gets about one such request per [`ARI_REQUEST_SPACING`].
const MIN_ARI_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const ARI_REQUEST_SPACING: Duration = Duration::from_secs(2);

/// Maximum length of a stored error message, in characters.
const MAX_ERROR_LEN: usize = 500;

/// Renews the sites that match one of `hosts`, until the task is aborted.
pub(super) async fn run(
    client: Arc<AcmeClient>,
    objects: Arc<dyn SharedObjects>,
    hosts: Vec<ClusterHost>,
) {
    let mut due_sites = DueSites::new(Arc::clone(&objects), hosts.clone());
    let mut orders = JoinSet::new();
    loop {
        let updated = spawn_blocking(move || {
            if let Err(error) = due_sites.update(unix_time::now()) {
                tracing::debug!(%error, "can't get updates of the cluster's sites");
            }
            due_sites
        });
        let Ok(updated) = updated.await else { return };
        due_sites = updated;
        while orders.len() < MAX_CONCURRENT_ORDERS
            && let Some(name) = due_sites.take_due(unix_time::now())
        {
            let Some(host) = ClusterHost::find(&hosts, &name) else { continue };
            let overrides = Arc::clone(&host.overrides);
            let client = Arc::clone(&client);
            let objects = Arc::clone(&objects);
            let max_wait =
                MIN_ARI_INTERVAL.max(ARI_REQUEST_SPACING.saturating_mul(due_sites.object_count()));
            orders.spawn(async move {
                (process_site(&client, objects, &name, &overrides, max_wait).await, name)
            });
        }
        tokio::select! {
            Some(joined) = orders.join_next() => if let Ok((Err(error), name)) = joined {
                tracing::warn!(site = &*name, %error, "postponed a site of the cluster");
                due_sites.add(unix_time::now() + LEASE_DURATION.as_secs(), &name);
            },
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Claims a site unless another proxy has, orders a certificate if needed, and schedules the next
/// check, at most `max_wait` from now.
async fn process_site(
    client: &AcmeClient,
    objects: Arc<dyn SharedObjects>,
    name: &str,
    overrides: &SiteAcmeSettings,
    max_wait: Duration,
) -> Result<(), AcmeError> {
    let _permit = client.order_permits.acquire().await;
    let owned_name = name.to_owned();
    let take = move || OrderClaim::take(objects, &owned_name, unix_time::now(), LEASE_DURATION);
    let Some((claim, is_forced)) = on_blocking_thread(take).await? else { return Ok(()) };
    let site = AcmeSite::from_claim(name, overrides, Arc::clone(&claim));
    let site = site.ok_or_else(|| AcmeError::NotOrdered(name.to_owned()))?;
    let postpone = |wait: Duration, failure: Option<String>| {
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
            sleep(HEARTBEAT_INTERVAL).await;
            if let Err(failure) = postpone(LEASE_DURATION, None).await {
                return failure;
            }
        }
    };
    let (wait, failure) = tokio::select! {
        error = heartbeat => return Err(error),
        outcome = renew(client, &site, is_forced) => outcome,
    };
    postpone(wait.min(max_wait), failure).await
}

/// Orders a certificate if one is due. Returns the time until the next check, and the error message
/// if the order failed.
async fn renew(
    client: &AcmeClient,
    site: &AcmeSite,
    is_forced: bool,
) -> (Duration, Option<String>) {
    let mut progress = client.progress(site).await;
    let schedule = || Schedule::for_name(&site.name);
    let until_due = async || client.until_due(site, &mut schedule()).await.unwrap_or_default();
    let due_in = if is_forced { Duration::ZERO } else { until_due().await };
    let wait = due_in.max(progress.pause(SystemTime::now()));
    if !wait.is_zero() {
        return (wait, None);
    }
    let outcome = client.order_with_timeout(site, &mut progress).await;
    let pause = progress.pause(SystemTime::now());
    match outcome {
        Ok(()) => (until_due().await.max(pause), None),
        Err(failure) => (pause, Some(failure.to_string().chars().take(MAX_ERROR_LEN).collect())),
    }
}
