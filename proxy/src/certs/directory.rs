//! Certificates that are looked up when a client asks for their name: in a directory of PEM files,
//! named by host, or in the cluster.

mod cluster;

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use lru::LruCache;
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;
use tokio::sync::{OnceCell, Semaphore};

use crate::certs::files::LoadedCertificate;
use crate::config::{HostPattern, Rate};
use crate::metrics::{Lookup, Lookups};
use crate::signing::SharedObjects;
use crate::signing::keys::KeySource;
use crate::throttle::SharedBucket;
use crate::throttle::Throttle;
use cluster::Cluster;

/// Finds the certificate of a name.
pub(crate) trait CertificateLookup: Send + Sync + fmt::Debug {
    /// The certificate for this name, in lower case and without a dot at its end; `None` if there
    /// is no such site. Called on a worker's thread: it must not block.
    fn find<'a>(
        &'a self,
        name: &'a str,
    ) -> Pin<Box<dyn Future<Output = Found<Arc<CertifiedKey>>> + 'a>>;
}

/// What a lookup found.
pub(crate) type Found<T> = Result<Option<T>, LookupError>;

/// Why a certificate can't be served, though there may be one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LookupError {
    /// The file can't be used.
    #[error("{0}")]
    Unusable(Arc<str>),
    /// Too many clients ask for names that are in no cache.
    #[error("too many certificates are looked up")]
    Busy,
}

/// How many certificates are remembered: those that were asked for last.
const KNOWN: usize = 48 * 1024;

/// How many names without a usable certificate are remembered. They have a cache of their own, so
/// that invented names drive out no certificate.
const REFUSED: usize = 16 * 1024;

/// The number of parts that the caches have, each with its own lock.
const SHARDS: usize = 16;

/// After this time the proxy checks again whether a name has a file, and whether that has changed.
const RECHECK: Duration = Duration::from_secs(10);

/// How many lookups may wait for the file system at a time, each on a thread of its own.
const AT_A_TIME: usize = 8;

/// How many lookups in a second may go to the file system or to the engines. Handshakes beyond that
/// are refused.
const MOST: Rate = Rate::per_second(10_000);

/// The largest file that is read, in bytes: a chain of certificates has some kilobytes.
const LARGEST: u64 = 256 * 1024;

/// How many log lines about unusable files may come at once; then one comes in a second. A broken
/// rollout may spoil all files.
const LOG_LINES: u64 = 16;

/// The longest file name that file systems accept, without `.pem`.
const LONGEST_NAME: usize = 251;

enum Source {
    /// PEM files: `www.example.org.pem`, and `_.example.org.pem` for all names of one label more
    /// than the domain.
    Files(PathBuf),
    Cluster(Cluster),
}

/// Certificates by name, and what is remembered of them.
pub(crate) struct CertificateDirectory {
    source: Source,
    keys: Arc<dyn KeySource>,
    start: Instant,
    hasher: RandomState,
    shards: [Mutex<Shard>; SHARDS],
    at_a_time: Semaphore,
    budget: SharedBucket,
    lookups: Arc<Lookups>,
    log_throttle: Throttle,
    /// When the first of the certificates expires, and until when this answer is used.
    first_end: Mutex<Option<(OffsetDateTime, Duration)>>,
}

/// The caches for a part of the names.
struct Shard {
    known: LruCache<HostPattern, Known>,
    refused: LruCache<HostPattern, Refused>,
    /// Lookups that are under way. Other lookups of the same name wait for the same answer.
    pending: HashMap<HostPattern, Arc<Answer>>,
}

type Answer = OnceCell<Found<Arc<LoadedCertificate>>>;

struct Known {
    certificate: Arc<LoadedCertificate>,
    recheck: Duration,
}

struct Refused {
    reason: Option<LookupError>,
    recheck: Duration,
}

impl CertificateDirectory {
    /// Opens the directory of certificates whose keys are in `keys`. Reads no certificate yet.
    ///
    /// # Errors
    ///
    /// If it can't be read, or is no directory.
    pub(crate) fn open(
        path: &Path,
        keys: Arc<dyn KeySource>,
        lookups: Arc<Lookups>,
    ) -> std::io::Result<Arc<Self>> {
        std::fs::read_dir(path)?;
        Ok(Arc::new(Self::new(Source::Files(path.to_owned()), keys, lookups)))
    }

    /// The sites that the cluster holds. Asks no engine yet.
    pub(crate) fn of_cluster(
        objects: Arc<dyn SharedObjects>,
        keys: Arc<dyn KeySource>,
        lookups: Arc<Lookups>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| {
            Self::new(Source::Cluster(Cluster::new(objects, Weak::clone(this))), keys, lookups)
        })
    }

    fn new(source: Source, keys: Arc<dyn KeySource>, lookups: Arc<Lookups>) -> Self {
        Self {
            source,
            keys,
            start: Instant::now(),
            hasher: RandomState::new(),
            shards: std::array::from_fn(|_| Mutex::new(Shard::new())),
            at_a_time: Semaphore::new(AT_A_TIME),
            budget: SharedBucket::new(MOST),
            lookups,
            log_throttle: Throttle::bursts(LOG_LINES, Duration::from_secs(1)),
            first_end: Mutex::default(),
        }
    }

    /// Its path; `None` for the cluster.
    pub(crate) fn path(&self) -> Option<&Path> {
        match &self.source {
            Source::Files(path) => Some(path),
            Source::Cluster(_) => None,
        }
    }

    /// Has a host's certificate, or every one, looked up again when a client asks for it.
    fn outdate(&self, host: Option<&HostPattern>) {
        let Some(host) = host else {
            for shard in &self.shards {
                let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
                shard.known.iter_mut().for_each(|(_, known)| known.recheck = Duration::ZERO);
                shard.refused.clear();
            }
            return;
        };
        let mut shard = self.shard(host);
        shard.known.peek_mut(host).into_iter().for_each(|known| known.recheck = Duration::ZERO);
        shard.refused.pop(host);
    }

    /// Returns when the first of the remembered certificates expires; `None` if none was asked for.
    /// This looks at all of them, so the answer is kept for as long as files are not checked again.
    pub(crate) fn first_end(&self) -> Option<OffsetDateTime> {
        let now = self.start.elapsed();
        let mut known = self.first_end.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((first, until)) = *known
            && now < until
        {
            return Some(first);
        }
        let first_of = |shard: &Mutex<Shard>| {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            shard.known.iter().map(|(_, known)| known.certificate.validity.not_after).min()
        };
        let first = self.shards.iter().filter_map(first_of).min();
        *known = first.map(|first| (first, now + RECHECK));
        first
    }

    async fn find(&self, name: &str) -> Found<Arc<LoadedCertificate>> {
        // Only valid host names get to the file system: no separator, no `..`, no empty label.
        let Ok(host) = name.parse::<HostPattern>() else { return Ok(None) };
        if host.is_any() || host.wildcard_suffix().is_some() {
            return Ok(None);
        }
        if let Some(certificate) = self.of_file(&host).await? {
            return Ok(Some(certificate));
        }
        let wildcard =
            name.split_once('.').and_then(|(_, parent)| format!("*.{parent}").parse().ok());
        match wildcard {
            Some(wildcard) => self.of_file(&wildcard).await,
            None => Ok(None),
        }
    }

    /// Returns the certificate in the file of this name or wildcard.
    async fn of_file(&self, host: &HostPattern) -> Found<Arc<LoadedCertificate>> {
        let (answer, previous) = {
            let now = self.start.elapsed();
            let mut shard = self.shard(host);
            let previous = match shard.known.get(host) {
                Some(known) if now < known.recheck => {
                    self.lookups.count(Lookup::Cached);
                    return Ok(Some(Arc::clone(&known.certificate)));
                }
                known => known.map(|known| Arc::clone(&known.certificate)),
            };
            if let Some(refused) = shard.refused.get(host).filter(|refused| now < refused.recheck) {
                self.lookups.count(Lookup::Cached);
                return refused.reason.clone().map_or(Ok(None), Err);
            }
            (Arc::clone(shard.pending.entry(host.clone()).or_default()), previous)
        };
        let waiting = Waiting { directory: self, host, answer: &answer };
        let found = answer.get_or_init(|| self.look(host, previous)).await.clone();
        drop(waiting);
        found
    }

    /// Asks the source, and remembers its answer.
    async fn look(
        &self,
        host: &HostPattern,
        previous: Option<Arc<LoadedCertificate>>,
    ) -> Found<Arc<LoadedCertificate>> {
        let (found, revision) = match &self.source {
            _ if host.as_str().len() > LONGEST_NAME => (Ok(None), None),
            _ if self.budget.take().is_err() => (Err(LookupError::Busy), None),
            Source::Files(path) => (self.read(path, host, previous.clone()).await, None),
            Source::Cluster(cluster) => cluster.ask(host, &self.keys, previous.clone()).await,
        };
        let is_usable = found.is_ok();
        self.lookups.count(match &found {
            Ok(Some(_)) => Lookup::Read,
            Ok(None) => Lookup::Absent,
            Err(LookupError::Unusable(_)) => Lookup::Unusable,
            Err(LookupError::Busy) => Lookup::Busy,
        });
        let found = match (found, previous) {
            // The last good certificate stays in use, as at a reload.
            (Err(error), Some(previous)) => {
                if error != LookupError::Busy
                    && let Some(held_back) = self.log_throttle.pass()
                {
                    tracing::error!(
                        site = host.as_str(), %error, held_back,
                        "keeping the previous certificate"
                    );
                }
                Ok(Some(previous))
            }
            (found, _) => found,
        };
        let mut shard = self.shard(host);
        let holds = match &self.source {
            Source::Files(_) => RECHECK,
            Source::Cluster(cluster) => cluster.holds(revision, is_usable),
        };
        let recheck = self.start.elapsed() + holds;
        match &found {
            Ok(Some(certificate)) => {
                let certificate = Arc::clone(certificate);
                shard.refused.pop(host);
                shard.known.put(host.clone(), Known { certificate, recheck });
            }
            // This is not remembered: the proxy is busy now, which says nothing about the name.
            Err(LookupError::Busy) => {}
            Ok(None) | Err(LookupError::Unusable(_)) => {
                shard.known.pop(host);
                shard.refused.put(host.clone(), Refused { reason: found.clone().err(), recheck });
            }
        }
        found
    }

    async fn read(
        &self,
        directory: &Path,
        host: &HostPattern,
        previous: Option<Arc<LoadedCertificate>>,
    ) -> Found<Arc<LoadedCertificate>> {
        // The semaphore is never closed.
        let Ok(_permit) = self.at_a_time.acquire().await else { return Err(LookupError::Busy) };
        let (path, host, keys) =
            (directory.join(file_name(host)), host.clone(), Arc::clone(&self.keys));
        let read = tokio::task::spawn_blocking(move || {
            LoadedCertificate::of_host(&path, &host, &*keys, previous.as_ref(), LARGEST)
        });
        match read.await {
            Ok(read) => read.map_err(|error| LookupError::Unusable(error.to_string().into())),
            Err(ended) => Err(LookupError::Unusable(ended.to_string().into())),
        }
    }

    fn shard(&self, host: &HostPattern) -> MutexGuard<'_, Shard> {
        // The lowest byte of the hash is enough: there are fewer than 256 shards.
        let at = usize::from(self.hasher.hash_one(host).to_le_bytes()[0]) % SHARDS;
        self.shards[at].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CertificateLookup for CertificateDirectory {
    fn find<'a>(
        &'a self,
        name: &'a str,
    ) -> Pin<Box<dyn Future<Output = Found<Arc<CertifiedKey>>> + 'a>> {
        Box::pin(async move {
            let found = Self::find(self, name).await?;
            Ok(found.map(|loaded| Arc::clone(&loaded.certified_key)))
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
        let part = |all: usize| NonZeroUsize::new(all / SHARDS).unwrap_or(NonZeroUsize::MIN);
        Self {
            known: LruCache::new(part(KNOWN)),
            refused: LruCache::new(part(REFUSED)),
            pending: HashMap::new(),
        }
    }
}

/// A lookup that waits for an answer. It removes the answer from the pending ones when it ends, if
/// the answer is there or if no other lookup waits for it. So there are never more pending answers
/// than handshakes, even if clients disconnect.
struct Waiting<'a> {
    directory: &'a CertificateDirectory,
    host: &'a HostPattern,
    answer: &'a Arc<Answer>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut shard = self.directory.shard(self.host);
        let is_mine =
            shard.pending.get(self.host).is_some_and(|known| Arc::ptr_eq(known, self.answer));
        // Two references are left: that of the pending answers, and this one.
        if is_mine && (self.answer.initialized() || Arc::strong_count(self.answer) == 2) {
            shard.pending.remove(self.host);
        }
    }
}

/// Returns the name of the file for this name or wildcard.
fn file_name(host: &HostPattern) -> String {
    match host.wildcard_suffix() {
        Some(suffix) => format!("_.{suffix}.pem"),
        None => format!("{host}.pem"),
    }
}

/// Returns the name or wildcard that a file of this name is for; `None` if it is for none.
pub(crate) fn host_of(file_name: &str) -> Option<HostPattern> {
    let stem = file_name.strip_suffix(".pem")?;
    let host: HostPattern = match stem.strip_prefix("_.") {
        Some(suffix) => format!("*.{suffix}").parse().ok()?,
        None => stem.parse().ok()?,
    };
    // A file with another spelling, such as upper case, is never looked for.
    (self::file_name(&host) == file_name && !host.is_any()).then_some(host)
}

#[cfg(test)]
mod tests;
