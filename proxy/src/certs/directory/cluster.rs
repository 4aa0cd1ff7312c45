//! The cluster as a directory of certificates: lookups in the engines, and a thread that learns
//! which of their answers are outdated.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use hsm_certs::StoredSite;
use keycore_wire::ObjectContent;

use super::{CertificateDirectory, Found, LookupError, RECHECK};
use crate::certs::chain::Chain;
use crate::certs::files::{CertificateError, LoadedCertificate};
use crate::config::HostPattern;
use crate::signing::keys::KeySource;
use crate::signing::{Change, Changes, SharedObjects};

/// How often engines are asked whether anything has changed; and how long an answer is used that
/// may be older than the last change.
const POLL: Duration = Duration::from_millis(200);

/// How long other answers are used. Only an object that was deleted by hand is gone unnoticed.
const TRUSTED: Duration = Duration::from_secs(600);

pub(super) struct Cluster {
    objects: Arc<dyn SharedObjects>,
    directory: Weak<CertificateDirectory>,
    follower: Once,
    /// The revision of the last change for which the caches were searched.
    followed: AtomicU64,
}

impl Cluster {
    pub(super) fn new(objects: Arc<dyn SharedObjects>, of: Weak<CertificateDirectory>) -> Self {
        Self { objects, directory: of, follower: Once::new(), followed: AtomicU64::new(u64::MAX) }
    }

    /// Returns a host's certificate, and the store's revision if an engine has answered.
    pub(super) async fn ask(
        &self,
        host: &HostPattern,
        keys: &Arc<dyn KeySource>,
        previous: Option<Arc<LoadedCertificate>>,
    ) -> (Found<Arc<LoadedCertificate>>, Option<u64>) {
        self.follower.call_once(|| self.start_following());
        let Some(label) = StoredSite::label(host.as_str()) else { return (Ok(None), None) };
        match self.objects.look_up(label).await {
            Ok(mut page) => match page.objects.pop() {
                Some(site) => {
                    (load(&site.content, host, keys, previous).await, Some(page.revision))
                }
                None => (Ok(None), Some(page.revision)),
            },
            Err(error) => (Err(unusable(error)), None),
        }
    }

    /// How long an answer of this revision is used. To be called under the lock of its cache: then
    /// a later change either is known here, or finds the answer there.
    pub(super) fn holds(&self, revision: Option<u64>, is_usable: bool) -> Duration {
        match revision {
            Some(revision) if revision >= self.followed.load(Relaxed) => {
                if is_usable {
                    TRUSTED
                } else {
                    RECHECK
                }
            }
            _ => POLL,
        }
    }

    fn start_following(&self) {
        let (mut changes, directory) =
            (Changes::new(Arc::clone(&self.objects)), Weak::clone(&self.directory));
        let follow = move || {
            while let Some(directory) = directory.upgrade() {
                if let Err(error) = changes.poll(|change| outdate(&directory, &change)) {
                    tracing::debug!(%error, "can't get updates of the cluster's sites");
                }
                drop(directory);
                std::thread::sleep(POLL);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("sites".to_owned()).spawn(follow) {
            tracing::warn!(%error, "no thread follows the cluster's sites, so they are not cached");
        }
    }
}

fn outdate(directory: &CertificateDirectory, change: &Change) {
    let super::Source::Cluster(cluster) = &directory.source else { return };
    let (revision, label) = match change {
        Change::Anything(revision) => (*revision, None),
        Change::Object(object) => (object.version, Some(&object.content.label)),
    };
    let host = label.and_then(StoredSite::name_in).and_then(|name| name.parse().ok());
    if host.is_some() || label.is_none_or(|label| label.as_str() == StoredSite::REMOVALS) {
        cluster.followed.store(revision, Relaxed);
        directory.outdate(host.as_ref());
    }
}

async fn load(
    content: &ObjectContent,
    host: &HostPattern,
    keys: &Arc<dyn KeySource>,
    previous: Option<Arc<LoadedCertificate>>,
) -> Found<Arc<LoadedCertificate>> {
    let damaged = || unusable(format_args!("the object {} is not a site", content.label));
    let certificates: Vec<_> =
        StoredSite::of(content).ok_or_else(damaged)?.chain.into_iter().map(Into::into).collect();
    if certificates.is_empty() {
        return Ok(None);
    }
    if previous.as_ref().is_some_and(|known| known.certified_key.cert == certificates) {
        return Ok(previous);
    }
    let (blocks, host, keys) = (previous.is_some(), host.clone(), Arc::clone(keys));
    let load = move || {
        let place = Path::new("the cluster");
        let chain = Chain::of(certificates, place).map_err(CertificateError::from)?;
        LoadedCertificate::for_host(&chain, place, &host, &*keys, previous.as_deref())
    };
    // A key that replaces another has to sign first.
    let loaded =
        if blocks { tokio::task::spawn_blocking(load).await.map_err(unusable)? } else { load() };
    loaded.map(|loaded| Some(Arc::new(loaded))).map_err(unusable)
}

fn unusable(reason: impl std::fmt::Display) -> LookupError {
    LookupError::Unusable(reason.to_string().into())
}
