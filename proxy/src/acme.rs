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
mod attempt_timer;
mod caa;
mod cluster;
mod directory;
mod dns;
mod error;
mod failed_names;
mod https;
mod jws;
mod operator;
mod order;
mod order_params;
mod preconditions;
mod renew_now;
mod renewal;
mod replacement;
mod revoked;
mod shared;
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

use hsm_certs::CertificateKind;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

pub(crate) use account::check_mac_key;
pub(crate) use adoption::Origins;
pub(crate) use dns::{DnsHelper, dns_warnings};
pub(crate) use operator::Rehearsal;
pub(crate) use operator::{AccountCommand, inspect};
pub(crate) use renew_now::{RenewError, Request, ordering_site, request_post_quantum};
pub(crate) use revoked::{Revoked, is_revoked};
pub(crate) use site::AcmeSite;
pub(crate) use warnings::{
    Renewal, cluster_sites, cluster_warnings, failed_orders, in_use, key_warnings, last_failure,
    site_renewal, storage_problem,
};

use cluster::ClusterHosts;
use directory::DirectoryCache;
use error::AcmeError;
use https::HttpsClient;
use preconditions::Precondition;
use site::AcmeClient;
use state::SiteFiles;

use crate::certs::health::{Health, Problem};
use crate::certs::history::fingerprint;
use crate::certs::retained::RetainedChain;
use crate::certs::served::SiteCertificates;
use crate::challenges::Challenges;
use crate::config::{AcmeSettings, Config, HostPattern, StreamOptions};
use crate::file_io;
use crate::metrics::AcmeMetrics;
use crate::signing::keys::KeySource;

/// Maximum number of concurrent orders at one CA. CAs rate-limit each account.
const MAX_CONCURRENT_ORDERS: usize = 4;

/// Maximum number of concurrent requests for renewal information (RFC 9773) at one CA.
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

/// The ACME part of a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcmePlan {
    authorities: Vec<AuthorityPlan>,
    preconditions: Vec<Precondition>,
    /// The interim certificates that the sites are served with, by the site's name.
    interim: HashMap<Box<str>, Vec<RetainedChain>>,
    has_plain_listener: bool,
}

/// A CA's settings, and the sites that need its certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AuthorityPlan {
    settings: AcmeSettings,
    /// A digest of the file `acme.ca`, so that a reload notices new trust anchors.
    ca_digest: Option<String>,
    /// A site with a post-quantum certificate has two entries.
    sites: Vec<AcmeSite>,
    /// The hosts of the sites with `cert = "cluster"`.
    cluster_hosts: Arc<ClusterHosts>,
    /// The certificate files of the other CAs' sites.
    foreign_files: Arc<BTreeSet<PathBuf>>,
}

impl AcmePlan {
    /// Returns `None` if no site uses ACME.
    pub(crate) fn from_config(config: &Config) -> Option<Self> {
        let all = config.acme_sites();
        let wildcard_of = adoption::wildcard_finder(config);
        let plan = |settings: AcmeSettings| {
            let (own, foreign): (Vec<_>, Vec<_>) =
                all.iter().partition(|it| *it.acme.directory(&config.acme) == settings.directory);
            let mut sites = Vec::new();
            for it in own {
                let file = settings.certificate_file(it);
                let Some(mut site) = AcmeSite::new(&it.host, &it.acme, &file) else { continue };
                let wildcard = wildcard_of(it);
                site.wildcard =
                    wildcard.map(|it| SiteFiles { certificate: settings.certificate_file(it) });
                if let Some(certificate) = config.post_quantum_file(it) {
                    let wildcard = wildcard
                        .map(|it| SiteFiles { certificate: settings.post_quantum_file(it) });
                    sites.push(site.post_quantum(SiteFiles { certificate }, wildcard));
                }
                sites.push(site);
            }
            // The HTTPS client reports a file that can't be read.
            let read = |path| file_io::read(path, keycore_files::MAX_CERTIFICATE_FILE).ok();
            AuthorityPlan {
                ca_digest: settings.ca.as_deref().and_then(read).map(|pem| fingerprint(&pem)),
                sites,
                foreign_files: Arc::new(
                    foreign.iter().map(|it| settings.certificate_file(it)).collect(),
                ),
                cluster_hosts: Arc::new(ClusterHosts::for_directory(config, &settings.directory)),
                settings,
            }
        };
        let authorities: Vec<_> = config.acme_authorities().into_iter().map(plan).collect();
        (!authorities.is_empty()).then(|| Self {
            authorities,
            preconditions: Precondition::from_config(config),
            interim: HashMap::new(),
            has_plain_listener: !config.proxy.redirect_listen.is_empty(),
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
        std::future::pending::<!>().await;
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
    let mut running = Vec::<AuthorityTasks>::new();
    let dns_lock = Arc::default();
    let mut monitor = None::<(Vec<Precondition>, Task)>;
    loop {
        let (plan, _) = current(&configurations.borrow_and_update());
        let authorities = plan.as_ref().map(|plan| &plan.authorities[..]).unwrap_or_default();
        running.retain(|it| authorities.iter().any(|authority| it.is_for(authority)));
        for authority in authorities {
            if !running.iter().any(|it| it.is_for(authority)) {
                let client = start(authority, &*keys, &challenges, &metrics, &dns_lock);
                running.extend(client.map(|client| AuthorityTasks::new(client, &mut tasks)));
            }
            if let (Some(own), Some(plan)) =
                (running.iter_mut().find(|it| it.is_for(authority)), &plan)
            {
                own.update(authority, plan, &mut tasks);
            }
        }
        let needed = plan.as_ref().map(|plan| plan.preconditions.clone()).unwrap_or_default();
        if monitor.as_ref().is_none_or(|(before, _)| *before != needed)
            && let Some(keys) = keys.certificate_keys()
        {
            let task = preconditions::monitor(needed.clone(), keys, Arc::clone(&metrics));
            monitor = Some((needed, Task(tasks.spawn(task))));
        }
        let has_cluster = running.iter().any(|it| it.cluster.is_some());
        metrics.retain(|site| {
            let name = CertificateKind::PostQuantum.name_from_subject(site).unwrap_or(site);
            running.iter().any(|it| it.sites.contains_key(site))
                || (has_cluster && name == cluster::METRICS_NAME)
        });
        let has_plain_listener = plan.as_ref().is_some_and(|plan| plan.has_plain_listener);
        let site_count = authorities.iter().map(|it| it.sites.len()).sum();
        loop {
            let (_, health) = current(&configurations.borrow());
            for AuthorityTasks { client, .. } in &running {
                let observed = Observed::new(site_count, &health);
                let foreign_files = Arc::clone(&client.observed.borrow().foreign_files);
                client.observed.send_replace(Observed {
                    foreign_files,
                    has_plain_listener,
                    ..observed
                });
            }
            if let Some(survey) = health.cluster.as_ref().filter(|_| has_cluster) {
                metrics.set_success(cluster::METRICS_NAME, survey.failed_orders == 0);
            }
            tokio::select! {
                () = sleep(HEALTH_INTERVAL) => {}
                changed = configurations.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => std::future::pending().await,
                },
                Some(joined) = tasks.join_next() => if let Err(error) = joined && error.is_panic() {
                    tracing::error!("a renewal task panicked, see above: its certificate is not \
                        renewed until a restart");
                },
            }
        }
    }
}

/// The client of one CA, and its tasks.
struct AuthorityTasks {
    client: Arc<AcmeClient>,
    post_quantum: Arc<AcmeClient>,
    sites: HashMap<Box<str>, (AcmeSite, Task)>,
    cluster: Option<(Arc<ClusterHosts>, Vec<Task>)>,
    caa: Option<Task>,
    shared_versions: Option<Task>,
    _account: Task,
}

impl AuthorityTasks {
    fn new(client: Arc<AcmeClient>, tasks: &mut JoinSet<()>) -> Self {
        let account = Task(tasks.spawn(Arc::clone(&client).follow_account()));
        let post_quantum = Arc::new(client.for_post_quantum());
        let sites = HashMap::new();
        Self {
            client,
            post_quantum,
            sites,
            cluster: None,
            caa: None,
            shared_versions: None,
            _account: account,
        }
    }

    fn client_for(&self, kind: CertificateKind) -> Arc<AcmeClient> {
        match kind {
            CertificateKind::Classical => Arc::clone(&self.client),
            CertificateKind::PostQuantum => Arc::clone(&self.post_quantum),
        }
    }

    fn is_for(&self, plan: &AuthorityPlan) -> bool {
        self.client.settings == plan.settings && self.client.ca_digest == plan.ca_digest
    }

    /// Restarts the tasks whose sites have changed.
    fn update(&mut self, own: &AuthorityPlan, plan: &AcmePlan, tasks: &mut JoinSet<()>) {
        let AuthorityPlan { sites, cluster_hosts: hosts, .. } = own;
        self.client.observed.send_modify(|it| it.foreign_files = Arc::clone(&own.foreign_files));
        self.cluster.take_if(|(before, _)| before != hosts);
        if self.cluster.is_none()
            && !hosts.is_empty()
            && let Some(objects) = self.client.objects.clone()
        {
            let post_quantum = Arc::new(hosts.with_post_quantum(&self.client.settings));
            let mut started = Vec::new();
            for (kind, hosts) in [
                (CertificateKind::Classical, Arc::clone(hosts)),
                (CertificateKind::PostQuantum, post_quantum),
            ] {
                if !hosts.is_empty() {
                    let task =
                        cluster::run(kind, self.client_for(kind), Arc::clone(&objects), hosts);
                    started.push(Task(tasks.spawn(task)));
                }
            }
            self.cluster = Some((Arc::clone(hosts), started));
        }
        if self.shared_versions.is_none()
            && !sites.is_empty()
            && let Some(objects) = self.client.objects.clone()
        {
            let versions = Arc::clone(&self.client.shared_versions);
            self.shared_versions = Some(Task(tasks.spawn(versions.follow(objects))));
        }
        let count = self.sites.len();
        let by_name: HashMap<_, _> = sites.iter().map(|site| (&*site.name, site)).collect();
        self.sites.retain(|name, (site, _)| by_name.get(&**name).is_some_and(|it| **it == *site));
        let new: Vec<_> =
            sites.iter().filter(|site| !self.sites.contains_key(&site.name)).collect();
        let is_classical = |site: &&AcmeSite| site.kind == CertificateKind::Classical;
        if !new.is_empty() || count != sites.len() {
            let classical = sites.iter().filter(is_classical).cloned().collect();
            self.caa = Some(Task(tasks.spawn(Arc::clone(&self.client).monitor_caa(classical))));
        }
        let new_count = new.iter().copied().filter(is_classical).count();
        let spread =
            STARTUP_JITTER_PER_SITE.saturating_mul(u32::try_from(new_count).unwrap_or(u32::MAX));
        for site in new {
            let client = self.client_for(site.kind);
            let interim = plan.interim.get(&site.name).cloned().unwrap_or_default();
            let delay = spread.mul_f64(random_fraction());
            let owned = site.clone();
            let task = tasks.spawn(async move {
                client.adopt(&owned, interim).await;
                sleep(delay).await;
                client.renew_loop(owned).await;
            });
            self.sites.insert(site.name.clone(), (site.clone(), Task(task)));
        }
    }
}

impl Drop for AuthorityTasks {
    fn drop(&mut self) {
        self.client.metrics.remove_account(&self.client.settings.directory.to_string());
    }
}

/// Aborts a task when dropped.
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The state of the rest of the proxy, which the sites' tasks poll.
#[derive(Default)]
struct Observed {
    /// See [`AuthorityPlan::foreign_files`].
    foreign_files: Arc<BTreeSet<PathBuf>>,
    /// The number of sites with `cert = "acme"`.
    site_count: usize,
    /// The sites whose key can't sign.
    without_key: BTreeSet<Box<str>>,
    /// The sites whose key was rotated. Those of the cluster are only listed if the key will be
    /// deleted before the certificate expires.
    with_rotated_key: BTreeSet<Box<str>>,
    /// Whether HTTP-01 challenges can be answered.
    has_plain_listener: bool,
}

impl Observed {
    fn new(site_count: usize, health: &Health) -> Self {
        let name = |site: &str| -> Box<str> {
            HostPattern::certified_name_of(StreamOptions::host_of(site)).into()
        };
        let mut observed = Self { site_count, ..Self::default() };
        let rotated = health.with_rotated_key.iter();
        observed.with_rotated_key.extend(rotated.map(|(kind, site)| kind.subject(&name(site))));
        for entry in &health.problems {
            let (kind, problem) = match &entry.problem {
                Problem::Negotiated(problem) => (CertificateKind::PostQuantum, &**problem),
                problem => (CertificateKind::Classical, problem),
            };
            let sites = match problem {
                Problem::Key(_) => &mut observed.without_key,
                Problem::KeyExpires(_) => &mut observed.with_rotated_key,
                _ => continue,
            };
            sites.insert(kind.subject(&name(&entry.site)));
        }
        observed
    }
}

/// Returns how often each of this many sites checks its files for changes.
fn file_poll_interval(site_count: usize) -> Duration {
    Duration::from_secs(1 + site_count as u64 / 500)
}

fn start(
    AuthorityPlan { settings, ca_digest, .. }: &AuthorityPlan,
    keys: &dyn KeySource,
    challenges: &Arc<Challenges>,
    metrics: &Arc<AcmeMetrics>,
    dns_sequential_lock: &Arc<Mutex<()>>,
) -> Option<Arc<AcmeClient>> {
    let objects = keys.objects();
    let Some(keys) = keys.certificate_keys() else {
        tracing::error!("ACME is disabled: the key store can't generate keys");
        return None;
    };
    Some(Arc::new(AcmeClient {
        settings: settings.clone(),
        ca_digest: ca_digest.clone(),
        https: Arc::new(HttpsClient::from_settings(settings)),
        directory: DirectoryCache::default(),
        keys,
        objects,
        shared_versions: Arc::default(),
        challenges: Arc::clone(challenges),
        metrics: Arc::clone(metrics),
        order_permits: Semaphore::new(MAX_CONCURRENT_ORDERS),
        ari_permits: Semaphore::new(MAX_CONCURRENT_ARI_REQUESTS),
        paused_until: std::sync::Mutex::default(),
        registration_lock: Arc::default(),
        dns_sequential_lock: Arc::clone(dns_sequential_lock),
        account_url: watch::Sender::default(),
        key_warnings: Arc::default(),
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

/// Returns a random number in `[0, 1)`, for jitter.
fn random_fraction() -> f64 {
    let mut random = [0; 4];
    // On failure the result is 0. TLS would fail without random numbers anyway.
    let _ = aws_lc_rs::rand::fill(&mut random);
    f64::from(u32::from_le_bytes(random)) / (f64::from(u32::MAX) + 1.0)
}

#[cfg(test)]
mod tests;
