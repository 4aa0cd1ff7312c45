//! The cluster as a source of certificates: lookups in the engines, and a thread that invalidates
//! cached results when sites change.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::Duration;

use hsm_certs::{CertificateKind, StoredSite};
use keycore_wire::ObjectContent;

use super::survey::{LatestSurvey, Survey};
use super::{CertificateDirectory, LookupError, LookupResult, RECHECK_INTERVAL};
use crate::certs::chain::Chain;
use crate::certs::files::LoadedCertificate;
use crate::config::HostPattern;
use crate::signing::keys::KeySource;
use crate::signing::{Change, ChangeTracker, SharedObjects};

/// How often the engines are polled for changes. Also the TTL of a result that may predate the last
/// change.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The TTL of an up-to-date result. Changes invalidate it sooner; only an object that was deleted
/// by hand goes unnoticed for this long.
const CACHE_TTL: Duration = Duration::from_secs(600);

pub(super) struct Cluster {
    kind: CertificateKind,
    objects: Arc<dyn SharedObjects>,
    directory: Weak<CertificateDirectory>,
    watcher: Once,
    survey: OnceLock<Arc<LatestSurvey>>,
    post_quantum: OnceLock<Arc<CertificateDirectory>>,
    /// The revision of the last change that was applied to the caches.
    applied_revision: AtomicU64,
}

impl Cluster {
    pub(super) fn new(
        kind: CertificateKind,
        objects: Arc<dyn SharedObjects>,
        directory: Weak<CertificateDirectory>,
    ) -> Self {
        Self {
            kind,
            objects,
            directory,
            watcher: Once::new(),
            survey: OnceLock::new(),
            post_quantum: OnceLock::new(),
            applied_revision: AtomicU64::new(u64::MAX),
        }
    }

    pub(super) fn survey(&self, keys: &Arc<dyn KeySource>) -> Option<Arc<Survey>> {
        let start = || LatestSurvey::start(Arc::clone(&self.objects), Arc::clone(keys));
        self.survey.get_or_init(start).get()
    }

    /// Returns the post-quantum certificates. They have their own cache and rate limit, so that
    /// their lookups displace no classical ones.
    pub(super) fn post_quantum(&self, keys: &Arc<dyn KeySource>) -> &CertificateDirectory {
        self.post_quantum.get_or_init(|| {
            let objects = Arc::clone(&self.objects);
            let kind = CertificateKind::PostQuantum;
            CertificateDirectory::with_kind(kind, objects, Arc::clone(keys), Arc::default())
        })
    }

    /// Returns a host's certificate, and the store's revision if an engine has answered.
    pub(super) async fn fetch(
        &self,
        host: &HostPattern,
        keys: &Arc<dyn KeySource>,
        previous: Option<Arc<LoadedCertificate>>,
    ) -> (LookupResult<Arc<LoadedCertificate>>, Option<u64>) {
        self.watcher.call_once(|| self.start_watcher());
        let Some(label) = self.kind.label(host.as_str()) else { return (Ok(None), None) };
        match self.objects.look_up(label).await {
            Ok(mut page) => match page.objects.pop() {
                Some(site) => (load(&site.content, host, keys, previous), Some(page.revision)),
                None => (Ok(None), Some(page.revision)),
            },
            Err(error) => (Err(LookupError::Unavailable(error.to_string().into())), None),
        }
    }

    /// Returns how long to cache a result from this revision. Must be called with the shard locked,
    /// so that a later change is either visible here or finds the entry and invalidates it.
    pub(super) fn ttl(&self, revision: Option<u64>, is_usable: bool) -> Duration {
        match revision {
            Some(revision) if revision >= self.applied_revision.load(Relaxed) => {
                if is_usable {
                    CACHE_TTL
                } else {
                    RECHECK_INTERVAL
                }
            }
            _ => POLL_INTERVAL,
        }
    }

    fn start_watcher(&self) {
        let mut changes = ChangeTracker::new(Arc::clone(&self.objects));
        let directory = Weak::clone(&self.directory);
        let watch = move || {
            while let Some(directory) = directory.upgrade() {
                if let Err(error) = changes.poll(|change| invalidate(&directory, &change)) {
                    tracing::debug!(%error, "can't get updates of the cluster's sites");
                }
                drop(directory);
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("sites".to_owned()).spawn(watch) {
            tracing::warn!(%error, "can't start the thread that watches the cluster's sites, so \
                they are not cached");
        }
    }
}

fn invalidate(directory: &CertificateDirectory, change: &Change) {
    let super::Source::Cluster(cluster) = &directory.source else { return };
    let (revision, label) = match change {
        Change::Reset(revision) => (*revision, None),
        Change::Object(object) => (object.version, Some(&object.content.label)),
    };
    let host =
        label.and_then(|it| cluster.kind.name_from_label(it)).and_then(|name| name.parse().ok());
    if host.is_some() || label.is_none_or(|label| label.as_str() == StoredSite::REMOVALS) {
        cluster.applied_revision.store(revision, Relaxed);
        directory.invalidate(host.as_ref());
    }
}

fn load(
    content: &ObjectContent,
    host: &HostPattern,
    keys: &Arc<dyn KeySource>,
    previous: Option<Arc<LoadedCertificate>>,
) -> LookupResult<Arc<LoadedCertificate>> {
    let damaged = || unusable(format_args!("the object {} is not a site", content.label));
    let site = StoredSite::from_any_content(content).ok_or_else(damaged)?;
    let certificates: Vec<_> = site.chain.into_iter().map(Into::into).collect();
    if certificates.is_empty() {
        return Ok(None);
    }
    if previous.as_ref().is_some_and(|cached| cached.certified_key.cert == certificates) {
        return Ok(previous);
    }
    let origin = Path::new("the cluster");
    let chain = Chain::with_properties(certificates, site.properties, origin).map_err(unusable)?;
    let loaded = LoadedCertificate::for_host(&chain, origin, host, &**keys);
    loaded.map(|loaded| Some(Arc::new(loaded))).map_err(unusable)
}

fn unusable(reason: impl std::fmt::Display) -> LookupError {
    LookupError::Unusable(reason.to_string().into())
}
