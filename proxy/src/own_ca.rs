//! Has the engines renew the certificates of their own CA, and stores the results where a reload
//! finds them.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keycore_client::Error;
use keycore_sync::Backoff;
use keycore_wire::RefusalCode;
use time::OffsetDateTime;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::atomic_file::{self, Access, Durability};
use crate::certs::chain::{Chain, ChainError};
use crate::certs::health::Validity;
use crate::certs::renewed;
use crate::certs::served::SiteCertificates;
use crate::config::{CertificateSource, Config};
use crate::file_io;
use crate::finding::{Finding, Kind};
use crate::metrics::AcmeMetrics;
use crate::signing::CertificateKeys;
use crate::signing::keys::KeySource;

/// Maximum time between checks of the system clock, which may be adjusted.
const MAX_SLEEP: Duration = Duration::from_secs(10);

/// How often the engines are asked about a certificate that is due or was renewed. They decide when
/// to renew it, and report a revocation. A short lifetime shortens this.
const INTERVAL: Duration = Duration::from_hours(24);

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_hours(1));

/// The configured certificate files, any of which may be from the engines' CA.
pub(crate) struct Plan {
    directory: PathBuf,
    files: Vec<ServedFile>,
}

struct ServedFile {
    site: Box<str>,
    configured: PathBuf,
    /// That of the served certificate, which may be a renewal.
    validity: Validity,
    /// Whether that is not the configured one. It may be a copy of a renewal whose file is lost.
    is_replaced: bool,
}

/// The result of the last request for a file.
struct Status {
    next: OffsetDateTime,
    failures: u32,
    finding: Option<Finding>,
}

#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error(transparent)]
    Engine(#[from] Error),
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("can't write to {}: {source}", .directory.display())]
    Unwritable { directory: PathBuf, source: io::Error },
}

impl Plan {
    pub(crate) fn new(config: &Config, served: &BTreeMap<Box<str>, SiteCertificates>) -> Self {
        let mut files = Vec::new();
        for site in &config.sites {
            let CertificateSource::Files(configured) = &site.cert else { continue };
            let Some(certificates) = served.get(site.name()) else { continue };
            for (configured, path) in configured.iter().zip(&certificates.files) {
                if !config.is_in_document(configured)
                    && let Some(served) = certificates.served.iter().find(|it| it.path == *path)
                {
                    files.push(ServedFile {
                        site: site.name().into(),
                        configured: configured.clone(),
                        validity: served.certificate.validity,
                        is_replaced: path != configured || served.rejected.is_some(),
                    });
                }
            }
        }
        Self { directory: renewed::directory(config), files }
    }
}

impl ServedFile {
    fn lifetime(&self) -> Duration {
        (self.validity.not_after - self.validity.not_before).try_into().unwrap_or_default()
    }

    fn needs_request(&self, now: OffsetDateTime) -> bool {
        self.is_replaced || now + self.lifetime() / 3 >= self.validity.not_after
    }
}

/// Renews certificates until the future is dropped.
pub(crate) async fn run<T>(
    mut configurations: watch::Receiver<T>,
    current: fn(&T) -> Arc<Plan>,
    keys: Arc<dyn KeySource>,
    metrics: Arc<AcmeMetrics>,
) -> Infallible {
    let Some(keys) = keys.certificate_keys() else { std::future::pending::<!>().await };
    // By the file and the expiry, so that another certificate in a file does not wait.
    let mut statuses = HashMap::<(PathBuf, OffsetDateTime), Status>::new();
    loop {
        let plan = current(&configurations.borrow_and_update());
        let now = OffsetDateTime::now_utc();
        let mut previous = std::mem::take(&mut statuses);
        for file in plan.files.iter().filter(|file| file.needs_request(now)) {
            let key = (file.configured.clone(), file.validity.not_after);
            if statuses.contains_key(&key) {
                continue;
            }
            let status = match previous.remove(&key) {
                // A time that is too far ahead remains from a clock that was wrong.
                Some(status) if (now..=now + INTERVAL).contains(&status.next) => status,
                last => request(file, &plan.directory, &keys, last).await,
            };
            statuses.insert(key, status);
        }
        metrics
            .set_own_ca_findings(statuses.values().filter_map(|it| it.finding.clone()).collect());
        let next = statuses.values().map(|it| it.next).min().unwrap_or(now + MAX_SLEEP);
        let wait = Duration::try_from(next - now).unwrap_or_default().min(MAX_SLEEP);
        if let Ok(Err(_)) = timeout(wait, configurations.changed()).await {
            sleep(wait).await;
        }
    }
}

async fn request(
    file: &ServedFile,
    directory: &Path,
    keys: &Arc<dyn CertificateKeys>,
    last: Option<Status>,
) -> Status {
    let configured = file.configured.clone();
    let directory = directory.to_owned();
    let keys = Arc::clone(keys);
    let outcome = spawn_blocking(move || renew(&configured, &directory, &*keys)).await;
    let now = OffsetDateTime::now_utc();
    let site = &*file.site;
    let error = match outcome {
        Ok(Err(error)) => error,
        outcome => {
            if let Ok(Ok(Some(not_after))) = outcome {
                tracing::info!(site, %not_after, "renewed the certificate of the engines' CA");
            }
            let interval = (file.lifetime() / 24).clamp(MAX_SLEEP, INTERVAL);
            return Status { next: now + interval, failures: 0, finding: None };
        }
    };
    let (failures, mut finding) = last.map_or((0, None), |it| (it.failures, it.finding));
    // An outage of the engines has its own finding, and says nothing about this certificate.
    if !matches!(error, RenewError::Engine(ref error) if !matches!(error, Error::Refused(_))) {
        let cause = format!("{} is not renewed: {error}", file.configured.display());
        let new = Finding {
            remedy: "see \"Renewal\" in docs/setup.md",
            ..Finding::warning(Kind::RenewalFailing, site, cause)
        };
        if finding.as_ref().is_none_or(|old| old.cause != new.cause) {
            tracing::warn!(site, "{}", new.cause);
        }
        finding = Some(new);
    }
    let failures = failures.saturating_add(1);
    Status { next: now + BACKOFF.delay_after(failures), failures, finding }
}

/// Stores the latest renewal of the certificate in `configured`. Returns its expiry if it is a new
/// one. Blocks.
fn renew(
    configured: &Path,
    directory: &Path,
    keys: &dyn CertificateKeys,
) -> Result<Option<OffsetDateTime>, RenewError> {
    // A reload reports a file that can't be used.
    let Some(original) = renewed::load(configured).filter(renewed::is_from_private_ca) else {
        return Ok(None);
    };
    let path = renewed::file(directory, &original);
    let stored = renewed::load(&path);
    let is_expected = stored.is_some() || renewed::has_own_issuer_name(&original);
    let leaf = match keys.renew_certificate(original.leaf()) {
        Ok(leaf) => leaf,
        // Unless the engines have recognized it, it may be from any other private CA.
        Err(Error::Refused(refusal))
            if !is_expected && refusal.code != RefusalCode::KeyNotSuitable =>
        {
            return Ok(None);
        }
        Err(error) => return Err(error.into()),
    };
    if **stored.as_ref().unwrap_or(&original).leaf() == leaf {
        return Ok(None);
    }
    let mut certificates = original.certificates().to_vec();
    certificates[0] = leaf.into();
    let chain = Chain::from_der(certificates, &path)?;
    let pem = chain.to_pem();
    let write = move |path: &Path| {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        atomic_file::replace(path, pem.as_bytes(), Access::Public, Durability::Synced)
    };
    match file_io::call(&path, write) {
        Ok(_) => Ok(Some(chain.not_after())),
        Err(source) => Err(RenewError::Unwritable { directory: directory.to_owned(), source }),
    }
}
