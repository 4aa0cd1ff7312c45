//! An authority's directory: the URLs for each kind of request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::Method;
use serde::Deserialize;
use tokio::sync::Mutex;

use super::error::Failure;
use super::https::Https;
use crate::config::AcmeUrl;

/// How long a directory is used before it is fetched again. Authorities limit how many times per
/// second it may be fetched.
const HOLDS: Duration = Duration::from_secs(3600);

/// An authority's directory (RFC 8555, section 7.1.1; RFC 9773, section 3).
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Directory {
    pub(super) new_nonce: AcmeUrl,
    pub(super) new_account: AcmeUrl,
    pub(super) new_order: AcmeUrl,
    pub(super) renewal_info: Option<AcmeUrl>,
    #[serde(default)]
    pub(super) meta: Meta,
}

/// What an authority says about itself.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Meta {
    /// Whether the authority opens accounts only for customers that it knows.
    pub(super) external_account_required: bool,
}

impl Directory {
    pub(super) async fn fetch(https: &Https, url: &AcmeUrl) -> Result<Self, Failure> {
        https.request(Method::GET, url, None).await?.success()?.json()
    }
}

/// The directory that all sites share.
#[derive(Default)]
pub(super) struct KnownDirectory {
    last: Mutex<Option<Fetched>>,
}

struct Fetched {
    at: Instant,
    outcome: Result<Arc<Directory>, Arc<Failure>>,
}

impl KnownDirectory {
    /// Returns the directory, which is fetched at most once an hour. If that fails, all tasks that
    /// wait for it get the same failure. Later tasks get it, too, until the authority allows
    /// another request (`Retry-After`).
    pub(super) async fn get(
        &self,
        https: &Https,
        url: &AcmeUrl,
    ) -> Result<Arc<Directory>, Failure> {
        let came = Instant::now();
        let mut last = self.last.lock().await;
        if let Some(known) = last.as_ref().filter(|known| known.holds(came)) {
            return known.outcome();
        }
        let outcome = Directory::fetch(https, url).await.map(Arc::new).map_err(Arc::new);
        last.insert(Fetched { at: Instant::now(), outcome }).outcome()
    }
}

impl Fetched {
    /// Whether this result is still good for a task that has waited since `came`.
    fn holds(&self, came: Instant) -> bool {
        let long = match &self.outcome {
            Ok(_) => HOLDS,
            Err(failure) => failure.retry_after().unwrap_or_default(),
        };
        self.at >= came || self.at.elapsed() < long
    }

    fn outcome(&self) -> Result<Arc<Directory>, Failure> {
        let failed = |failure: &Arc<Failure>| Failure::Directory {
            failure: Arc::clone(failure),
            at: self.at,
        };
        self.outcome.as_ref().map(Arc::clone).map_err(failed)
    }
}
