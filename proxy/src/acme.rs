//! An ACME client (RFC 8555). Orders and renews certificates, and stores them in files, where a
//! reload picks them up, or in the cluster. Their keys stay in the engines.
//!
//! Workers only serve the challenge responses. Orders run on the main thread, which otherwise waits
//! for signals. Calls to the engines and the file system run on blocking threads.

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
mod site_key;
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

pub(crate) use dns::dns_warnings;
pub(crate) use site::AcmeSite;
pub(crate) use warnings::{config_warnings, key_warnings};

use cluster::ClusterHost;
use directory::DirectoryCache;
use error::AcmeError;
use https::HttpsClient;
use site::AcmeClient;

use crate::challenges::Challenges;
use crate::config::{AcmeSettings, Config};
use crate::metrics::AcmeMetrics;
use crate::signing::keys::KeySource;

/// Maximum number of concurrent orders, over all sites. CAs rate-limit each account.
const MAX_CONCURRENT_ORDERS: usize = 4;

/// Maximum number of concurrent requests for renewal information (RFC 9773), over all sites.
const MAX_CONCURRENT_ARI_REQUESTS: usize = 4;

/// First orders start at random times within a window of this length per new site, because CAs
/// limit the number of requests per second.
const STARTUP_JITTER_PER_SITE: Duration = Duration::from_millis(100);

/// The ACME part of a configuration: the CA's settings and the sites that need certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcmePlan {
    settings: AcmeSettings,
    /// A digest of the file `acme.ca`, so that a reload notices new trust anchors.
    ca_digest: Option<String>,
    sites: Vec<AcmeSite>,
    /// The hosts of the sites with `cert = "cluster"`.
    cluster_hosts: Vec<ClusterHost>,
}

impl AcmePlan {
    /// Returns `None` if no site uses ACME.
    pub(crate) fn from_config(config: &Config) -> Option<Self> {
        let sites: Vec<_> = config
            .sites
            .iter()
            .filter(|site| site.cert.is_acme())
            .filter_map(|site| {
                AcmeSite::new(&site.host, &site.acme, &config.acme.certificate_file(site))
            })
            .collect();
        let looked_up = config.sites.iter().filter(|site| site.cert.is_looked_up());
        let orderable = looked_up.filter(|site| config.may_order(site));
        let cluster_hosts: Vec<_> = orderable.flat_map(ClusterHost::from_site).collect();
        let is_needed = !sites.is_empty() || !cluster_hosts.is_empty();
        is_needed.then(|| {
            // The HTTPS client reports a file that can't be read.
            let read = |path| keycore_files::read(path, keycore_files::MAX_CERTIFICATE_FILE).ok();
            let ca_digest = config.acme.ca.as_ref().and_then(read).map(|pem| fingerprint(&pem));
            Self { settings: config.acme.clone(), ca_digest, sites, cluster_hosts }
        })
    }
}

/// Orders and renews certificates, according to the plan that `plan_of` extracts from each
/// configuration. Never returns.
pub(crate) async fn run<T>(
    mut configurations: watch::Receiver<T>,
    plan_of: impl Fn(&T) -> Option<Arc<AcmePlan>>,
    keys: Arc<dyn KeySource>,
    challenges: Arc<Challenges>,
    metrics: Arc<AcmeMetrics>,
) -> Infallible {
    let mut tasks = JoinSet::new();
    let mut account_task = JoinSet::new();
    let mut running = HashMap::<Box<str>, (AcmeSite, AbortHandle)>::new();
    let mut client: Option<Arc<AcmeClient>> = None;
    let mut cluster_task: Option<(Vec<ClusterHost>, AbortHandle)> = None;
    loop {
        let plan = plan_of(&configurations.borrow_and_update());
        let settings = plan.as_ref().map(|plan| (&plan.settings, &plan.ca_digest));
        if client.as_ref().map(|client| (&client.settings, &client.ca_digest)) != settings {
            running.drain().for_each(|(_, (_, task))| task.abort());
            cluster_task.take().inspect(|(_, task)| task.abort());
            client = plan.as_ref().and_then(|plan| start(plan, &*keys, &challenges, &metrics));
            account_task.abort_all();
            if let Some(client) = &client {
                account_task.spawn(Arc::clone(client).load_account_key());
            }
        }
        let sites = plan.as_ref().map(|plan| &plan.sites[..]).unwrap_or_default();
        running.retain(|_, (site, task)| {
            let keep = sites.contains(site);
            if !keep {
                task.abort();
            }
            keep
        });
        let hosts = plan.as_ref().map(|plan| &plan.cluster_hosts[..]).unwrap_or_default();
        cluster_task.take_if(|(before, _)| before != hosts).inspect(|(_, task)| task.abort());
        if let (None, [_, ..], Some(client)) = (&cluster_task, hosts, &client)
            && let Some(objects) = keys.objects()
        {
            let task = tasks.spawn(cluster::run(Arc::clone(client), objects, hosts.to_vec()));
            cluster_task = Some((hosts.to_vec(), task));
        }
        metrics.retain(|site| {
            running.contains_key(site) || (site == cluster::METRICS_NAME && cluster_task.is_some())
        });
        if let Some(client) = &client {
            let new: Vec<_> =
                sites.iter().filter(|site| !running.contains_key(&site.name)).collect();
            let spread = STARTUP_JITTER_PER_SITE
                .saturating_mul(u32::try_from(new.len()).unwrap_or(u32::MAX));
            for site in new {
                let renewals = Arc::clone(client).renew_loop(site.clone());
                let delay = spread.mul_f64(random_fraction());
                let task = tasks.spawn(async move {
                    sleep(delay).await;
                    renewals.await;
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
                Some(joined) = tasks.join_next() => if let Err(error) = joined && error.is_panic() {
                    tracing::error!("a renewal task panicked, see above: its certificate is not \
                        renewed until a restart");
                },
            }
        }
    }
}

fn start(
    AcmePlan { settings, ca_digest, .. }: &AcmePlan,
    keys: &dyn KeySource,
    challenges: &Arc<Challenges>,
    metrics: &Arc<AcmeMetrics>,
) -> Option<Arc<AcmeClient>> {
    let Some(keys) = keys.certificate_keys() else {
        tracing::error!("ACME is disabled: the key store can't generate keys");
        return None;
    };
    let https = match HttpsClient::new(settings.ca.as_deref(), &settings.directory) {
        Ok(https) => Arc::new(https),
        Err(error) => {
            tracing::error!(%error, "ACME is disabled: can't create the HTTPS client");
            return None;
        }
    };
    Some(Arc::new(AcmeClient {
        settings: settings.clone(),
        ca_digest: ca_digest.clone(),
        https,
        directory: DirectoryCache::default(),
        keys,
        challenges: Arc::clone(challenges),
        metrics: Arc::clone(metrics),
        order_permits: Semaphore::new(MAX_CONCURRENT_ORDERS),
        ari_permits: Semaphore::new(MAX_CONCURRENT_ARI_REQUESTS),
        registration_lock: Mutex::new(()),
        dns_sequential_lock: Mutex::new(()),
        key_warnings: Mutex::default(),
        attempt_timeout: site::ATTEMPT_TIMEOUT,
    }))
}

/// Runs work that blocks on the engines or on files, on a blocking thread.
async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AcmeError> + Send + 'static,
) -> Result<T, AcmeError> {
    spawn_blocking(work).await.unwrap_or(Err(AcmeError::Interrupted))
}

/// Returns 128 bits of the SHA-256 of `data`, in hexadecimal.
fn fingerprint(data: &[u8]) -> String {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, data);
    data_encoding::HEXLOWER.encode(&hash.as_ref()[..16])
}

/// Returns a random number in `[0, 1)`, for jitter.
fn random_fraction() -> f64 {
    let mut random = [0; 4];
    // On failure the result is 0. TLS would fail without random numbers anyway.
    let _ = aws_lc_rs::rand::fill(&mut random);
    f64::from(u32::from_le_bytes(random)) / (f64::from(u32::MAX) + 1.0)
}

#[cfg(test)]
mod tests;
