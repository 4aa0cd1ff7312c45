//! On-demand certificate lookup by SNI name, in a directory of PEM files or in the cluster.

mod absent;
mod cluster;
pub(crate) mod replacement;
mod sample;
mod survey;

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use hsm_certs::CertificateKind;
use keycore_sync::lock;
use lru::LruCache;
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;
use tokio::sync::{OnceCell, Semaphore};

use crate::certs::chain::Chain;
use crate::certs::files::LoadedCertificate;
use crate::certs::history::History;
use crate::config::{HostPattern, Rate};
use crate::file_io;
use crate::metrics::{Lookup, Lookups};
use crate::signing::SharedObjects;
use crate::signing::keys::KeySource;
use crate::throttle::SharedBucket;
use crate::throttle::Throttle;
pub(crate) use absent::empty_directory;
use cluster::Cluster;
pub(crate) use survey::{PostQuantumSurvey, Survey};

/// Finds the certificate of a name.
pub(crate) trait CertificateLookup: Send + Sync + fmt::Debug {
    /// Returns the certificate for `name`, which is in lower case and has no trailing dot; `None`
    /// if there is no such site. Called on a worker thread, so it must not block.
    fn find<'a>(
        &'a self,
        name: &'a str,
    ) -> Pin<Box<dyn Future<Output = LookupResult<Arc<CertifiedKey>>> + 'a>>;

    /// Whether two names are known to have the same certificate, for example a wildcard. This uses
    /// only cached results, so that requests can't cause lookups.
    fn have_same_certificate(&self, one: &str, other: &str) -> bool;
}

/// The result of a lookup; `Ok(None)` if the name has no certificate.
pub(crate) type LookupResult<T> = Result<Option<T>, LookupError>;

/// A lookup failed, although the name may have a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LookupError {
    /// The file can't be used.
    #[error("{0}")]
    Unusable(Arc<str>),
    /// The engines or the file system did not answer.
    #[error("{0}")]
    Unavailable(Arc<str>),
    /// The rate limit for cache misses was exceeded.
    #[error("too many certificate lookups")]
    Busy,
}

/// Capacity of the LRU cache of certificates.
const CACHE_CAPACITY: usize = 48 * 1024;

/// Capacity of the negative cache, for names without a usable certificate. It is separate so that
/// requests for made-up names evict no certificates.
const NEGATIVE_CACHE_CAPACITY: usize = 16 * 1024;

/// The number of cache shards, each with its own lock.
const SHARDS: usize = 16;

/// How long a cached result is used before the file is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of concurrent file reads, each on its own blocking thread.
const MAX_CONCURRENT_READS: usize = 8;

/// Rate limit for lookups in the file system or the engines. Handshakes above it are refused.
const MAX_LOOKUP_RATE: Rate = Rate::per_second(10_000);

/// Maximum size of a certificate file, in bytes. A chain takes a few kilobytes.
const MAX_FILE_SIZE: u64 = 256 * 1024;

/// Burst size for log lines about unusable files; after that, one line per second. A bad rollout
/// may break all files at once.
const LOG_BURST: u64 = 16;

/// Maximum length of a host name such that `NAME.pem` is a valid file name.
const MAX_NAME_LEN: usize = 251;

enum Source {
    /// PEM files: `www.example.org.pem`, and `_.example.org.pem` for `*.example.org`.
    Files(PathBuf),
    Cluster(Cluster),
}

/// A cached source of per-name certificates.
pub(crate) struct CertificateDirectory {
    source: Source,
    keys: Arc<dyn KeySource>,
    /// The history, and the listeners under which it has the names.
    history: Mutex<(History, Vec<SocketAddr>)>,
    start: Instant,
    hasher: RandomState,
    shards: [Mutex<Shard>; SHARDS],
    read_permits: Arc<Semaphore>,
    rate_limit: SharedBucket,
    lookups: Arc<Lookups>,
    log_throttle: Throttle,
    /// The cached result of [`Self::earliest_expiry`], and when it becomes stale.
    earliest_expiry: Mutex<Option<(OffsetDateTime, Duration)>>,
    /// Held while files are read for [`Self::sample`].
    sampling: Arc<tokio::sync::Mutex<()>>,
    /// Names that were served, and whose file a later lookup did not find.
    removed: Mutex<Vec<HostPattern>>,
}

/// One shard of the caches.
struct Shard {
    cached: LruCache<HostPattern, CacheEntry>,
    negative: LruCache<HostPattern, NegativeEntry>,
    /// Lookups in flight. Concurrent lookups of the same name share one result.
    pending: HashMap<HostPattern, Arc<SharedLookup>>,
}

type SharedLookup = OnceCell<LookupResult<Arc<LoadedCertificate>>>;

struct CacheEntry {
    /// Why the file's current content is not served instead.
    rejected: Option<LookupError>,
    certificate: Arc<LoadedCertificate>,
    expires: Duration,
}

struct NegativeEntry {
    reason: Option<LookupError>,
    expires: Duration,
}

impl CertificateDirectory {
    /// Serves the certificates in a directory, whose keys are in `keys`. Reads nothing yet.
    pub(crate) fn open(path: &Path, keys: Arc<dyn KeySource>, lookups: Arc<Lookups>) -> Arc<Self> {
        Arc::new(Self::new(Source::Files(path.to_owned()), keys, lookups))
    }

    /// Serves the sites stored in the cluster. Contacts no engine yet.
    pub(crate) fn from_cluster(
        objects: Arc<dyn SharedObjects>,
        keys: Arc<dyn KeySource>,
        lookups: Arc<Lookups>,
    ) -> Arc<Self> {
        Self::with_kind(CertificateKind::Classical, objects, keys, lookups)
    }

    fn with_kind(
        kind: CertificateKind,
        objects: Arc<dyn SharedObjects>,
        keys: Arc<dyn KeySource>,
        lookups: Arc<Lookups>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| {
            let cluster = Cluster::new(kind, objects, Weak::clone(this));
            Self::new(Source::Cluster(cluster), keys, lookups)
        })
    }

    fn new(source: Source, keys: Arc<dyn KeySource>, lookups: Arc<Lookups>) -> Self {
        Self {
            source,
            keys,
            history: Mutex::default(),
            start: Instant::now(),
            hasher: RandomState::new(),
            shards: std::array::from_fn(|_| Mutex::new(Shard::new())),
            read_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
            rate_limit: SharedBucket::new(MAX_LOOKUP_RATE),
            lookups,
            log_throttle: Throttle::with_burst(LOG_BURST, Duration::from_secs(1)),
            earliest_expiry: Mutex::default(),
            sampling: Arc::default(),
            removed: Mutex::default(),
        }
    }

    /// Returns the directory's path; `None` for the cluster.
    pub(crate) fn path(&self) -> Option<&Path> {
        match &self.source {
            Source::Files(path) => Some(path),
            Source::Cluster(_) => None,
        }
    }

    /// Returns the state of the cluster's sites. The first call starts their monitoring. `None` for
    /// a directory, and until the sites have been listed.
    pub(crate) fn survey(&self) -> Option<Arc<Survey>> {
        match &self.source {
            Source::Files(_) => None,
            Source::Cluster(cluster) => cluster.survey(&self.keys),
        }
    }

    /// Invalidates the cache entry of one host, or all entries.
    fn invalidate(&self, host: Option<&HostPattern>) {
        let Some(host) = host else {
            for shard in &self.shards {
                let mut shard = lock(shard);
                shard.cached.iter_mut().for_each(|(_, cached)| cached.expires = Duration::ZERO);
                shard.negative.clear();
            }
            return;
        };
        let mut shard = self.shard(host);
        shard.cached.peek_mut(host).into_iter().for_each(|cached| cached.expires = Duration::ZERO);
        shard.negative.pop(host);
    }

    /// Returns the earliest expiry among the cached certificates; `None` if there are none. This
    /// scans the whole cache, so the result is reused for [`RECHECK_INTERVAL`].
    pub(crate) fn earliest_expiry(&self) -> Option<OffsetDateTime> {
        let now = self.start.elapsed();
        let mut cached = lock(&self.earliest_expiry);
        if let Some((first, until)) = *cached
            && now < until
        {
            return Some(first);
        }
        let earliest_in = |shard: &Mutex<Shard>| {
            let shard = lock(shard);
            shard.cached.iter().map(|(_, cached)| cached.certificate.validity.not_after).min()
        };
        let first = self.shards.iter().filter_map(earliest_in).min();
        *cached = first.map(|first| (first, now + RECHECK_INTERVAL));
        first
    }

    async fn find(&self, name: &str) -> LookupResult<Arc<LoadedCertificate>> {
        // Only valid host names reach the file system: no separator, no `..`, no empty label.
        let Some(host) = exact_name(name) else { return Ok(None) };
        if let Some(certificate) = self.find_exact(&host).await? {
            return Ok(Some(certificate));
        }
        match wildcard_for(&host) {
            Some(wildcard) => self.find_exact(&wildcard).await,
            None => Ok(None),
        }
    }

    /// Returns the post-quantum certificate of the cluster's site that `name` was just found in.
    /// Any failure only leaves the client with the classical certificate.
    pub(crate) async fn find_post_quantum(&self, name: &str) -> Option<Arc<LoadedCertificate>> {
        let Source::Cluster(cluster) = &self.source else { return None };
        let mut host = exact_name(name)?;
        if !self.shard(&host).cached.contains(&host) {
            host = wildcard_for(&host)?;
        }
        if !self.shard(&host).cached.contains(&host) {
            return None;
        }
        let found = cluster.post_quantum(&self.keys).find_exact(&host).await.ok()??;
        let lacks_key =
            self.survey().is_some_and(|it| it.post_quantum.missing_keys.contains(&found.key));
        (!lacks_key).then_some(found)
    }

    /// Returns the cached certificate of a name or of its wildcard, even if it is due for a
    /// recheck.
    pub(crate) fn find_cached(&self, name: &str) -> Option<Arc<LoadedCertificate>> {
        let cached = |host: &HostPattern| {
            self.shard(host).cached.get(host).map(|cached| Arc::clone(&cached.certificate))
        };
        let host = exact_name(name)?;
        cached(&host).or_else(|| cached(&wildcard_for(&host)?))
    }

    /// Returns the chain that `host` gets, from the cache or else from its file. Blocks.
    pub(crate) fn chain_for(&self, host: &HostPattern) -> Option<Chain> {
        if let Some(cached) = self.find_cached(host.as_str()) {
            return Chain::from_der(cached.certified_key.cert.clone(), Path::new("")).ok();
        }
        let names: Vec<_> = [host.clone()].into_iter().chain(wildcard_for(host)).collect();
        let load = move |directory: &Path| {
            Ok(names.iter().find_map(|name| Chain::load(&directory.join(file_name(name))).ok()))
        };
        file_io::call(self.path()?, load).ok()?.filter(|chain| chain.covers(host))
    }

    /// Returns the certificate stored under exactly this name or wildcard.
    async fn find_exact(&self, host: &HostPattern) -> LookupResult<Arc<LoadedCertificate>> {
        let (result, previous) = {
            let now = self.start.elapsed();
            let mut shard = self.shard(host);
            let previous = match shard.cached.get(host) {
                Some(cached) if now < cached.expires => {
                    self.lookups.count(Lookup::Cached);
                    return Ok(Some(Arc::clone(&cached.certificate)));
                }
                cached => cached.map(|cached| Arc::clone(&cached.certificate)),
            };
            if let Some(negative) =
                shard.negative.get(host).filter(|negative| now < negative.expires)
            {
                self.lookups.count(Lookup::Cached);
                return negative.reason.clone().map_or(Ok(None), Err);
            }
            (Arc::clone(shard.pending.entry(host.clone()).or_default()), previous)
        };
        let guard = PendingGuard { directory: self, host, result: &result };
        let outcome = result.get_or_init(|| self.fetch(host, previous)).await.clone();
        drop(guard);
        outcome
    }

    /// Queries the source, and caches the result.
    async fn fetch(
        &self,
        host: &HostPattern,
        previous: Option<Arc<LoadedCertificate>>,
    ) -> LookupResult<Arc<LoadedCertificate>> {
        let (outcome, revision) = match &self.source {
            _ if host.as_str().len() > MAX_NAME_LEN => (Ok(None), None),
            _ if self.rate_limit.take().is_err() => (Err(LookupError::Busy), None),
            Source::Files(path) => (self.read(path, host, previous.clone()).await, None),
            Source::Cluster(cluster) => cluster.fetch(host, &self.keys, previous.clone()).await,
        };
        let (outcome, previous) = self.admit(host, outcome, previous).await;
        let is_usable = outcome.is_ok();
        // A lookup in the cluster also fails without an engine, which is a finding of its own.
        let is_answered = self.path().is_some() || revision.is_some();
        let rejected = outcome.as_ref().err().filter(|_| is_answered).cloned();
        self.lookups.count(match &outcome {
            Ok(Some(_)) => Lookup::Read,
            Ok(None) => Lookup::Absent,
            Err(LookupError::Unusable(_) | LookupError::Unavailable(_)) => Lookup::Unusable,
            Err(LookupError::Busy) => Lookup::Busy,
        });
        let outcome = match (outcome, previous) {
            // The last good certificate stays in use, as at a reload.
            (Err(error), Some(previous)) => {
                if error != LookupError::Busy
                    && let Some(suppressed) = self.log_throttle.admit()
                {
                    tracing::error!(
                        site = host.as_str(), %error, held_back = suppressed,
                        "keeping the previous certificate"
                    );
                }
                Ok(Some(previous))
            }
            (Ok(None), Some(_)) => {
                self.record_removal(host);
                Ok(None)
            }
            (outcome, _) => outcome,
        };
        let mut shard = self.shard(host);
        let ttl = match &self.source {
            Source::Files(_) => RECHECK_INTERVAL,
            Source::Cluster(cluster) => cluster.ttl(revision, is_usable),
        };
        let expires = self.start.elapsed() + ttl;
        match &outcome {
            Ok(Some(certificate)) => {
                let certificate = Arc::clone(certificate);
                shard.negative.pop(host);
                shard.cached.put(host.clone(), CacheEntry { rejected, certificate, expires });
            }
            // Not cached: overload says nothing about the name.
            Err(LookupError::Busy) => {}
            Ok(None) | Err(LookupError::Unusable(_) | LookupError::Unavailable(_)) => {
                shard.cached.pop(host);
                shard
                    .negative
                    .put(host.clone(), NegativeEntry { reason: outcome.clone().err(), expires });
            }
        }
        outcome
    }

    async fn read(
        &self,
        directory: &Path,
        host: &HostPattern,
        previous: Option<Arc<LoadedCertificate>>,
    ) -> LookupResult<Arc<LoadedCertificate>> {
        let unusable = |error: &dyn fmt::Display| LookupError::Unusable(error.to_string().into());
        let path = directory.join(file_name(host));
        let host = host.clone();
        let keys = Arc::clone(&self.keys);
        let read = async {
            // The thread keeps the permit, also after the timeout.
            let permit = Arc::clone(&self.read_permits).acquire_owned().await;
            tokio::task::spawn_blocking(move || {
                let _permit = permit;
                let previous = previous.as_ref();
                LoadedCertificate::load_for_host(&path, &host, &*keys, previous, MAX_FILE_SIZE)
            })
            .await
        };
        match tokio::time::timeout(file_io::TIMEOUT, read).await {
            Ok(Ok(read)) => read.map_err(|error| unusable(&error)),
            Ok(Err(error)) => Err(unusable(&error)),
            Err(_) => {
                let reason = format!("reading {} timed out", directory.display());
                Err(LookupError::Unavailable(reason.into()))
            }
        }
    }

    fn shard(&self, host: &HostPattern) -> MutexGuard<'_, Shard> {
        // The lowest byte of the hash is enough: there are fewer than 256 shards.
        let index = usize::from(self.hasher.hash_one(host).to_le_bytes()[0]) % SHARDS;
        lock(&self.shards[index])
    }
}

impl CertificateLookup for CertificateDirectory {
    fn find<'a>(
        &'a self,
        name: &'a str,
    ) -> Pin<Box<dyn Future<Output = LookupResult<Arc<CertifiedKey>>> + 'a>> {
        Box::pin(async move {
            let outcome = Self::find(self, name).await?;
            Ok(outcome.map(|loaded| Arc::clone(&loaded.certified_key)))
        })
    }

    fn have_same_certificate(&self, one: &str, other: &str) -> bool {
        self.find_cached(one).zip(self.find_cached(other)).is_some_and(|(one, other)| {
            one.certified_key.cert.first() == other.certified_key.cert.first()
        })
    }
}

impl fmt::Debug for CertificateDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CertificateDirectory({:?})", self.path())
    }
}

impl Shard {
    fn new() -> Self {
        let per_shard = |all: usize| NonZeroUsize::new(all / SHARDS).unwrap_or(NonZeroUsize::MIN);
        Self {
            cached: LruCache::new(per_shard(CACHE_CAPACITY)),
            negative: LruCache::new(per_shard(NEGATIVE_CACHE_CAPACITY)),
            pending: HashMap::new(),
        }
    }
}

/// Guard of a lookup that waits for a pending result. On drop it removes the pending entry, if the
/// result is ready or no other lookup waits for it. So there are never more pending entries than
/// handshakes, even if clients disconnect.
struct PendingGuard<'a> {
    directory: &'a CertificateDirectory,
    host: &'a HostPattern,
    result: &'a Arc<SharedLookup>,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        let mut shard = self.directory.shard(self.host);
        let is_current =
            shard.pending.get(self.host).is_some_and(|cached| Arc::ptr_eq(cached, self.result));
        // The last two references are the map's and this lookup's.
        if is_current && (self.result.initialized() || Arc::strong_count(self.result) == 2) {
            shard.pending.remove(self.host);
        }
    }
}

/// Parses a host name that is not a wildcard.
fn exact_name(name: &str) -> Option<HostPattern> {
    let host = name.parse::<HostPattern>().ok()?;
    (!host.is_any() && host.wildcard_suffix().is_none()).then_some(host)
}

/// Returns the wildcard that matches a host name.
fn wildcard_for(host: &HostPattern) -> Option<HostPattern> {
    let (_, parent) = host.as_str().split_once('.')?;
    format!("*.{parent}").parse().ok()
}

/// Returns the name of the file for this name or wildcard.
pub(crate) fn file_name(host: &HostPattern) -> String {
    match host.wildcard_suffix() {
        Some(suffix) => format!("_.{suffix}.pem"),
        None => format!("{host}.pem"),
    }
}

/// Returns the host name or wildcard that a file name maps to, if any.
pub(crate) fn host_from_file_name(file_name: &str) -> Option<HostPattern> {
    let stem = file_name.strip_suffix(".pem")?;
    let host: HostPattern = match stem.strip_prefix("_.") {
        Some(suffix) => format!("*.{suffix}").parse().ok()?,
        None => stem.parse().ok()?,
    };
    // A file with another spelling, such as upper case, is never looked for.
    (self::file_name(&host) == file_name && !host.is_any() && host.address().is_none())
        .then_some(host)
}

#[cfg(test)]
pub(super) mod tests;
