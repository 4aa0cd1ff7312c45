//! ACME (RFC 8555): orders and renews certificates, and puts them where a reload finds them, or
//! into the cluster. Their keys stay in the engines.
//!
//! Workers need only the answers to an authority's challenges from this module. Orders run on the
//! main thread, which otherwise waits for signals. Calls to engines and to the file system block,
//! so they run on threads of their own.

mod account;
mod cluster;
mod directory;
mod dns;
mod error;
mod https;
mod jws;
mod order;
mod renewal;
mod site;
mod state;
mod storage;
mod warnings;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::sleep;

pub(crate) use site::AcmeSite;
pub(crate) use warnings::{doubts, key_warnings};

use directory::KnownDirectory;
use error::Failure;
use https::Https;
use site::Shared;

use crate::challenges::Challenges;
use crate::config::{AcmeSettings, Config, HostPattern};
use crate::metrics::AcmeMetrics;
use crate::signing::keys::KeySource;

/// How many orders run at once, over all sites: authorities limit the requests of an account.
const ORDERS: usize = 4;

/// How many requests about renewals (RFC 9773) run at once, over all sites.
const QUESTIONS: usize = 4;

/// The first orders are spread at random over this much time per new site, because authorities
/// limit the number of requests per second.
const SPREAD: Duration = Duration::from_millis(100);

/// The sites whose certificates come by ACME, and the authority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcmePlan {
    settings: AcmeSettings,
    sites: Vec<AcmeSite>,
    /// The hosts of the sites with `cert = "cluster"`.
    of_cluster: Vec<HostPattern>,
}

impl AcmePlan {
    /// `None` if no certificate comes by ACME.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        let sites: Vec<_> = config
            .sites
            .iter()
            .filter(|site| site.cert.is_acme())
            .filter_map(|site| AcmeSite::new(&site.host, &config.acme.certificate_file(site)))
            .collect();
        let of_cluster = config.sites.iter().filter(|site| site.cert.is_looked_up());
        let of_cluster = of_cluster.filter(|site| config.may_order(site));
        let of_cluster: Vec<_> = of_cluster.flat_map(|site| site.host.clone()).collect();
        let is_needed = !sites.is_empty() || !of_cluster.is_empty();
        is_needed.then(|| Self { settings: config.acme.clone(), sites, of_cluster })
    }
}

/// Orders and renews the certificates of the plan, which `plan_of` finds in each configuration.
/// Never ends.
pub(crate) async fn follow<T>(
    mut configurations: watch::Receiver<T>,
    plan_of: impl Fn(&T) -> Option<Arc<AcmePlan>>,
    keys: Arc<dyn KeySource>,
    challenges: Arc<Challenges>,
    metrics: Arc<AcmeMetrics>,
) -> Infallible {
    let (mut tasks, mut introduction) = (JoinSet::new(), JoinSet::new());
    let mut running = HashMap::<Box<str>, (AcmeSite, AbortHandle)>::new();
    let mut shared: Option<Arc<Shared>> = None;
    let mut of_cluster: Option<(Vec<HostPattern>, AbortHandle)> = None;
    loop {
        let plan = plan_of(&configurations.borrow_and_update());
        let settings = plan.as_ref().map(|plan| &plan.settings);
        if shared.as_ref().map(|shared| &shared.settings) != settings {
            running.drain().for_each(|(_, (_, task))| task.abort());
            of_cluster.take().inspect(|(_, task)| task.abort());
            shared = settings.and_then(|settings| start(settings, &*keys, &challenges, &metrics));
            introduction.abort_all();
            if let Some(shared) = &shared {
                introduction.spawn(Arc::clone(shared).introduce());
            }
        }
        let sites = plan.as_ref().map(|plan| &plan.sites[..]).unwrap_or_default();
        running.retain(|_, (site, task)| {
            let stays = sites.contains(site);
            if !stays {
                task.abort();
            }
            stays
        });
        let hosts = plan.as_ref().map(|plan| &plan.of_cluster[..]).unwrap_or_default();
        of_cluster.take_if(|(before, _)| before != hosts).inspect(|(_, task)| task.abort());
        if let (None, [_, ..], Some(shared)) = (&of_cluster, hosts, &shared)
            && let Some(objects) = keys.objects()
        {
            let task = tasks.spawn(cluster::follow(Arc::clone(shared), objects, hosts.to_vec()));
            of_cluster = Some((hosts.to_vec(), task));
        }
        metrics.keep(|site| {
            running.contains_key(site) || (site == cluster::METRICS_NAME && of_cluster.is_some())
        });
        if let Some(shared) = &shared {
            let new: Vec<_> =
                sites.iter().filter(|site| !running.contains_key(&site.name)).collect();
            let spread = SPREAD.saturating_mul(u32::try_from(new.len()).unwrap_or(u32::MAX));
            for site in new {
                let (followed, begins) =
                    (Arc::clone(shared).follow(site.clone()), spread.mul_f64(random_fraction()));
                let task = tasks.spawn(async move {
                    sleep(begins).await;
                    followed.await;
                });
                running.insert(site.name.clone(), (site.clone(), task));
            }
        }
        loop {
            tokio::select! {
                changed = configurations.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return std::future::pending().await,
                },
                Some(ended) = tasks.join_next() => if let Err(error) = ended && error.is_panic() {
                    tracing::error!("a certificate's task panicked, see above: it is not renewed \
                                     until a restart");
                },
            }
        }
    }
}

fn start(
    settings: &AcmeSettings,
    keys: &dyn KeySource,
    challenges: &Arc<Challenges>,
    metrics: &Arc<AcmeMetrics>,
) -> Option<Arc<Shared>> {
    let Some(keys) = keys.certificate_keys() else {
        tracing::error!("ACME is disabled: the key store can't generate keys");
        return None;
    };
    let https = match Https::new(settings.ca.as_deref(), &settings.directory) {
        Ok(https) => Arc::new(https),
        Err(error) => {
            tracing::error!(%error, "no certificates by ACME");
            return None;
        }
    };
    let waits_for_dns = settings.changes_dns().then_some(settings.dns_timeout);
    Some(Arc::new(Shared {
        settings: settings.clone(),
        https,
        directory: KnownDirectory::default(),
        keys,
        challenges: Arc::clone(challenges),
        metrics: Arc::clone(metrics),
        room: Semaphore::new(ORDERS),
        questions: Semaphore::new(QUESTIONS),
        opening: Mutex::new(()),
        patience: site::ATTEMPT_TIMEOUT + waits_for_dns.unwrap_or_default(),
    }))
}

/// Runs work that waits for engines or files, on a thread that may block.
async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    spawn_blocking(work).await.unwrap_or(Err(Failure::Interrupted))
}

/// A random number from 0 up to 1, so that tasks that fail together don't try again together.
fn random_fraction() -> f64 {
    let mut random = [0; 4];
    // A failure leaves 0. Without random numbers there is no TLS either.
    let _ = aws_lc_rs::rand::fill(&mut random);
    f64::from(u32::from_le_bytes(random)) / (f64::from(u32::MAX) + 1.0)
}

#[cfg(test)]
mod tests;
