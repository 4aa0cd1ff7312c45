//! The renewal of one site: when to order, with which key, and how to handle failures.

mod account;
mod caa;
mod claim;
mod files;
mod key;
mod outage;
mod post_quantum;
mod sharing;
mod subset;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hsm_certs::{CertificateKind, ServerNames, name_covers};
use keycore_service::proxy_output::{ORDER_FAILED, ORDER_SUCCEEDED};
use keycore_wire::{AcmeText, KeyLabel, PublicKeyReply, SpkiSha256};
use time::OffsetDateTime;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::Instant;

use super::attempt_timer::AttemptTimer;
use super::cluster::{self, OrderClaim};
use super::directory::DirectoryCache;
use super::dns::SequentialLock;
use super::error::AcmeError;
use super::failed_names::FailedNames;
use super::https::HttpsClient;
use super::order::{OrderFlow, VALIDATION_TIMEOUT};
use super::order_params::OrderParams;
use super::renewal::{self, RenewalSuggestion, Window};
use super::replacement::check_replacement;
use super::revoked::is_revoked;
use super::shared::Versions;
use super::site_key::{self, CertifiedKeyState};
use super::state::{Omission, Progress, SiteFiles};
use super::storage::{Storage, parse_chain};
use super::{MAX_CONCURRENT_ORDERS, Observed, fingerprint, on_blocking_thread, random_fraction};
use crate::certs::chain::Chain;
use crate::certs::history::History;
use crate::challenges::Challenges;
use crate::config::{AcmeSettings, AcmeUrl, ChallengeKind, HostPattern, SiteAcmeSettings};
use crate::metrics::AcmeMetrics;
use crate::signing::{CertificateKeys, SharedObjects};
use claim::ForeignClaim;
use key::Occasion;

/// Timeout for one attempt, from fetching the directory to storing the certificate.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);

/// An order that is still unfinished after this many consecutive attempts is abandoned.
const MAX_STALLED_ATTEMPTS: u32 = 3;

/// The same if the CA does not deliver a certificate that it may have issued. With the default
/// `retry`, these attempts take half an hour.
const MAX_DOWNLOAD_ATTEMPTS: u32 = 6;

/// The same if clients would refuse the chain. Unlike new orders, downloads count against no rate
/// limit. With the longest backoff, these attempts take two days.
const MAX_UNTRUSTED_DOWNLOADS: u32 = 8;

/// How often to check whether another proxy with the same directory has finished its order, or
/// whether the engines and the files have become usable.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How far the CA's clock may be ahead of this machine's.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);

/// Maximum size of a chain, in bytes of PEM and in certificates. Every full handshake sends it.
const MAX_CHAIN_SIZE: usize = 64 * 1024;
const MAX_CHAIN_LEN: usize = 10;

/// A site whose certificate is obtained through ACME.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcmeSite {
    /// Its name in logs and metrics.
    pub(super) name: Box<str>,
    /// Its name in the labels of keys, which is its first host.
    key_name: Box<str>,
    pub(super) kind: CertificateKind,
    /// The site's classical order, if this is the post-quantum one with `cert = "acme"`.
    classical: Option<Box<Self>>,
    hosts: Vec<HostPattern>,
    pub(super) names: ServerNames,
    overrides: SiteAcmeSettings,
    storage: Storage,
    /// The files of another site whose wildcard covers all hosts of this one.
    pub(super) wildcard: Option<SiteFiles>,
}

impl AcmeSite {
    /// Returns `None` if the hosts are not valid certificate names. Configuration validation
    /// prevents that.
    pub(crate) fn new(
        hosts: &[HostPattern],
        overrides: &SiteAcmeSettings,
        certificate: &Path,
    ) -> Option<Self> {
        let files = SiteFiles { certificate: certificate.to_owned() };
        Self::with_storage(hosts, overrides, Storage::Files(files))
    }

    /// A site of the cluster that this proxy has claimed.
    pub(super) fn from_claim(
        name: &str,
        overrides: &SiteAcmeSettings,
        claim: Arc<OrderClaim>,
    ) -> Option<Self> {
        Self::with_storage(&[name.parse().ok()?], overrides, Storage::Cluster(claim))
    }

    fn with_storage(
        hosts: &[HostPattern],
        overrides: &SiteAcmeSettings,
        storage: Storage,
    ) -> Option<Self> {
        // Let's Encrypt refuses an order with a name that its wildcard covers.
        let is_covered = |host: &HostPattern| {
            hosts.iter().any(|it| it != host && name_covers(it.as_str(), host.as_str()))
        };
        let names = hosts.iter().filter(|host| !is_covered(host)).map(|it| it.as_str().parse());
        let names = names.collect::<Result<Vec<_>, _>>().ok()?;
        Some(Self {
            name: hosts.first()?.as_str().into(),
            key_name: hosts.first()?.as_str().into(),
            kind: CertificateKind::Classical,
            classical: None,
            hosts: hosts.to_vec(),
            names: ServerNames::new(names).ok()?,
            overrides: overrides.clone(),
            storage,
            wildcard: None,
        })
    }

    pub(super) fn with_kind(self, kind: CertificateKind) -> Self {
        Self { name: kind.subject(&self.key_name), kind, ..self }
    }

    /// Returns how long an attempt may wait for DNS records to propagate.
    pub(super) fn propagation_time(&self, settings: &AcmeSettings) -> Duration {
        let rounds = match (settings.can_update_dns(), settings.dns_sequential) {
            (false, _) => 0,
            (true, false) => 1,
            (true, true) => u32::try_from(self.hosts.len()).unwrap_or(u32::MAX),
        };
        settings.dns_delay.saturating_add(settings.dns_timeout).saturating_mul(rounds)
    }

    /// Returns how many orders may take turns at `dns-program`, which makes each that much slower.
    fn orders_per_dns_queue(&self, settings: &AcmeSettings) -> u32 {
        if self.uses_dns(settings) && settings.dns_program.is_some() && !settings.dns_sequential {
            u32::try_from(MAX_CONCURRENT_ORDERS).unwrap_or(u32::MAX)
        } else {
            1
        }
    }

    fn uses_dns(&self, settings: &AcmeSettings) -> bool {
        settings.challenge() == ChallengeKind::Dns01
            || self.hosts.iter().any(|host| host.as_str().starts_with('*'))
    }

    /// Returns the usual label of a new key of the site.
    pub(super) fn key_label(&self, settings: &AcmeSettings) -> Result<KeyLabel, AcmeError> {
        site_key::label(&self.key_name, site_key::new_algorithm(settings))
    }

    /// Returns the certificate that the site has, if it covers all hosts of the site.
    pub(super) async fn certificate(&self) -> Option<Chain> {
        self.stored_certificate().await.filter(|chain| self.is_covered_by(chain))
    }

    async fn stored_certificate(&self) -> Option<Chain> {
        self.storage.run(|storage| Ok(storage.certificate())).await.ok()?
    }

    async fn is_revoked(&self) -> bool {
        let read = |storage: &Storage| {
            Ok(matches!(storage, Storage::Files(it) if is_revoked(&it.certificate)))
        };
        self.storage.run(read).await.unwrap_or(false)
    }

    fn is_covered_by(&self, chain: &Chain) -> bool {
        self.hosts.iter().all(|host| chain.covers(host))
    }
}

/// The ACME client state that all sites' tasks share.
pub(super) struct AcmeClient {
    pub(super) settings: AcmeSettings,
    /// A digest of the file `acme.ca`, as `https` uses it.
    pub(super) ca_digest: Option<String>,
    pub(super) https: Arc<HttpsClient>,
    pub(super) directory: DirectoryCache,
    pub(super) keys: Arc<dyn CertificateKeys>,
    /// The store of the account's record, and of the shared certificates.
    pub(super) objects: Option<Arc<dyn SharedObjects>>,
    pub(super) shared_versions: Arc<Versions>,
    pub(super) challenges: Arc<Challenges>,
    pub(super) metrics: Arc<AcmeMetrics>,
    /// The permits for orders.
    pub(super) order_permits: Semaphore,
    /// No order starts before this time.
    pub(super) paused_until: std::sync::Mutex<Option<Instant>>,
    /// The permits for ARI requests.
    pub(super) ari_permits: Semaphore,
    /// Held while an account is looked up or registered, since an external account binding may be
    /// valid only once.
    pub(super) registration_lock: Arc<Mutex<()>>,
    /// See [`SequentialLock`].
    pub(super) dns_sequential_lock: Arc<Mutex<()>>,
    /// The warnings about keys that have been logged.
    pub(super) key_warnings: Arc<Mutex<HashSet<String>>>,
    /// Timeout for one attempt, not counting DNS propagation.
    pub(super) attempt_timeout: Duration,
    pub(super) observed: watch::Sender<Observed>,
    pub(super) account_url: watch::Sender<Option<AcmeText>>,
}

/// The state that the orders of one attempt share.
struct Attempt<'a> {
    failed: FailedNames,
    dns_lock: SequentialLock<'a>,
}

/// When a site's next order is to be placed.
pub(super) struct NextOrder {
    /// Whether the site needs a certificate now. A backoff may still delay the order.
    pub(super) is_due: bool,
    pub(super) wait: Duration,
}

impl AcmeClient {
    /// Decides when to order. `progress` is updated if the operator has caused the order.
    pub(super) async fn next_order(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
        schedule: &mut Schedule,
    ) -> NextOrder {
        let is_revoked = site.is_revoked().await;
        self.metrics.set_revoked(&site.name, is_revoked);
        let due_in =
            if progress.is_forced || is_revoked || self.is_outdated(site, progress, schedule).await
            {
                // The limit on early orders guards against the CA, not against the operator.
                progress.early = 0;
                None
            } else {
                self.until_due(site, schedule).await
            };
        let skips_cooldown = due_in.is_none()
            && progress.failures == 0
            && progress.early < renewal::MAX_EARLY_ORDERS;
        let mut pause =
            if skips_cooldown { Duration::ZERO } else { progress.pause(SystemTime::now()) };
        // A dead name must not delay the others after a revocation, or the loss of their key.
        if progress.failures >= renewal::DEAD_NAME_FAILURES
            && let Some(chain) = site.stored_certificate().await
            && OffsetDateTime::now_utc() < renewal::subset_time(&chain)
            && self.is_ending(site, &chain, schedule).await
        {
            pause = pause.saturating_sub(renewal::DEAD_NAME_INTERVAL - renewal::MAX_BACKOFF);
        }
        let due_in = due_in.unwrap_or_default();
        NextOrder { is_due: due_in.is_zero(), wait: due_in.max(pause) }
    }

    /// Whether the certificate must be replaced because the CA, profile or key type has changed.
    async fn is_outdated(
        &self,
        site: &AcmeSite,
        progress: &Progress,
        schedule: &mut Schedule,
    ) -> bool {
        if schedule.has_applied_settings {
            return false;
        }
        let Some(chain) = site.certificate().await else { return false };
        let changed = changed_setting(&self.settings_of(site), &chain, progress);
        schedule.has_applied_settings = changed.is_none();
        if let Some(setting) = changed
            && schedule.reported_setting.replace(setting).is_none()
        {
            tracing::info!(site = &*site.name, setting, "a setting has changed: renewing early");
        }
        changed.is_some()
    }

    /// How long until the certificate is to be renewed; `None` if there is no certificate, or
    /// if its key is missing or may exist outside the engines.
    pub(super) async fn until_due(
        &self,
        site: &AcmeSite,
        schedule: &mut Schedule,
    ) -> Option<Duration> {
        let chain = site.certificate().await?;
        let keys = Arc::clone(&self.keys);
        let name = site.key_name.clone();
        let settings = self.settings.clone();
        let examine = move || {
            let state = site_key::certified_key_state(&*keys, &name, &settings, &chain);
            Ok((state, chain))
        };
        let Ok((state, chain)) = on_blocking_thread(examine).await else {
            return Some(RECHECK_INTERVAL);
        };
        let key = chain.spki_sha256();
        match state {
            Ok(CertifiedKeyState::Unconfined) => {
                if schedule.reported_key.replace(key) != Some(key) {
                    tracing::warn!(
                        site = &*site.name,
                        %key,
                        "the certificate's key is missing, imported or extractable: renewing early"
                    );
                }
                return None;
            }
            Ok(CertifiedKeyState::Replaced) => {
                if schedule.reported_key.replace(key) != Some(key) {
                    let site = &*site.name;
                    tracing::info!(site, %key, "the certificate's key was rotated: renewing early");
                }
                // The key still signs, so the order respects the pause after the previous one.
                return Some(Duration::ZERO);
            }
            // If no engine answers, the next call checks again.
            Ok(CertifiedKeyState::Usable) | Err(_) => {}
        }
        let renew_at = match schedule.suggested_window(self, site, &chain).await {
            Some(window) => {
                window.renewal_time(schedule.fraction, renewal::latest_renewal_time(&chain))
            }
            None => renewal::default_renewal_time(&chain, schedule.fraction),
        };
        let wait = renew_at - OffsetDateTime::now_utc();
        Some(Duration::try_from(wait).unwrap_or_default())
    }

    pub(super) async fn progress(&self, site: &AcmeSite) -> Progress {
        let order_params = OrderParams::new(&self.settings_of(site), &site.hosts);
        let fresh = Progress { order_params: Some(order_params.clone()), ..Progress::default() };
        let stored = site.storage.run(move |storage| Ok(storage.read(&order_params)));
        let mut progress = stored.await.unwrap_or(fresh);
        // The new settings may fix the failure, so they are tried at once.
        if self.has_failed_with_other_settings(&progress, &site.overrides) {
            progress.not_before = 0;
            // Proxies with different settings take turns at a site of the cluster, and must still
            // back off.
            if matches!(site.storage, Storage::Files(_)) {
                progress.failures = 0;
            }
        }
        progress
    }

    fn settings_of(&self, site: &AcmeSite) -> AcmeSettings {
        site.overrides.apply(&self.settings).for_kind(site.kind)
    }

    pub(super) fn has_failed_with_other_settings(
        &self,
        progress: &Progress,
        overrides: &SiteAcmeSettings,
    ) -> bool {
        !progress.failed_with.is_empty() && progress.failed_with != self.settings_digest(overrides)
    }

    /// Returns a digest of everything that is configured for a site's orders.
    fn settings_digest(&self, overrides: &SiteAcmeSettings) -> String {
        // Proxies with different directories have the same failures.
        let settings =
            AcmeSettings { state_dir: PathBuf::new(), ..overrides.apply(&self.settings) };
        let has_plain_listener = self.observed.borrow().has_plain_listener;
        fingerprint(format!("{settings:?} {:?} {has_plain_listener}", self.ca_digest).as_bytes())
    }

    /// Logs a warning about a key, unless it has been logged before.
    async fn warn_once(&self, warning: String) {
        if self.key_warnings.lock().await.insert(warning.clone()) {
            tracing::warn!("{warning}");
        }
    }

    /// Makes one attempt, with a timeout. The caller must hold the site's lock or claim.
    pub(super) async fn order_with_timeout(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
        schedule: &mut Schedule,
    ) -> Result<(), AcmeError> {
        let mut settings = self.settings_of(site);
        let timer = AttemptTimer::default();
        let lock = &self.dns_sequential_lock;
        let dns_lock = match site.kind {
            _ if !settings.dns_sequential || !site.uses_dns(&settings) => SequentialLock::Unused,
            CertificateKind::Classical => {
                SequentialLock::Held(Arc::new(Arc::clone(lock).lock_owned().await))
            }
            CertificateKind::PostQuantum => SequentialLock::PerRecord { lock, timer: &timer },
        };
        let started = SystemTime::now();
        let limit = self.attempt_timeout.saturating_add(site.propagation_time(&settings));
        let mut limit = limit.saturating_mul(site.orders_per_dns_queue(&settings));
        let at_risk = self.names_at_risk(site, schedule).await;
        let mut failed = FailedNames::default();
        if !at_risk.is_empty() {
            failed = FailedNames::collecting();
            // There are two orders, and each name may delay the first.
            let names = u32::try_from(site.names.as_slice().len()).unwrap_or(u32::MAX);
            limit = limit.saturating_mul(2).saturating_add(VALIDATION_TIMEOUT * names);
        }
        if progress.order.is_none() {
            progress.omission = None;
        }
        let mut attempt = Attempt { failed, dns_lock };
        let orders = async {
            let attempt = &mut attempt;
            match self.order_with_any_challenge(site, &mut settings, progress, attempt).await {
                Ok(chain) => Ok(chain),
                Err(error) => {
                    let subset =
                        self.order_subset(site, &settings, progress, &at_risk, attempt, error);
                    Box::pin(subset).await
                }
            }
        };
        let outcome = timer.timeout(limit, orders).await;
        let outcome = match (outcome, progress.omission.clone()) {
            (Ok(chain), Some(omission)) if !site.is_covered_by(&chain) => {
                Err(self.finish_subset(site, progress, started, &chain, omission))
            }
            (outcome, _) => outcome,
        };
        self.finish_attempt(site, progress, started, outcome).await
    }

    /// Records a certificate that lacks some names. Returns the failure of the attempt as a whole,
    /// whose backoff continues.
    fn finish_subset(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
        started: SystemTime,
        chain: &Chain,
        Omission { names, reason, retry_after }: Omission,
    ) -> AcmeError {
        self.metrics.record_attempt(&site.name, started, true);
        *progress =
            Progress { failures: progress.failures, ..self.after_issuance(progress, chain) };
        let cooldown = progress.pause(SystemTime::now());
        AcmeError::NamesOmitted { names, reason, retry_after: retry_after.max(Some(cooldown)) }
    }

    fn after_issuance(&self, progress: &Progress, chain: &Chain) -> Progress {
        let due_at_issuance =
            renewal::default_renewal_time(chain, 0.0) <= OffsetDateTime::now_utc();
        let lifetime = renewal::lifetime(chain);
        progress.succeeded(SystemTime::now(), lifetime, self.settings.retry, due_at_issuance)
    }

    /// Stores, counts and logs the outcome of an attempt.
    async fn finish_attempt(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
        started: SystemTime,
        outcome: Result<Chain, AcmeError>,
    ) -> Result<(), AcmeError> {
        let metrics_name = match site.storage {
            Storage::Files(_) => {
                self.metrics
                    .set_reason(&site.name, outcome.as_ref().err().map(ToString::to_string));
                self.metrics.set_success(&site.name, outcome.is_ok());
                site.name.clone()
            }
            // The gauge follows the stored sites, whichever proxy has ordered for them.
            Storage::Cluster(_) => site.kind.subject(cluster::METRICS_NAME),
        };
        self.metrics.record_attempt(&metrics_name, started, outcome.is_ok());
        let last_failure = progress.failure.take();
        self.record_outcome(site, progress, &outcome).await;
        match &outcome {
            Ok(chain) if site.kind == CertificateKind::PostQuantum => {
                let not_after = chain.not_after();
                tracing::info!(site = &*site.name, %not_after, "stored a post-quantum certificate");
            }
            Ok(chain) => tracing::info!(
                site = &*site.name,
                not_after = %chain.not_after(),
                "{ORDER_SUCCEEDED}"
            ),
            Err(error @ AcmeError::NamesOmitted { .. }) => {
                let retry_in = progress.pause(SystemTime::now()).as_secs();
                let site = &*site.name;
                tracing::error!(site, %error, retry_in, "the certificate lacks names");
            }
            // These attempts are repeated every few seconds.
            Err(AcmeError::Unprepared(_)) if progress.failure == last_failure => {}
            Err(error) => {
                let retry_in = progress.pause(SystemTime::now()).as_secs();
                let failures = progress.failures;
                let name = &*site.name;
                if site.kind == CertificateKind::PostQuantum {
                    let message = "the post-quantum order failed";
                    tracing::warn!(site = name, %error, failures, retry_in, "{message}");
                } else {
                    tracing::error!(site = name, %error, failures, retry_in, "{ORDER_FAILED}");
                }
            }
        }
        outcome.map(drop)
    }

    /// Updates `progress` with the outcome of an attempt, and stores it.
    async fn record_outcome(
        &self,
        site: &AcmeSite,
        progress: &mut Progress,
        outcome: &Result<Chain, AcmeError>,
    ) {
        match outcome {
            Ok(chain) => *progress = self.after_issuance(progress, chain),
            Err(failure @ AcmeError::Unprepared(_)) => {
                progress.failures = progress.failures.max(1);
                progress.failure = Some(failure.stored_text());
                progress.set_pause(SystemTime::now(), RECHECK_INTERVAL);
            }
            Err(failure) => {
                progress.failures = progress.failures.saturating_add(1);
                progress.failure = Some(failure.stored_text());
                progress.failed_with = self.settings_digest(&site.overrides);
                let current = site.stored_certificate().await;
                let valid = current.filter(|chain| chain.not_after() > OffsetDateTime::now_utc());
                let lifetime = valid.as_ref().map(renewal::lifetime);
                let base = self.first_backoff(site);
                let mut pause =
                    renewal::backoff(progress.failures, base, lifetime, failure.retry_after());
                if failure.is_failed_validation() {
                    let now = OffsetDateTime::now_utc();
                    let next_subset = valid.as_ref().map(renewal::subset_time);
                    pause =
                        pause.max(renewal::dead_name_pause(progress.failures, next_subset, now));
                }
                progress.set_pause(SystemTime::now(), pause);
                let is_withheld = progress.is_finalized && failure.is_inconclusive();
                if progress.order.is_some() && (is_withheld || failure.is_fatal_if_repeated()) {
                    progress.stalls = progress.stalls.saturating_add(1);
                    let limit =
                        if is_withheld { MAX_DOWNLOAD_ATTEMPTS } else { MAX_STALLED_ATTEMPTS };
                    if progress.stalls >= limit {
                        progress.abandon_order();
                    }
                }
                if site.kind == CertificateKind::PostQuantum {
                    self.spare_rate_limits(progress, failure);
                }
                progress.has_discarded_certificate = false;
            }
        }
        let was_unsaved = progress.is_unsaved;
        if let Err(error) = self.write(site, progress).await
            && !was_unsaved
        {
            tracing::warn!(site = &*site.name, %error, "can't save the state of an order");
        }
    }

    async fn write(&self, site: &AcmeSite, progress: &mut Progress) -> Result<(), AcmeError> {
        let copy = progress.clone();
        let written = site.storage.run(move |storage| storage.write(&copy)).await;
        progress.is_unsaved = written.is_err();
        written
    }

    /// Like [`Self::order`]. Unless a challenge is configured, each failed validation switches
    /// between TLS-ALPN-01 and HTTP-01. `settings` gets the one that was tried last.
    ///
    /// CAs limit failed validations. So only the first attempt tries both, and then counts twice
    /// for the backoff.
    async fn order_with_any_challenge(
        &self,
        site: &AcmeSite,
        settings: &mut AcmeSettings,
        progress: &mut Progress,
        attempt: &mut Attempt<'_>,
    ) -> Result<Chain, AcmeError> {
        if !settings.chooses_challenge() {
            return self.order(site, settings, progress, attempt).await;
        }
        if !self.observed.borrow().has_plain_listener {
            return self.order(site, settings, progress, attempt).await.map_err(
                |error| match error {
                    AcmeError::ValidationFailed { .. } if error.depends_on_challenge() => {
                        AcmeError::NoOtherChallenge(Box::new(error))
                    }
                    _ => error,
                },
            );
        }
        let mut is_repeated = false;
        loop {
            settings.challenge = progress.challenge;
            let error = match self.order(site, settings, progress, attempt).await {
                Ok(chain) => return Ok(chain),
                Err(error) => error,
            };
            let next = match settings.challenge() {
                ChallengeKind::Http01 => ChallengeKind::TlsAlpn01,
                _ => ChallengeKind::Http01,
            };
            if error.depends_on_challenge() {
                progress.challenge = Some(next);
            }
            if is_repeated || progress.failures > 0 || !error.depends_on_challenge() {
                progress.failures = progress.failures.saturating_add(is_repeated.into());
                return Err(error);
            }
            tracing::warn!(site = &*site.name, %error, next = next.name(),
                "trying another challenge");
            is_repeated = true;
        }
    }

    /// Orders a certificate for the names that `progress` does not omit, and returns it when it is
    /// stored.
    async fn order(
        &self,
        site: &AcmeSite,
        settings: &AcmeSettings,
        progress: &mut Progress,
        attempt: &mut Attempt<'_>,
    ) -> Result<Chain, AcmeError> {
        let failed = &mut attempt.failed;
        failed.clear();
        // Check first that progress can be stored. Otherwise an order or a key would be created and
        // then forgotten.
        self.write(site, progress).await?;
        if site.kind == CertificateKind::PostQuantum {
            self.refuse_device_key(site).await?;
        }
        let directory = settings.directory.to_string();
        let is_same_ca = progress.origin().map(|origin| origin.directory == directory);
        let account = self.open_account(is_same_ca == Some(true)).await?;

        let flow = OrderFlow {
            account: &account,
            keys: &self.keys,
            challenges: &self.challenges,
            settings,
            names: &site.names,
            dns_lock: &attempt.dns_lock,
        };
        if let Some(order_url) = progress.order() {
            let site = &site.as_ordered(progress);
            let flow = OrderFlow { names: &site.names, ..flow };
            tracing::info!(site = &*site.name, order = %order_url, "resuming an earlier order");
            let key = self.site_key(site, Occasion::Resumption).await?;
            match self.complete(site, &flow, &order_url, &key, progress, failed).await {
                Ok(chain) => return Ok(chain),
                Err(failure)
                    if site.kind == CertificateKind::PostQuantum
                        && progress.has_discarded_certificate =>
                {
                    return Err(failure);
                }
                // The operator's request resets the failures, and so starts a new order too.
                Err(AcmeError::Untrusted(_))
                    if progress.failures.is_multiple_of(MAX_UNTRUSTED_DOWNLOADS) =>
                {
                    progress.abandon_order();
                }
                // The order has failed permanently, but a new one may succeed.
                Err(failure) if progress.order.is_none() => {
                    tracing::info!(site = &*site.name, %failure, "abandoning the order for a new \
                        one");
                }
                Err(failure) => return Err(failure),
            }
            failed.clear();
        }
        let site = &site.as_ordered(progress);
        let flow = OrderFlow { names: &site.names, ..flow };
        let current = site.certificate().await;
        let occasion = if progress.failures > 0 { Occasion::Retry } else { Occasion::FirstAttempt };
        let key = self.site_key(site, occasion).await?;
        let replaces = account.directory().renewal_info().ok().flatten().and(current.as_ref());
        let replaces =
            replaces.filter(|_| is_same_ca != Some(false)).and_then(renewal::certificate_id);
        let order_url = flow.begin(replaces.as_deref()).await?;
        progress.order = Some(order_url.to_string());
        self.write(site, progress).await?;
        self.share_order(site, progress).await;
        self.complete(site, &flow, &order_url, &key, progress, failed).await
    }

    /// Drives an order until its certificate is stored. Abandons it if it can no longer succeed.
    async fn complete(
        &self,
        site: &AcmeSite,
        flow: &OrderFlow<'_>,
        url: &AcmeUrl,
        key: &PublicKeyReply,
        progress: &mut Progress,
        failed: &mut FailedNames,
    ) -> Result<Chain, AcmeError> {
        let steps = async {
            let order = flow.authorize(url, failed).await?;
            if !std::mem::replace(&mut progress.is_finalized, true) {
                progress.stalls = 0;
                self.write(site, progress).await?;
                self.share_order(site, progress).await;
            }
            if let Err(failure) = flow.finalize(url, &order, key).await {
                // A lagging replica may still show a finalized order as ready.
                progress.is_finalized = failure.may_be_lag()
                    || failure.is("orderNotReady")
                    || !failure.is_fatal_for_order();
                return Err(failure);
            }
            self.install(site, flow.download(url, order).await?, key.spki.clone()).await
        };
        steps.await.inspect_err(|failure| {
            if failure.is_fatal_for_order() && !(progress.is_finalized && failure.is_inconclusive())
            {
                progress.abandon_order();
            }
        })
    }

    /// Checks a chain for the public key `spki`, and stores it.
    async fn install(
        &self,
        site: &AcmeSite,
        chain: Bytes,
        spki: Vec<u8>,
    ) -> Result<Chain, AcmeError> {
        let hosts = site.hosts.clone();
        if chain.len() > MAX_CHAIN_SIZE {
            return Err(AcmeError::Malformed("its chain of certificates is longer than 64 KiB"));
        }
        if site.kind == CertificateKind::PostQuantum {
            // Only clients can judge its proof, so it is not compared with its predecessor.
            let install = move |storage: &Storage| {
                let chain = Chain::from_pem(&chain, Path::new("its chain"))?;
                check_ordered(&chain, &spki, &hosts)?;
                storage.install_post_quantum(&chain).map(|()| chain)
            };
            return site.storage.run(install).await;
        }
        let protected = Arc::clone(&self.observed.borrow().foreign_files);
        let history = History::new(&self.settings.state_dir);
        let keys = Arc::clone(&self.keys);
        let lacks_key = self.observed.borrow().without_key.contains(&site.name);
        let install = move |storage: &Storage| {
            let certificates = sort_chain(&chain, &spki)?;
            let chain = check_issued(&certificates, &spki, &hosts)?;
            let current = storage.certificate();
            // The proxy was killed between storing the certificate and the order's state.
            if current.as_ref().is_some_and(|current| current.leaf() == chain.leaf()) {
                return Err(AcmeError::AlreadyInstalled);
            }
            if let Some(current) = current.filter(|_| !lacks_key) {
                check_replacement(&chain, &current, &history, &*keys)?;
            }
            storage.install(certificates, &protected).map(|()| chain)
        };
        site.storage.run(install).await
    }
}

/// Returns the `hosts` that a site's certificate lacks; none if it has no certificate.
pub(super) fn missing_names(certificate: Option<&Chain>, hosts: &[HostPattern]) -> Vec<Box<str>> {
    let Some(chain) = certificate else { return Vec::new() };
    hosts.iter().filter(|host| !chain.covers(host)).map(|host| host.as_str().into()).collect()
}

/// Checks that the CA has issued what was ordered.
pub(super) fn check_issued(
    certificates: &[Vec<u8>],
    spki: &[u8],
    hosts: &[HostPattern],
) -> Result<Chain, AcmeError> {
    let chain = parse_chain(certificates)?;
    check_ordered(&chain, spki, hosts).map(|()| chain)
}

fn check_ordered(chain: &Chain, spki: &[u8], hosts: &[HostPattern]) -> Result<(), AcmeError> {
    if chain.spki().as_ref() != spki {
        return Err(AcmeError::KeyMismatch);
    }
    let from = chain.not_before();
    let until = chain.not_after();
    let now = OffsetDateTime::now_utc();
    if from > now + MAX_CLOCK_SKEW || until <= now {
        return Err(AcmeError::NotValidNow { from, until });
    }
    match hosts.iter().find(|host| !chain.covers(host)) {
        Some(host) => Err(AcmeError::NameMismatch(host.to_string())),
        None => Ok(()),
    }
}

/// Returns the first setting that differs from those with which `chain` was ordered. A certificate
/// of unknown origin, such as one that the operator has provided, is kept until it is due.
pub(super) fn changed_setting(
    settings: &AcmeSettings,
    chain: &Chain,
    progress: &Progress,
) -> Option<&'static str> {
    let origin = progress.origin()?;
    if origin.directory != settings.directory.to_string() {
        Some("directory")
    } else if origin.profile != settings.profile {
        Some("profile")
    } else {
        (!site_key::has_accepted_type(settings, chain)).then_some("key-type")
    }
}

/// Returns the CA's chain in DER, in the order in which servers send it. Not all CAs
/// write it in that order (RFC 8555, section 7.4.2).
pub(super) fn sort_chain(chain: &[u8], spki: &[u8]) -> Result<Vec<Vec<u8>>, AcmeError> {
    let chain = hsm_certs::Certificate::from_pem(chain).map_err(AcmeError::Certificates)?;
    let certificates: Vec<_> = chain.chain().collect();
    let certificates =
        hsm_certs::sort_chain(&certificates, spki).map_err(AcmeError::Certificates)?;
    if certificates.len() > MAX_CHAIN_LEN {
        return Err(AcmeError::Malformed("its chain has more than ten certificates"));
    }
    Ok(certificates)
}

/// Decides when to renew the site's certificate.
pub(super) struct Schedule {
    /// The position in the renewal window at which to renew; randomized for each certificate.
    fraction: f64,
    /// The cached renewal information: the certificate's identifier, its window, and when the entry
    /// expires.
    window: Option<(String, Option<Window>, SystemTime)>,
    /// The explanation that was logged last.
    explanation: Option<String>,
    /// Whether the last ARI request failed.
    ari_failed: bool,
    /// The last key that was logged as the reason for an early renewal.
    reported_key: Option<SpkiSha256>,
    /// The setting that was logged as the reason for an early renewal.
    reported_setting: Option<&'static str>,
    /// Whether the site has had a certificate that matches this proxy's settings. A later one that
    /// does not came from a proxy with other settings, and replacing it would start a loop.
    pub(super) has_applied_settings: bool,
    foreign_claim: Option<ForeignClaim>,
}

impl Schedule {
    pub(super) fn new() -> Self {
        Self {
            fraction: random_fraction(),
            window: None,
            explanation: None,
            ari_failed: false,
            reported_key: None,
            reported_setting: None,
            has_applied_settings: false,
            foreign_claim: None,
        }
    }

    /// Creates a deterministic schedule, so that all proxies compute the same time for this name.
    pub(super) fn for_name(name: &str) -> Self {
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, name.as_bytes());
        let prefix = hash.as_ref().first_chunk().map_or(0, |bytes| u16::from_be_bytes(*bytes));
        Self { fraction: f64::from(prefix) / 65_536.0, ..Self::new() }
    }

    /// Returns the CA's renewal window for the certificate, from the cache or by fetching it.
    async fn suggested_window(
        &mut self,
        client: &AcmeClient,
        site: &AcmeSite,
        chain: &Chain,
    ) -> Option<Window> {
        let id = renewal::certificate_id(chain)?;
        let now = SystemTime::now();
        let cached = self.window.take().filter(|(cached_id, ..)| *cached_id == id);
        if let Some((_, window, _)) = cached.clone().filter(|(.., until)| now < *until) {
            self.window = cached;
            return window;
        }
        let fetch = async {
            let _permit = client.ari_permits.acquire().await;
            let directory = client.directory.get(&client.https, &client.settings.directory).await?;
            Window::fetch(&client.https, &directory, &id).await
        };
        let last = cached.and_then(|(_, window, _)| window);
        let outcome = fetch.await;
        // The CA may not know the certificate, for example one that the operator has provided.
        let is_unknown =
            |error: &AcmeError| matches!(error.status().map(u16::from), Some(400 | 404));
        let directory = &client.settings.directory;
        let failure = outcome.as_ref().err().filter(|error| !is_unknown(error));
        let failure = failure.map(|error| renewal::ari_warning(directory, error));
        client.metrics.record_ari(&directory.to_string(), failure, now);
        let failed_before = std::mem::replace(&mut self.ari_failed, outcome.is_err());
        let (window, ttl) = match outcome {
            Ok(Some(RenewalSuggestion { window, ttl, explanation })) => {
                self.log_explanation(site, explanation);
                (Some(window), ttl)
            }
            Ok(None) => (None, renewal::DEFAULT_ARI_INTERVAL),
            Err(error) => {
                // Logged once, since the CA is asked again every hour.
                if !failed_before {
                    tracing::warn!(
                        site = &*site.name, %error,
                        "the CA provides no renewal information"
                    );
                }
                let retry_after = error.retry_after().unwrap_or_default();
                (
                    last,
                    retry_after.clamp(
                        renewal::DEFAULT_ARI_INTERVAL / 6,
                        renewal::DEFAULT_ARI_INTERVAL * 4,
                    ),
                )
            }
        };
        // Add jitter, so that the sites' requests spread out over time.
        let ttl = ttl.mul_f64(1.0 + random_fraction() / 10.0);
        self.window = Some((id, window, now + ttl));
        window
    }

    /// Logs the page on which the CA explains its window (RFC 9773, section 4.2), once.
    fn log_explanation(&mut self, site: &AcmeSite, explanation: Option<String>) {
        if let Some(page) = &explanation
            && self.explanation != explanation
        {
            tracing::warn!(
                site = &*site.name,
                page,
                "the CA provides an explanation of the renewal window"
            );
        }
        self.explanation = explanation;
    }
}
