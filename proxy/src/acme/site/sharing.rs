//! Exchanges a site's certificate with the other proxies of the same user.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hsm_certs::CertificateKind;
use time::OffsetDateTime;
use tokio::time::sleep;

use super::{AcmeClient, AcmeSite, changed_setting};
use crate::acme::error::AcmeError;
use crate::acme::shared::{Entry, SharedCertificate};
use crate::acme::state::{Progress, SiteFiles};
use crate::acme::{on_blocking_thread, renewal, revoked, site_key};
use crate::certs::chain::Chain;
use crate::certs::validation;
use crate::config::AcmeSettings;
use crate::signing::Side;
use crate::unix_time;

const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl AcmeClient {
    /// Returns the object of the sites with the same names and settings.
    pub(super) fn shared_certificate(&self, site: &AcmeSite) -> Option<SharedCertificate> {
        let settings = self.settings_of(site);
        let mut names: Vec<_> = site.names.as_slice().iter().map(ToString::to_string).collect();
        names.sort();
        // Another program may use a key that is not renewed, and find it by its label.
        let key_name = (!settings.renew_key).then_some(&site.key_name);
        let description = serde_json::json!([
            names,
            settings.directory.to_string(),
            settings.account_key.as_str(),
            settings.profile,
            settings.preferred_chain,
            settings.key_type.map(|it| it.algorithm().name()),
            site.kind == CertificateKind::PostQuantum,
            key_name,
        ]);
        Some(SharedCertificate::new(self.objects.clone()?, &description.to_string()))
    }

    /// Reads the site's object, and copies the later certificate to or from `files`.
    pub(super) async fn exchange(
        &self,
        site: &AcmeSite,
        files: &SiteFiles,
        progress: &mut Progress,
    ) -> Result<Entry, AcmeError> {
        let Some(shared) = self.shared_certificate(site) else { return Ok(Entry::default()) };
        let reader = shared.clone();
        let entry = on_blocking_thread(move || reader.read()).await?;
        let issued = entry.state.progress.issued;
        let outcome = if progress.issued > issued {
            self.publish(site, shared, progress).await
        } else if entry.state.is_revoked {
            withdraw(site, files, &entry).await
        } else if progress.issued < issued {
            self.adopt_shared(site, files, &entry, progress).await
        } else {
            Ok(())
        };
        match outcome {
            // Without an answer, the shared certificate may be usable, and an order superfluous.
            Err(error @ AcmeError::Engine(_)) if progress.issued < issued => return Err(error),
            outcome => self.report_sharing(site, outcome),
        }
        Ok(entry)
    }

    /// Logs a failure to share once, and reports it until sharing succeeds.
    pub(super) fn report_sharing(&self, site: &AcmeSite, outcome: Result<(), AcmeError>) {
        let failure = outcome.err().map(|error| error.stored_text());
        if self.metrics.set_sharing_failure(&site.name, failure.clone())
            && let Some(error) = failure
        {
            tracing::warn!(site = &*site.name, error, "can't share with the other proxies");
        }
    }

    async fn publish(
        &self,
        site: &AcmeSite,
        shared: SharedCertificate,
        progress: &Progress,
    ) -> Result<(), AcmeError> {
        let Some(chain) = site.stored_certificate().await else { return Ok(()) };
        if chain.not_after() <= OffsetDateTime::now_utc()
            || changed_setting(&self.settings_of(site), &chain, progress).is_some()
            || site.is_revoked().await
        {
            return Ok(());
        }
        let progress = progress.clone();
        let change = move |entry: &mut Entry| {
            let is_later = progress.issued > entry.state.progress.issued;
            entry.set_certificate(&chain, &progress);
            is_later
        };
        on_blocking_thread(move || shared.modify(change).map(drop)).await
    }

    /// Makes the shared certificate the site's own, as if this proxy had ordered it.
    async fn adopt_shared(
        &self,
        site: &AcmeSite,
        files: &SiteFiles,
        entry: &Entry,
        progress: &mut Progress,
    ) -> Result<(), AcmeError> {
        if entry.state.progress.is_from_future(unix_time::now()) {
            let problem = "it is from a proxy whose clock is ahead of this one's";
            return Err(AcmeError::UnusableSharedCertificate(problem));
        }
        let chain = entry.chain()?;
        let lifetime = renewal::lifetime(&chain);
        // The site has not been served for a while.
        if chain.not_after() <= OffsetDateTime::now_utc() {
            return Ok(());
        }
        // The object may be left from before an edit of `host` that was undone.
        if let Some(own) = site.certificate().await
            && own.not_before() > chain.not_before()
            && changed_setting(&self.settings_of(site), &own, progress).is_none()
        {
            return Ok(());
        }
        let _lock = loop {
            match files.run(SiteFiles::lock).await? {
                Some(lock) => break lock,
                None => sleep(LOCK_RETRY_INTERVAL).await,
            }
        };
        // Another process with this directory may have ordered or adopted meanwhile.
        let stored = self.progress(site).await;
        if stored.issued >= entry.state.progress.issued {
            *progress = stored;
            return Ok(());
        }
        let is_new = site.stored_certificate().await.is_none_or(|own| own.leaf() != chain.leaf());
        if is_new {
            // The order may have left out names that the CA refuses.
            let mut certified = site.clone();
            certified.hosts.retain(|host| chain.covers(host));
            if certified.hosts.is_empty() {
                return Err(AcmeError::NameMismatch(site.key_name.to_string()));
            }
            let spki = chain.spki().to_vec();
            let not_after = chain.not_after();
            let pem = Bytes::from(chain.to_pem());
            self.check_shared(site, chain).await?;
            self.install(&certified, pem, spki).await?;
            tracing::info!(site = &*site.name, %not_after, "using another proxy's certificate");
        }
        let shared = &entry.state.progress;
        *progress = Progress {
            order_params: progress.order_params.take(),
            request: progress.request.take(),
            is_forced: progress.is_forced && !is_new,
            issued: shared.issued,
            early: shared.early,
            challenge: shared.challenge,
            ..Progress::default()
        };
        let now = SystemTime::now();
        let longest = renewal::cooldown(lifetime, self.settings.retry, shared.early, true);
        progress.set_pause(now, shared.pause(now).min(longest));
        self.write(site, progress).await
    }

    /// Checks what an order would have ensured, and an intruder could have forged.
    async fn check_shared(&self, site: &AcmeSite, chain: Chain) -> Result<(), AcmeError> {
        let keys = Arc::clone(&self.keys);
        let settings = self.settings_of(site);
        let state_dir = settings.state_dir.clone();
        // The roots of any other CA may be unknown to this machine.
        let needs_known_root = site.kind == CertificateKind::Classical
            && settings.directory == AcmeSettings::default().directory;
        on_blocking_thread(move || {
            let key = keys.find_by_public_key(chain.spki_sha256())?;
            let has_key = key.is_some_and(|key| {
                key.is_confined() && site_key::is_tls_server_key(&key, key.algorithm)
            });
            let now = OffsetDateTime::now_utc();
            let problem = if !has_key {
                "its key is missing, disabled, imported or extractable"
            } else if !site_key::has_accepted_type(&settings, &chain) {
                "its key has another type"
            } else if revoked::is_marked(&state_dir, chain.leaf()) {
                "it is revoked"
            } else if needs_known_root
                && !validation::is_trusted(chain.certificates(), None, Side::Server, now)
            {
                "its chain leads to no root that this machine trusts"
            } else {
                return Ok(());
            };
            Err(AcmeError::UnusableSharedCertificate(problem))
        })
        .await
    }
}

/// Does what `hsm-proxy acme revoke` has done on another machine, if the site has that certificate.
async fn withdraw(site: &AcmeSite, files: &SiteFiles, entry: &Entry) -> Result<(), AcmeError> {
    let revoked = entry.chain()?;
    let kind = site.kind;
    let withdraw = move |files: &SiteFiles| {
        let path = &files.certificate;
        if !Chain::load(path).is_ok_and(|own| own.leaf() == revoked.leaf()) {
            return Ok(());
        }
        match kind {
            CertificateKind::Classical => {
                revoked::mark(path.parent().unwrap_or(path), revoked.leaf())
            }
            CertificateKind::PostQuantum => fs::remove_file(path)
                .map_err(|source| AcmeError::File { path: path.clone(), source }),
        }
    };
    files.run(withdraw).await
}
