//! Orders certificates for the sites stored in the cluster. Every proxy tracks which sites are due,
//! and the first to claim a site orders its certificate.

mod claim;
mod due_sites;
mod early_sites;
mod host;
mod post_quantum;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hsm_certs::{CertificateKind, Renewal};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

pub(super) use claim::OrderClaim;
pub(super) use host::ClusterHosts;

use super::error::AcmeError;
use super::site::{AcmeClient, AcmeSite, NextOrder, Schedule};
use super::{MAX_CONCURRENT_ORDERS, on_blocking_thread};
use crate::config::SiteAcmeSettings;
use crate::signing::SharedObjects;
use crate::unix_time;
use claim::Claim;
use due_sites::DueSites;
use early_sites::EarlySites;

/// The value of the label `site` in metrics, for all these sites together.
pub(super) const METRICS_NAME: &str = "cluster";

/// How often the engines are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a claim lasts unless it is extended, and how often its holder extends it.
pub(super) const LEASE_DURATION: Duration = Duration::from_secs(15);
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);

/// Minimum interval between requests for one site's renewal information. With many sites it grows,
/// so that the CA gets about one such request per [`ARI_REQUEST_SPACING`].
const MIN_ARI_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const ARI_REQUEST_SPACING: Duration = Duration::from_secs(2);

/// Renews this kind of certificate for the sites that match `hosts`, until the task is aborted.
pub(super) async fn run(
    kind: CertificateKind,
    client: Arc<AcmeClient>,
    objects: Arc<dyn SharedObjects>,
    hosts: Arc<ClusterHosts>,
) {
    let mut due_sites = DueSites::new(kind, Arc::clone(&objects), Arc::clone(&hosts));
    let mut early_sites =
        EarlySites::new(kind, Arc::clone(&client), Arc::clone(&objects), Arc::clone(&hosts));
    let mut orders = JoinSet::new();
    loop {
        let updated = spawn_blocking(move || {
            let now = unix_time::now();
            match due_sites.update(now).and_then(|()| early_sites.update()) {
                Ok(settled) => settled.iter().for_each(|name| due_sites.add(now, name)),
                Err(error) => tracing::debug!(%error, "can't get updates of the cluster's sites"),
            }
            (due_sites, early_sites)
        });
        let Ok(updated) = updated.await else { return };
        (due_sites, early_sites) = updated;
        let now = unix_time::now();
        while orders.len() < MAX_CONCURRENT_ORDERS
            && let Some(name) = due_sites.take_due(now).or_else(|| early_sites.next(now))
        {
            let is_early = early_sites.begin(&name);
            let Some(overrides) = hosts.find(&name) else { continue };
            let overrides = Arc::clone(overrides);
            let client = Arc::clone(&client);
            let objects = Arc::clone(&objects);
            let max_wait =
                MIN_ARI_INTERVAL.max(ARI_REQUEST_SPACING.saturating_mul(due_sites.object_count()));
            orders.spawn(async move {
                let site = (kind, &*name);
                let outcome = process_site(&client, objects, site, &overrides, max_wait, is_early);
                (outcome.await, name, is_early)
            });
        }
        tokio::select! {
            Some(joined) = orders.join_next() => if let Ok((outcome, name, is_early)) = joined {
                let now = unix_time::now();
                let again_in = outcome.unwrap_or_else(|error| {
                    tracing::warn!(site = &*name, %error, "postponed a site of the cluster");
                    due_sites.add(now + LEASE_DURATION.as_secs(), &name);
                    Some(LEASE_DURATION)
                });
                if is_early {
                    early_sites.finish(&name, again_in.map(|wait| now + wait.as_secs() + 1));
                }
            },
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Claims a site unless another proxy has, orders a certificate if needed, and schedules the next
/// check, at most `max_wait` from now. If the site may still need a certificate, returns when to
/// try again. `is_early` says whether it is one of the [`EarlySites`].
async fn process_site(
    client: &AcmeClient,
    objects: Arc<dyn SharedObjects>,
    (kind, name): (CertificateKind, &str),
    overrides: &SiteAcmeSettings,
    max_wait: Duration,
    is_early: bool,
) -> Result<Option<Duration>, AcmeError> {
    let _permit = client.order_permit().await;
    let owned_name = name.to_owned();
    let take = move || {
        if kind == CertificateKind::PostQuantum && !post_quantum::prepare(&*objects, &owned_name)? {
            return Ok(Claim::NoSite);
        }
        OrderClaim::take(objects, (kind, &owned_name), unix_time::now(), LEASE_DURATION, is_early)
    };
    let (claim, renewal) = match on_blocking_thread(take).await? {
        Claim::Taken(claim, renewal) => (claim, renewal),
        Claim::NotNow => return Ok(Some(HEARTBEAT_INTERVAL)),
        Claim::NoSite => return Ok(None),
    };
    let site = AcmeSite::from_claim(name, overrides, Arc::clone(&claim));
    let site = site.ok_or_else(|| AcmeError::NotOrdered(name.to_owned()))?.with_kind(kind);
    // Without a `failure`, the stored one remains.
    let postpone = |wait: Duration, failure: Option<Option<String>>| {
        let claim = Arc::clone(&claim);
        on_blocking_thread(move || {
            claim.change(|renewal| {
                renewal.due = unix_time::now() + wait.as_secs() + 1;
                if let Some(failure) = failure {
                    renewal.failure = failure;
                }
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
    let (NextOrder { is_due, wait }, failure) = tokio::select! {
        error = heartbeat => return Err(error),
        outcome = renew(client, &site, renewal, is_early) => outcome,
    };
    postpone(wait.min(max_wait), Some(failure)).await?;
    Ok(is_due.then_some(wait))
}

/// Orders a certificate if one is due. Returns when to check again, and the error message if the
/// site's order is failing.
async fn renew(
    client: &AcmeClient,
    site: &AcmeSite,
    renewal: Renewal,
    is_early: bool,
) -> (NextOrder, Option<String>) {
    let mut progress = client.progress(site).await;
    progress.is_forced = renewal.is_forced;
    let mut schedule = Schedule::for_name(&site.name);
    schedule.has_applied_settings = !is_early;
    let next = client.next_order(site, &mut progress, &mut schedule).await;
    if !next.wait.is_zero() {
        let failure = renewal.failure.filter(|_| next.is_due);
        return (next, failure);
    }
    let outcome = client.order_with_timeout(site, &mut progress, &mut schedule).await;
    let pause = progress.pause(SystemTime::now());
    match outcome {
        Ok(()) => {
            let due_in = client.until_due(site, &mut schedule).await.unwrap_or_default();
            (NextOrder { is_due: false, wait: due_in.max(pause) }, None)
        }
        Err(failure) => (NextOrder { is_due: true, wait: pause }, Some(failure.stored_text())),
    }
}
