//! An ACME client (RFC 8555). Orders and renews certificates, and stores them in files, where a
//! reload picks them up, or in the cluster. Their keys stay in the engines.
//!
//! Workers only serve the challenge responses. Orders run on a thread with its own runtime, so that
//! a hanging CA or disk delays neither reloads nor signals. Calls to the engines and the file
//! system run on that runtime's blocking threads.

mod account;
mod account_key;
mod account_record;
mod adoption;
mod caa;
mod cluster;
mod directory;
mod dns;
mod error;
mod https;
mod jws;
mod operator;
mod order;
mod renew_now;
mod renewal;
mod site;
mod site_key;
mod state;
mod storage;
mod thread;
mod warnings;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

pub(crate) use adoption::Origins;
pub(crate) use dns::dns_warnings;
pub(crate) use operator::{AccountCommand, inspect};
pub(crate) use renew_now::{RenewError, Request};
pub(crate) use site::AcmeSite;
pub(crate) use warnings::{
    cluster_warnings, key_warnings, last_failure, renewal_text, site_renewal, storage_problem,
};

use cluster::ClusterHosts;
use directory::DirectoryCache;
use error::AcmeError;
use https::HttpsClient;
use site::AcmeClient;

use crate::certs::health::{Health, Problem};
use crate::certs::retained::RetainedChain;
use crate::certs::served::SiteCertificates;
use crate::challenges::Challenges;
use crate::config::{AcmeSettings, Config, HostPattern, StreamOptions};
use crate::file_io;
use crate::metrics::AcmeMetrics;
use crate::signing::keys::KeySource;

/// Maximum number of concurrent orders, over all sites. CAs rate-limit each account.
const MAX_CONCURRENT_ORDERS: usize = 4;

/// Maximum number of concurrent requests for renewal information (RFC 9773), over all sites.
const MAX_CONCURRENT_ARI_REQUESTS: usize = 4;

/// First orders start at random times within a window of this length per new site, because CAs
/// limit the number of requests per second.
const STARTUP_JITTER_PER_SITE: Duration = Duration::from_millis(100);

/// How often the health of the served certificates is read.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for an operation on a file.
const FILE_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits the threads that a hanging file system can occupy.
static FILE_PERMITS: Semaphore = Semaphore::const_new(32);

/// The ACME part of a configuration: the CA's settings and the sites that need certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcmePlan {
    settings: AcmeSettings,
    /// A digest of the file `acme.ca`, so that a reload notices new trust anchors.
    ca_digest: Option<String>,
    sites: Vec<AcmeSite>,
    /// The hosts of the sites with `cert = "cluster"`.
    cluster_hosts: Arc<ClusterHosts>,
    /// The interim certificates that the sites are served with, by the site's name.
    interim: HashMap<Box<str>, Vec<RetainedChain>>,
    has_plain_listener: bool,
}

impl AcmePlan {
    /// Returns `None` if no site uses ACME.
    pub(crate) fn from_config(config: &Config) -> Option<Self> {
        let sites: Vec<_> = config
            .acme_sites()
            .iter()
            .filter_map(|site| {
                AcmeSite::new(&site.host, &site.acme, &config.acme.certificate_file(site))
            })
            .collect();
        let cluster_hosts = Arc::new(ClusterHosts::from_config(config));
        let is_needed = !sites.is_empty() || !cluster_hosts.is_empty();
        is_needed.then(|| {
            // The HTTPS client reports a file that can't be read.
            let read = |path| file_io::read(path, keycore_files::MAX_CERTIFICATE_FILE).ok();
            let ca_digest = config.acme.ca.as_deref().and_then(read).map(|pem| fingerprint(&pem));
            Self {
                settings: config.acme.clone(),
                ca_digest,
                sites,
                cluster_hosts,
                interim: HashMap::new(),
                has_plain_listener: !config.proxy.redirect_listen.is_empty(),
            }
        })
    }

    /// Adds the interim certificates among those of the sites in `config`.
    pub(crate) fn with_interim(
        mut self,
        config: &Config,
        certificates: &BTreeMap<Box<str>, SiteCertificates>,
    ) -> Self {
        for site in config.sites.iter().filter(|site| site.cert.is_acme()) {
            let interim = certificates.get(site.name()).into_iter().flat_map(|it| &it.interim);
            // In `state-dir`, a controller's certificate would be available to other tenants.
            for it in interim.filter(|it| !config.is_in_document(&it.path)) {
                let chain = RetainedChain::new(it.path.clone(), &it.certificate.certified_key.cert);
                self.interim.entry(site.certified_name().into()).or_default().push(chain);
            }
        }
        self
    }
}

/// Extracts the plan and the health of the served certificates from a configuration.
type Extract<T> = fn(&T) -> (Option<Arc<AcmePlan>>, Arc<Health>);

/// Orders and renews certificates until the future is dropped.
pub(crate) async fn run<T: Send + Sync + 'static>(
    mut configurations: watch::Receiver<T>,
    current: Extract<T>,
    keys: Arc<dyn KeySource>,
    challenges: Arc<Challenges>,
    metrics: Arc<AcmeMetrics>,
) -> Infallible {
    if configurations.wait_for(|config| current(config).0.is_some()).await.is_err() {
        return std::future::pending().await;
    }
    thread::run(move || {
        let keys = Arc::clone(&keys);
        let challenges = Arc::clone(&challenges);
        follow_plans(configurations.clone(), current, keys, challenges, Arc::clone(&metrics))
    })
    .await
}

/// Starts and stops the sites' tasks as the configuration changes.
async fn follow_plans<T>(
    mut configurations: watch::Receiver<T>,
    current: Extract<T>,
    keys: Arc<dyn KeySource>,
    challenges: Arc<Challenges>,
    metrics: Arc<AcmeMetrics>,
) -> Infallible {
    let mut tasks = JoinSet::new();
    let mut account_task = JoinSet::new();
    let mut running = HashMap::<Box<str>, (AcmeSite, AbortHandle)>::new();
    let mut client: Option<Arc<AcmeClient>> = None;
    let mut cluster_task: Option<(Arc<ClusterHosts>, AbortHandle)> = None;
    loop {
        let (plan, _) = current(&configurations.borrow_and_update());
        let settings = plan.as_ref().map(|plan| (&plan.settings, &plan.ca_digest));
        if client.as_ref().map(|client| (&client.settings, &client.ca_digest)) != settings {
            running.drain().for_each(|(_, (_, task))| task.abort());
            cluster_task.take().inspect(|(_, task)| task.abort());
            client = plan.as_ref().and_then(|plan| start(plan, &*keys, &challenges, &metrics));
            account_task.abort_all();
            metrics.set_account_replaced(false);
            if let Some(client) = &client {
                account_task.spawn(Arc::clone(client).follow_account());
            }
        }
        let sites = plan.as_ref().map(|plan| &plan.sites[..]).unwrap_or_default();
        let by_name: HashMap<_, _> = sites.iter().map(|site| (&*site.name, site)).collect();
        running.retain(|name, (site, task)| {
            let keep = by_name.get(&**name).is_some_and(|planned| **planned == *site);
            if !keep {
                task.abort();
            }
            keep
        });
        let hosts = plan.as_ref().map(|plan| &plan.cluster_hosts).filter(|hosts| !hosts.is_empty());
        cluster_task
            .take_if(|(before, _)| Some(&*before) != hosts)
            .inspect(|(_, task)| task.abort());
        if let (None, Some(hosts), Some(client)) = (&cluster_task, hosts, &client)
            && let Some(objects) = keys.objects()
        {
            let task = tasks.spawn(cluster::run(Arc::clone(client), objects, Arc::clone(hosts)));
            cluster_task = Some((Arc::clone(hosts), task));
        }
        metrics.retain(|site| {
            by_name.contains_key(site) || (site == cluster::METRICS_NAME && cluster_task.is_some())
        });
        let has_plain_listener = plan.as_ref().is_some_and(|plan| plan.has_plain_listener);
        if let (Some(client), Some(plan)) = (&client, &plan) {
            let new: Vec<_> =
                sites.iter().filter(|site| !running.contains_key(&site.name)).collect();
            let spread = STARTUP_JITTER_PER_SITE
                .saturating_mul(u32::try_from(new.len()).unwrap_or(u32::MAX));
            for site in new {
                let client = Arc::clone(client);
                let interim = plan.interim.get(&site.name).cloned().unwrap_or_default();
                let delay = spread.mul_f64(random_fraction());
                let owned = site.clone();
                let task = tasks.spawn(async move {
                    client.adopt(&owned, interim).await;
                    sleep(delay).await;
                    client.renew_loop(owned).await;
                });
                running.insert(site.name.clone(), (site.clone(), task));
            }
        }
        loop {
            let (_, health) = current(&configurations.borrow());
            if let Some(client) = &client {
                let observed = Observed::new(sites.len(), &health);
                client.observed.send_replace(Observed { has_plain_listener, ..observed });
            }
            if let (Some(survey), Some(_)) = (&health.cluster, &cluster_task) {
                metrics.set_success(cluster::METRICS_NAME, survey.failed_orders == 0);
            }
            tokio::select! {
                () = sleep(HEALTH_INTERVAL) => {}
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

/// The state of the rest of the proxy, which the sites' tasks poll.
#[derive(Default)]
struct Observed {
    /// The number of sites with `cert = "acme"`.
    site_count: usize,
    /// The sites whose key can't sign.
    without_key: BTreeSet<Box<str>>,
    /// Whether HTTP-01 challenges can be answered.
    has_plain_listener: bool,
}

impl Observed {
    fn new(site_count: usize, health: &Health) -> Self {
        let without_key = health.errors().filter(|entry| matches!(entry.problem, Problem::Key(_)));
        let hosts = without_key.map(|entry| StreamOptions::host_of(&entry.site));
        let without_key = hosts.map(|host| HostPattern::certified_name_of(host).into());
        Self { site_count, without_key: without_key.collect(), ..Self::default() }
    }
}

/// Returns how often each of this many sites checks its files for changes.
fn file_poll_interval(site_count: usize) -> Duration {
    Duration::from_secs(1 + site_count as u64 / 500)
}

fn start(
    AcmePlan { settings, ca_digest, .. }: &AcmePlan,
    keys: &dyn KeySource,
    challenges: &Arc<Challenges>,
    metrics: &Arc<AcmeMetrics>,
) -> Option<Arc<AcmeClient>> {
    let objects = keys.objects();
    let Some(keys) = keys.certificate_keys() else {
        tracing::error!("ACME is disabled: the key store can't generate keys");
        return None;
    };
    Some(Arc::new(AcmeClient {
        settings: settings.clone(),
        ca_digest: ca_digest.clone(),
        https: Arc::new(HttpsClient::new(settings.ca.as_deref(), &settings.directory)),
        directory: DirectoryCache::default(),
        keys,
        objects,
        challenges: Arc::clone(challenges),
        metrics: Arc::clone(metrics),
        order_permits: Semaphore::new(MAX_CONCURRENT_ORDERS),
        ari_permits: Semaphore::new(MAX_CONCURRENT_ARI_REQUESTS),
        registration_lock: Mutex::new(()),
        dns_sequential_lock: Mutex::new(()),
        key_warnings: Mutex::default(),
        attempt_timeout: site::ATTEMPT_TIMEOUT,
        observed: watch::Sender::default(),
    }))
}

/// Runs the work of a command on a runtime of its own.
fn block_on<T>(work: impl Future<Output = Result<T, AcmeError>>) -> Result<T, AcmeError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(AcmeError::Runtime)?;
    let outcome = runtime.block_on(work);
    // Name resolution may still block a thread.
    runtime.shutdown_background();
    outcome
}

/// Runs work that blocks on the engines or on files, on a blocking thread.
async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AcmeError> + Send + 'static,
) -> Result<T, AcmeError> {
    spawn_blocking(work).await.unwrap_or(Err(AcmeError::Interrupted))
}

/// Like [`on_blocking_thread`], with a timeout, for work on the file at `path`.
async fn with_file<T: Send + 'static>(
    path: impl Into<PathBuf>,
    work: impl FnOnce() -> Result<T, AcmeError> + Send + 'static,
) -> Result<T, AcmeError> {
    let limited = async {
        let permit = FILE_PERMITS.acquire().await;
        // The thread keeps the permit after a timeout.
        on_blocking_thread(move || (work(), permit).0).await
    };
    timeout(FILE_TIMEOUT, limited).await.unwrap_or_else(|_| {
        let source = io::Error::new(io::ErrorKind::TimedOut, "the file system does not respond");
        Err(AcmeError::File { path: path.into(), source })
    })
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
