//! Lets one proxy order for all that share a certificate.
//!
//! A claim only saves orders, so it never blocks one: it expires with its holder, and a proxy that
//! can't write it orders anyway. As in Kubernetes' leader election, each proxy times a claim by its
//! own clock.

use std::time::{Duration, SystemTime};

use hsm_certs::CertificateKind;
use tokio::time::{Instant, sleep};

use super::{AcmeClient, AcmeSite, Schedule};
use crate::acme::cluster::{HEARTBEAT_INTERVAL, LEASE_DURATION};
use crate::acme::error::AcmeError;
use crate::acme::shared::{Entry, SharedCertificate};
use crate::acme::state::Progress;
use crate::acme::{fingerprint, on_blocking_thread, random_fraction};

/// How long a proxy waits for one claim, as a multiple of `acme.retry`: ten minutes by default.
const MAX_WAIT_FACTOR: u32 = 10;

/// Another proxy's claim, as this one has seen it.
pub(super) struct ForeignClaim {
    id: String,
    version: u64,
    first_seen: Instant,
    last_change: Instant,
}

impl AcmeClient {
    /// Returns how long to leave the order to the proxy that has claimed `entry`.
    pub(super) fn claim_wait(
        &self,
        entry: &Entry,
        progress: &Progress,
        schedule: &mut Schedule,
    ) -> Duration {
        // A claim of this proxy remains from before a restart or a reload.
        let foreign = entry.state.progress.claim.as_ref();
        let Some(id) = foreign.filter(|id| progress.claim.as_ref() != Some(id)) else {
            return Duration::ZERO;
        };
        let now = Instant::now();
        schedule.foreign_claim.take_if(|known| known.id != *id);
        let known = schedule.foreign_claim.get_or_insert_with(|| ForeignClaim {
            id: id.clone(),
            version: entry.version,
            first_seen: now,
            last_change: now,
        });
        if known.version != entry.version {
            known.version = entry.version;
            known.last_change = now;
        }
        let limit = self.settings.retry.saturating_mul(MAX_WAIT_FACTOR).max(2 * LEASE_DURATION);
        let until_expiry = LEASE_DURATION.saturating_sub(now - known.last_change);
        until_expiry.min(limit.saturating_sub(now - known.first_seen))
    }

    /// Continues the backoff of another proxy's failed order, because the CA counts the failures of
    /// all proxies together. Returns whether `progress` has changed.
    pub(super) async fn inherit_backoff(
        &self,
        site: &AcmeSite,
        entry: &Entry,
        progress: &mut Progress,
    ) -> bool {
        let shared = &entry.state.progress;
        let applies = !progress.is_forced
            && shared.failures > progress.failures
            && !shared.pause(SystemTime::now()).is_zero()
            && !self.has_failed_with_other_settings(shared, &site.overrides);
        if !applies {
            return false;
        }
        progress.copy_backoff(shared);
        // Another proxy's clock must not make the certificate expire.
        let now = SystemTime::now();
        if let Some(chain) = site.stored_certificate().await
            && let Ok(left) = SystemTime::from(chain.not_after()).duration_since(now)
        {
            progress.set_pause(now, shared.pause(now).min(left / 2));
        }
        true
    }

    /// Claims the order, and makes one attempt. Returns `None` if another proxy has changed the
    /// object since `seen` was read.
    pub(super) async fn order_with_claim(
        &self,
        site: &AcmeSite,
        seen: &Entry,
        progress: &mut Progress,
        schedule: &mut Schedule,
    ) -> Option<Result<(), AcmeError>> {
        let Some(shared) = self.shared_certificate(site) else {
            return Some(self.order_with_timeout(site, progress, schedule).await);
        };
        let id =
            fingerprint(&[random_fraction(), random_fraction()].map(f64::to_be_bytes).concat());
        let version = seen.version;
        let claim = Some(id.clone());
        let take = move |entry: &mut Entry| {
            entry.state.progress.claim.clone_from(&claim);
            entry.version == version
        };
        match modify(&shared, take).await {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) => self.report_sharing(site, Err(error)),
        }
        progress.claim = Some(id.clone());
        // The CA may have issued its certificate already.
        if seen.state.progress.order.is_some() {
            progress.copy_order(&seen.state.progress);
        }
        let issued = progress.issued;
        let heartbeat = async {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                // The release reports a lasting failure.
                let _ = modify_own(&shared, &id, |_| {}).await;
            }
        };
        let outcome = tokio::select! {
            outcome = self.order_with_timeout(site, progress, schedule) => outcome,
            never = heartbeat => never,
        };
        let mut released = Ok(true);
        let result = shared_result(site, progress, &outcome);
        if progress.issued > issued
            && let Some(chain) = site.stored_certificate().await
        {
            // The certificate is the latest one, even if another proxy has taken the claim over.
            let result = result.clone();
            let publish = move |entry: &mut Entry| {
                entry.set_certificate(&chain, &result);
                entry.state.progress.copy_backoff(&result);
                true
            };
            released = modify(&shared, publish).await;
        }
        let release = move |shared: &mut Progress| {
            shared.copy_order(&result);
            shared.copy_backoff(&result);
            shared.claim = None;
        };
        let released = released.and(modify_own(&shared, &id, release).await);
        self.report_sharing(site, released.map(drop));
        Some(outcome)
    }

    /// Stores the state of this proxy's order, so that another one can resume it.
    pub(super) async fn share_order(&self, site: &AcmeSite, progress: &Progress) {
        if let Some(id) = &progress.claim
            && let Some(shared) = self.shared_certificate(site)
        {
            let own = progress.clone();
            // The release reports a lasting failure.
            let _ = modify_own(&shared, id, move |shared| shared.copy_order(&own)).await;
        }
    }
}

/// Returns the part of an attempt's result that applies to all proxies.
fn shared_result(
    site: &AcmeSite,
    progress: &Progress,
    outcome: &Result<(), AcmeError>,
) -> Progress {
    let mut shared = progress.clone();
    let Err(failure) = outcome else { return shared };
    if failure.is_verdict() || site.kind == CertificateKind::PostQuantum {
        // The others retry a little earlier, in case the cause is on this machine after all.
        let now = SystemTime::now();
        let pause = progress.pause(now).mul_f64(0.9);
        shared.set_pause(now, pause.max(failure.retry_after().unwrap_or_default()));
    } else {
        shared.clear_failures();
    }
    shared
}

/// Changes the shared progress, unless another proxy has taken over the claim `id`.
async fn modify_own(
    shared: &SharedCertificate,
    id: &str,
    change: impl Fn(&mut Progress) + Send + 'static,
) -> Result<bool, AcmeError> {
    let id = id.to_owned();
    modify(shared, move |entry| {
        let is_own = entry.state.progress.claim.as_ref() == Some(&id);
        change(&mut entry.state.progress);
        is_own
    })
    .await
}

async fn modify(
    shared: &SharedCertificate,
    change: impl Fn(&mut Entry) -> bool + Send + 'static,
) -> Result<bool, AcmeError> {
    let shared = shared.clone();
    on_blocking_thread(move || shared.modify(change)).await
}
