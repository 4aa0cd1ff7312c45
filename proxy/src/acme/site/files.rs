//! The renewal loop of a site whose certificate is in `acme.state-dir`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use keycore_files::FileStamp;
use keycore_wire::GivenLabel;
use tokio::time::{sleep, timeout};

use super::{
    AcmeClient, AcmeSite, NextOrder, RECHECK_INTERVAL, Schedule, missing_names, post_quantum,
};
use crate::acme::error::AcmeError;
use crate::acme::order_params::OrderParams;
use crate::acme::shared::Entry;
use crate::acme::state::{Progress, SiteFiles};
use crate::acme::storage::Storage;
use crate::acme::{adoption, file_poll_interval, random_fraction};
use crate::certs::retained::RetainedChain;

/// Maximum time between checks of the system clock, which may be adjusted.
const MAX_SLEEP: Duration = Duration::from_secs(900);

/// The inputs whose change ends a site's sleep.
#[derive(PartialEq)]
struct Triggers {
    /// `None` if the file system does not respond.
    files: Option<[Option<FileStamp>; 2]>,
    /// The same for the site whose wildcard covers this one.
    wildcard: Option<[Option<FileStamp>; 2]>,
    /// The version of the object that the proxies share.
    shared: Option<u64>,
    lacks_key: bool,
    has_rotated_key: bool,
    has_plain_listener: bool,
}

impl AcmeClient {
    /// Stores the interim certificates of a new or edited site, which may then need no order.
    pub(in crate::acme) async fn adopt(&self, site: &AcmeSite, interim: Vec<RetainedChain>) {
        let Storage::Files(files) = &site.storage else { return };
        if interim.is_empty() {
            return;
        }
        let hosts = site.hosts.clone();
        let order_params = OrderParams::new(&self.settings_of(site), &hosts);
        let protected = Arc::clone(&self.observed.borrow().foreign_files);
        let adopt = move |files: &SiteFiles| {
            adoption::adopt(files, &interim, &hosts, &order_params, &protected)
        };
        let site = &*site.name;
        match files.run(adopt).await {
            Ok(true) => tracing::info!(site, "using a stored certificate that has all its names"),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(site, %error, "can't store the site's earlier certificate");
            }
        }
    }

    /// Orders and renews the site's certificate, until the task is aborted.
    pub(in crate::acme) async fn renew_loop(self: Arc<Self>, site: AcmeSite) {
        let Storage::Files(files) = &site.storage else { return };
        let label = self.shared_certificate(&site).map(|shared| shared.label);
        let mut schedule = Schedule::new();
        // The state after the last attempt, in case the progress file can't be written or read.
        let mut cached = Progress::default();
        let mut outage = None;
        let mut has_recovered = false;
        loop {
            self.classical_settled(&site).await;
            let triggers = self.triggers(&site, files, label.as_ref()).await;
            if follows_wildcard(&site, files).await {
                self.metrics.clear_failure(&site.name);
                let _ = timeout(MAX_SLEEP, self.changed(&site, files, &triggers)).await;
                continue;
            }
            let mut progress = self.progress(&site).await;
            progress.merge(&cached);
            // Another proxy may have received a `Retry-After` since.
            if std::mem::take(&mut has_recovered)
                && outage.take().is_some()
                && progress.not_before == cached.not_before
            {
                progress.not_before = 0;
            }
            if take_request(files, &mut progress).await {
                cached.clear_failures();
            }
            // If the object can't be read, an attempt reports that.
            let shared = self.exchange(&site, files, &mut progress).await;
            let needs_exchange = shared.is_err() || self.metrics.is_sharing_failing(&site.name);
            let max_sleep = if needs_exchange { self.settings.retry } else { MAX_SLEEP };
            let entry = shared.as_ref().cloned().unwrap_or_default();
            let is_inherited = self.inherit_backoff(&site, &entry, &mut progress).await;
            let NextOrder { is_due, wait } =
                self.next_order(&site, &mut progress, &mut schedule).await;
            let claim_wait = self.claim_wait(&entry, &progress, &mut schedule);
            let wait = wait.max(claim_wait);
            // `check` reads the failure from the file, and `renew` waits for its request there.
            if is_due && (is_inherited || (progress.is_forced && !claim_wait.is_zero())) {
                self.save(&site, files, &mut progress).await;
            }
            self.metrics.set_next_attempt(&site.name, SystemTime::now() + wait);
            if !is_due {
                // Another proxy has succeeded, or the reason for the order is gone.
                self.metrics.clear_failure(&site.name);
                if progress.failures > 0 || progress.failure.is_some() || progress.is_unsaved {
                    self.save_without_failures(&site, files, &mut progress).await;
                    cached.clone_from(&progress);
                }
            } else if progress.failures > 0 {
                self.metrics.set_reason(&site.name, progress.failure.clone());
                self.metrics.set_success(&site.name, false);
                let missing = missing_names(site.stored_certificate().await.as_ref(), &site.hosts);
                self.metrics.set_missing_names(&site.name, missing);
            }
            if !wait.is_zero() {
                let changed = self.changed(&site, files, &triggers);
                let failure = outage.as_ref().filter(|_| is_due && progress.failures > 0);
                has_recovered = tokio::select! {
                    _ = timeout(wait.min(max_sleep).min(MAX_SLEEP), changed) => false,
                    () = Box::pin(self.outage_ended(&site, failure)) => true,
                };
                continue;
            }
            let Some(permit) = self.order_permit().await else { return };
            if !self.is_classical_settled(&site).await {
                continue;
            }
            let failure = self.attempt(&site, shared, &mut progress, &mut schedule).await;
            drop(permit);
            outage = match failure {
                Some(failure) => self.is_outage(&site, &failure).await.then_some(failure),
                None => None,
            };
            cached = progress;
        }
    }

    /// Orders a certificate, unless another proxy is doing so or just did. `shared` is the object
    /// on which that decision rests. Returns the failure that has started a backoff, if any.
    pub(in crate::acme) async fn attempt(
        &self,
        site: &AcmeSite,
        shared: Result<Entry, AcmeError>,
        progress: &mut Progress,
        schedule: &mut Schedule,
    ) -> Option<AcmeError> {
        let Storage::Files(files) = &site.storage else { return None };
        let _lock = match files.run(SiteFiles::lock).await {
            Ok(Some(lock)) => lock,
            Ok(None) => {
                tracing::debug!(site = &*site.name, "another process is ordering the certificate");
                sleep(RECHECK_INTERVAL).await;
                return None;
            }
            Err(failure) => {
                self.fail_unprepared(site, progress, failure).await;
                return None;
            }
        };
        // Another proxy may have renewed it before the lock was free.
        let stored = self.progress(site).await;
        if stored.issued > progress.issued {
            *progress = stored;
        }
        if !self.next_order(site, progress, schedule).await.is_due {
            return None;
        }
        // A certificate that can't be stored would still count against the CA's rate limits.
        let has_space = files.run(SiteFiles::check_space).await;
        if let Err(failure) = has_space.and(self.https.tls().await) {
            self.fail_unprepared(site, progress, failure).await;
            return None;
        }
        let shared = match shared {
            Ok(shared) => shared,
            Err(failure) => {
                return self
                    .finish_attempt(site, progress, SystemTime::now(), Err(failure))
                    .await
                    .err();
            }
        };
        let failure = self.order_with_claim(site, &shared, progress, schedule).await?.err();
        if failure.is_none() {
            (schedule.fraction, schedule.window) = (random_fraction(), None);
            schedule.has_applied_settings = true;
        }
        failure
    }

    async fn fail_unprepared(&self, site: &AcmeSite, progress: &mut Progress, failure: AcmeError) {
        let failure = AcmeError::Unprepared(Box::new(failure));
        // It is counted and logged there.
        let _ = self.finish_attempt(site, progress, SystemTime::now(), Err(failure)).await;
    }

    /// Stores the state of a site that needs no order, so that `check` reports no old failure.
    async fn save_without_failures(
        &self,
        site: &AcmeSite,
        files: &SiteFiles,
        progress: &mut Progress,
    ) {
        if progress.failures > 0 || progress.failure.is_some() {
            progress.clear_failures();
        }
        self.save(site, files, progress).await;
    }

    async fn save(&self, site: &AcmeSite, files: &SiteFiles, progress: &mut Progress) {
        if let Ok(Some(_lock)) = files.run(SiteFiles::lock).await
            && let Err(error) = self.write(site, progress).await
        {
            tracing::debug!(site = &*site.name, %error, "can't save the state of an order");
        }
    }

    async fn triggers(
        &self,
        site: &AcmeSite,
        files: &SiteFiles,
        label: Option<&GivenLabel>,
    ) -> Triggers {
        let files = files.run(|files| Ok(files.stamps())).await.ok();
        let wildcard = match &site.wildcard {
            Some(source) => source.run(|source| Ok(source.stamps())).await.ok(),
            None => None,
        };
        let observed = self.observed.borrow();
        Triggers {
            files,
            wildcard,
            shared: label.and_then(|label| self.shared_versions.get(label)),
            lacks_key: observed.without_key.contains(&site.name),
            has_rotated_key: observed.with_rotated_key.contains(&site.name),
            has_plain_listener: observed.has_plain_listener,
        }
    }

    /// Returns when the site's triggers differ from `before`.
    async fn changed(&self, site: &AcmeSite, files: &SiteFiles, before: &Triggers) {
        let label = self.shared_certificate(site).map(|shared| shared.label);
        loop {
            let interval = file_poll_interval(self.observed.borrow().site_count);
            sleep(interval).await;
            if self.triggers(site, files, label.as_ref()).await != *before {
                return;
            }
        }
    }
}

/// Updates the site's copy of another site's wildcard certificate. Returns whether it has one.
async fn follows_wildcard(site: &AcmeSite, files: &SiteFiles) -> bool {
    let Some(source) = site.wildcard.clone() else { return false };
    let hosts = site.hosts.clone();
    let followed = match &site.classical {
        Some(classical) => post_quantum::follow_wildcard(classical, files, source).await,
        None => files.run(move |files| adoption::follow(files, &source, &hosts)).await,
    };
    followed.unwrap_or_else(|error| {
        tracing::warn!(site = &*site.name, %error, "can't copy the wildcard certificate");
        true
    })
}

/// Accepts a new request of `hsm-proxy renew`, or removes the file of one that `progress` has.
/// Returns whether there was a new one.
async fn take_request(files: &SiteFiles, progress: &mut Progress) -> bool {
    let accepted = progress.request.clone();
    let take = move |files: &SiteFiles| {
        let request = files.request();
        if request.is_some() && request == accepted {
            // If the file remains, its id shows that it is not a new request.
            let _ = std::fs::remove_file(files.request_file());
            return Ok(None);
        }
        Ok(request)
    };
    let Ok(Some(request)) = files.run(take).await else { return false };
    progress.accept(request);
    true
}
