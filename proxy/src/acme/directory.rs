//! Fetches and caches a CA's directory, which has the URL for each kind of request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hsm_certs::DnsName;
use http::Method;
use serde::Deserialize;
use tokio::sync::Mutex;

use super::error::AcmeError;
use super::https::{HttpsClient, or_default};
use crate::config::{AcmeSettings, AcmeUrl};

/// How long a directory is cached. CAs rate-limit requests for it.
const CACHE_TTL: Duration = Duration::from_secs(3600);

/// A CA's directory (RFC 8555, section 7.1.1; RFC 9773, section 3).
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Directory {
    pub(super) new_nonce: AcmeUrl,
    pub(super) new_account: AcmeUrl,
    pub(super) new_order: AcmeUrl,
    // Untyped, so that a malformed one does not affect orders.
    #[serde(default)]
    renewal_info: serde_json::Value,
    #[serde(default)]
    key_change: serde_json::Value,
    #[serde(default)]
    revoke_cert: serde_json::Value,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) meta: Meta,
}

/// The CA's metadata.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Meta {
    /// Whether new accounts require an external account binding.
    #[serde(deserialize_with = "or_default")]
    pub(super) external_account_required: bool,
    /// An object with the certificate profiles by name (draft-ietf-acme-profiles). Untyped, so that
    /// a malformed one affects only the sites that set a profile.
    profiles: serde_json::Value,
    /// A list of the CA's names in CAA records.
    caa_identities: serde_json::Value,
}

impl Directory {
    pub(super) async fn fetch(https: &HttpsClient, url: &AcmeUrl) -> Result<Self, AcmeError> {
        https.request(Method::GET, url, None).await?.success()?.json()
    }

    pub(super) fn renewal_info(&self) -> Result<Option<AcmeUrl>, AcmeError> {
        let malformed = |_| AcmeError::Malformed("renewalInfo is not an https:// URL");
        Option::deserialize(&self.renewal_info).map_err(malformed)
    }

    pub(super) fn key_change(&self) -> Result<AcmeUrl, AcmeError> {
        AcmeUrl::deserialize(&self.key_change).map_err(|_| AcmeError::NoKeyChange)
    }

    pub(super) fn revoke_cert(&self) -> Result<AcmeUrl, AcmeError> {
        let missing = |_| AcmeError::Malformed("its directory has no revokeCert URL");
        AcmeUrl::deserialize(&self.revoke_cert).map_err(missing)
    }

    pub(super) fn caa_identities(&self) -> Vec<DnsName> {
        let names = self.meta.caa_identities.as_array().into_iter().flatten();
        names.filter_map(|name| name.as_str()?.parse().ok()).collect()
    }

    /// Fails if the CA does not offer the `profile` of an order. A CA without profiles would ignore
    /// the request.
    pub(super) fn check_profile(&self, settings: &AcmeSettings) -> Result<(), AcmeError> {
        let Some(profile) = settings.profile.as_deref() else { return Ok(()) };
        let profiles = self.meta.profiles.as_object().into_iter().flatten();
        let names: Vec<_> = profiles.map(|(name, _)| name.as_str()).collect();
        if names.contains(&profile) {
            return Ok(());
        }
        let offered = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let setting = if settings.post_quantum_profile == settings.profile {
            "acme.post-quantum-profile"
        } else {
            "acme.profile"
        };
        Err(AcmeError::NoSuchProfile { setting, profile: profile.to_owned(), offered })
    }
}

/// A cache of the directory, shared by all sites.
#[derive(Default)]
pub(super) struct DirectoryCache {
    last: Mutex<Option<CacheEntry>>,
}

struct CacheEntry {
    fetched_at: Instant,
    outcome: Result<Arc<Directory>, Arc<AcmeError>>,
}

impl DirectoryCache {
    /// Returns the directory, which is fetched at most once an hour. If that fails, all tasks that
    /// wait for it get the same failure. Later tasks get it, too, until the CA allows
    /// another request (`Retry-After`).
    pub(super) async fn get(
        &self,
        https: &HttpsClient,
        url: &AcmeUrl,
    ) -> Result<Arc<Directory>, AcmeError> {
        let requested_at = Instant::now();
        let mut last = self.last.lock().await;
        if let Some(entry) = last.as_ref().filter(|entry| entry.is_fresh(requested_at)) {
            return entry.outcome();
        }
        let outcome = Directory::fetch(https, url).await.map(Arc::new).map_err(Arc::new);
        last.insert(CacheEntry { fetched_at: Instant::now(), outcome }).outcome()
    }

    /// Whether the CA is down. All sites share one request per `interval`.
    pub(super) async fn is_unavailable(
        &self,
        https: &HttpsClient,
        url: &AcmeUrl,
        interval: Duration,
    ) -> bool {
        let mut last = self.last.lock().await;
        last.take_if(|it| {
            it.fetched_at.elapsed() >= interval
                && (it.outcome.is_ok() || !it.is_fresh(Instant::now()))
        });
        if last.is_none() {
            let outcome = Directory::fetch(https, url).await.map(Arc::new).map_err(Arc::new);
            *last = Some(CacheEntry { fetched_at: Instant::now(), outcome });
        }
        let failure = last.as_ref().and_then(|it| it.outcome.as_ref().err());
        failure.is_some_and(|it| {
            it.retry_after().is_some() || it.status().is_none_or(|it| it.is_server_error())
        })
    }
}

impl CacheEntry {
    /// Whether this result is still valid for a task that has waited since `requested_at`.
    fn is_fresh(&self, requested_at: Instant) -> bool {
        let ttl = match &self.outcome {
            Ok(_) => CACHE_TTL,
            Err(failure) => failure.retry_after().unwrap_or_default(),
        };
        self.fetched_at >= requested_at || self.fetched_at.elapsed() < ttl
    }

    fn outcome(&self) -> Result<Arc<Directory>, AcmeError> {
        let failed = |failure: &Arc<AcmeError>| AcmeError::Directory {
            failure: Arc::clone(failure),
            fetched_at: self.fetched_at,
        };
        self.outcome.as_ref().map(Arc::clone).map_err(failed)
    }
}
