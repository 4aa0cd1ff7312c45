//! The rules that keep a site's post-quantum order from harming its classical one.
//!
//! Both orders share an account, and so the CA's rate limits. The post-quantum order therefore
//! waits for the classical one, and backs off further.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use hsm_certs::CertificateKind;
use keycore_sync::lock;
use time::OffsetDateTime;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};

use super::{AcmeClient, AcmeSite};
use crate::acme::adoption::is_wildcard_copy;
use crate::acme::directory::DirectoryCache;
use crate::acme::error::AcmeError;
use crate::acme::https::HttpsClient;
use crate::acme::order_params::OrderParams;
use crate::acme::state::{Progress, SiteFiles};
use crate::acme::storage::Storage;
use crate::acme::{
    MAX_CONCURRENT_ARI_REQUESTS, file_poll_interval, on_blocking_thread, site_key, with_file,
};
use crate::certs::chain::Chain;

// These are multiples of `acme.retry`, which is a minute by default.

/// The first backoff: 15 minutes. Let's Encrypt allows five failed validations an hour.
const RETRY_FACTOR: u32 = 15;

/// The pause of all post-quantum orders after the CA has reported a rate limit: an hour.
const RATE_LIMIT_FACTOR: u32 = 60;

/// The pause after a certificate that was issued, but not stored: two days. Let's Encrypt allows
/// another certificate for the same names every 34 hours.
const DISCARD_FACTOR: u32 = 2 * 24 * 60;

impl AcmeSite {
    /// Returns the order of this site's post-quantum certificate, which is stored in `files`.
    /// `wildcard` has that of the site in [`Self::wildcard`].
    pub(in crate::acme) fn post_quantum(
        &self,
        files: SiteFiles,
        wildcard: Option<SiteFiles>,
    ) -> Self {
        Self {
            storage: Storage::Files(files),
            wildcard,
            classical: Some(Box::new(self.clone())),
            ..self.clone().with_kind(CertificateKind::PostQuantum)
        }
    }
}

impl AcmeClient {
    /// Returns the client for post-quantum orders. It shares the account, but not the permits, so
    /// that orders which hang delay no classical one.
    pub(in crate::acme) fn for_post_quantum(&self) -> Self {
        Self {
            settings: self.settings.clone(),
            ca_digest: self.ca_digest.clone(),
            https: Arc::new(HttpsClient::from_settings(&self.settings).with_properties()),
            directory: DirectoryCache::default(),
            keys: Arc::clone(&self.keys),
            objects: self.objects.clone(),
            shared_versions: Arc::clone(&self.shared_versions),
            challenges: Arc::clone(&self.challenges),
            metrics: Arc::clone(&self.metrics),
            order_permits: Semaphore::new(1),
            paused_until: std::sync::Mutex::default(),
            ari_permits: Semaphore::new(MAX_CONCURRENT_ARI_REQUESTS),
            registration_lock: Arc::clone(&self.registration_lock),
            dns_sequential_lock: Arc::clone(&self.dns_sequential_lock),
            key_warnings: Arc::clone(&self.key_warnings),
            attempt_timeout: self.attempt_timeout,
            observed: self.observed.clone(),
            account_url: self.account_url.clone(),
        }
    }

    /// Waits until an order may start.
    pub(in crate::acme) async fn order_permit(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.order_permits.acquire().await.ok()?;
        let paused_until = *lock(&self.paused_until);
        if let Some(time) = paused_until {
            sleep_until(time).await;
        }
        Some(permit)
    }

    /// Returns the first delay after a failed order.
    pub(super) fn first_backoff(&self, site: &AcmeSite) -> Duration {
        match site.kind {
            CertificateKind::Classical => self.settings.retry,
            CertificateKind::PostQuantum => self.settings.retry.saturating_mul(RETRY_FACTOR),
        }
    }

    /// Leaves the CA's limits to the classical orders, after a post-quantum one has failed.
    pub(super) fn spare_rate_limits(&self, progress: &mut Progress, failure: &AcmeError) {
        let retry = self.settings.retry;
        if failure.is("rateLimited") {
            let pause = retry.saturating_mul(RATE_LIMIT_FACTOR);
            *lock(&self.paused_until) = Instant::now().checked_add(pause);
        }
        if progress.has_discarded_certificate {
            // Otherwise any edit of `[acme]` would end the pause.
            progress.failed_with.clear();
            let now = std::time::SystemTime::now();
            progress.set_pause(now, progress.pause(now).max(retry.saturating_mul(DISCARD_FACTOR)));
        }
    }

    /// Whether the site's classical certificate is valid, and not being ordered. Always true for
    /// the classical order itself.
    pub(super) async fn is_classical_settled(&self, site: &AcmeSite) -> bool {
        let Some(classical) = &site.classical else { return true };
        let params = OrderParams::new(&self.settings_of(classical), &classical.hosts);
        let read = move |storage: &Storage| Ok(storage.read(&params).is_settled());
        let is_valid = |chain: Chain| chain.not_after() > OffsetDateTime::now_utc();
        classical.storage.run(read).await.unwrap_or(false)
            && classical.certificate().await.is_some_and(is_valid)
    }

    pub(super) async fn classical_settled(&self, site: &AcmeSite) {
        while !self.is_classical_settled(site).await {
            let interval = file_poll_interval(self.observed.borrow().site_count);
            sleep(interval).await;
        }
    }

    /// Fails if the site's classical key is in a device. A second key in software would weaken it.
    pub(super) async fn refuse_device_key(&self, site: &AcmeSite) -> Result<(), AcmeError> {
        let keys = Arc::clone(&self.keys);
        let name = site.key_name.clone();
        let settings = site.overrides.apply(&self.settings);
        on_blocking_thread(move || {
            let choice = site_key::choose(&*keys, &name, &settings, None)?;
            let mut candidates = [choice.preferred].into_iter().chain(choice.fallback);
            if candidates.any(|key| key.is_in_device()) {
                return Err(AcmeError::KeyInDevice);
            }
            Ok(())
        })
        .await
    }
}

/// Returns whether the classical certificate is a copy of another site's wildcard. If so, copies
/// that site's post-quantum certificate too, because an order would publish this site's names.
pub(super) async fn follow_wildcard(
    classical: &AcmeSite,
    files: &SiteFiles,
    source: SiteFiles,
) -> Result<bool, AcmeError> {
    let Storage::Files(classical_files) = classical.storage.clone() else { return Ok(false) };
    let hosts = classical.hosts.clone();
    let own = files.clone();
    with_file(&files.certificate, move || {
        if !is_wildcard_copy(&classical_files, &hosts) {
            return Ok(false);
        }
        let load = |files: &SiteFiles| {
            let chain = Chain::load(&files.certificate).ok()?;
            (chain.not_after() > OffsetDateTime::now_utc()).then(|| chain.to_pem())
        };
        match load(&source) {
            Some(pem) if load(&own).as_ref() != Some(&pem) => {
                if let Some(_lock) = own.lock()? {
                    own.install(&pem)?;
                }
            }
            Some(_) => {}
            None => drop(fs::remove_file(&own.certificate)),
        }
        Ok(true)
    })
    .await
}
