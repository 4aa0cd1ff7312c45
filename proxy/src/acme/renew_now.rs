//! Requests a renewal from the running proxy, and reads its outcome.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hsm_certs::{CertificateKind, Renewal, StoredSite};
use keycore_wire::ObjectInfo;
use time::OffsetDateTime;

use super::adoption::{is_wildcard_copy, wildcard_finder};
use super::cluster::ClusterHosts;
use super::error::printable;
use super::site::ATTEMPT_TIMEOUT;
use super::state::{Progress, SiteFiles};
use super::{file_poll_interval, fingerprint, random_fraction};
use crate::atomic_file::{self, Access, Durability};
use crate::certs::chain::{Chain, ChainError};
use crate::config::{Config, SiteSettings};
use crate::signing::SharedObjects;

/// How long a proxy may take to start the order, after it can have noticed the request.
const START_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of attempts to update a stored site that is being changed concurrently.
const MAX_ATTEMPTS: usize = 8;

/// A renewal that has been requested. All methods block.
pub(crate) struct Request {
    target: Target,
    start_timeout: Duration,
}

enum Target {
    Files { files: SiteFiles, id: String },
    Cluster { objects: Arc<dyn SharedObjects>, name: String },
}

enum Status {
    Waiting,
    Running,
    /// The new certificate expires at this time.
    Renewed(OffsetDateTime),
}

/// Why a site has no new certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RenewError {
    #[error(
        "no site with cert = \"acme\" has this host, and no ACME site of the cluster this name"
    )]
    NoSuchSite,
    #[error(
        "can't write {}: {source}; acme.state-dir must belong to the proxy's user, and this \
         command must run as that user (--as)",
        .path.display()
    )]
    Unwritable { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Engine(#[from] keycore_client::Error),
    #[error("the site keeps being changed concurrently; try again")]
    Conflict,
    #[error(transparent)]
    TooLarge(#[from] hsm_certs::SiteTooLarge),
    #[error("the order failed, and the proxy will retry it: {}", printable(.0))]
    Failed(String),
    #[error(
        "no proxy has started the order; the request stays queued. Check that the proxy runs with \
         this configuration, and see its log"
    )]
    NotStarted,
    #[error("the order has not finished; see the proxy's log")]
    Unfinished,
    #[error(transparent)]
    Chain(#[from] ChainError),
}

impl Request {
    /// Requests a renewal of the site with this host. `cluster` is called only if that is not a
    /// site with `cert = "acme"`.
    pub(crate) fn send<E: From<RenewError>>(
        config: &Config,
        name: &str,
        cluster: impl FnOnce() -> Result<Option<Arc<dyn SharedObjects>>, E>,
    ) -> Result<Self, E> {
        if let Some(site) = site_with_host(config, name) {
            return Ok(Self::for_site(config, ordering_site(config, site))?);
        }
        let stored = config.sites.iter().filter(|site| site.cert.is_ordered_in_cluster());
        ClusterHosts::new(stored).find(name).ok_or(RenewError::NoSuchSite)?;
        let objects = cluster()?.ok_or(RenewError::NoSuchSite)?;
        force(&*objects, CertificateKind::Classical, name)?;
        let target = Target::Cluster { objects, name: name.to_owned() };
        Ok(Self { target, start_timeout: START_TIMEOUT })
    }

    fn for_site(config: &Config, site: &SiteSettings) -> Result<Self, RenewError> {
        let files = SiteFiles { certificate: config.acme.certificate_file(site) };
        let id = write_request(&files)?;
        let start_timeout = START_TIMEOUT + file_poll_interval(config.sites.len());
        Ok(Self { target: Target::Files { files, id }, start_timeout })
    }

    /// Returns the file that gets the certificate, unless that is stored in the cluster.
    pub(crate) fn certificate_file(&self) -> Option<&Path> {
        match &self.target {
            Target::Files { files, .. } => Some(&files.certificate),
            Target::Cluster { .. } => None,
        }
    }

    /// Whether a proxy is busy with an earlier order of the site.
    fn is_queued_behind_order(&self) -> bool {
        matches!(&self.target, Target::Files { files, .. } if files.is_locked())
    }

    /// Waits for the outcome of the first attempt. Returns when the new certificate expires.
    pub(crate) fn wait(&self) -> Result<OffsetDateTime, RenewError> {
        let since = Instant::now();
        let mut start_deadline = since + self.start_timeout;
        loop {
            match self.status()? {
                Status::Renewed(not_after) => return Ok(not_after),
                Status::Waiting if Instant::now() > start_deadline => {
                    if !self.is_queued_behind_order() {
                        return Err(RenewError::NotStarted);
                    }
                    start_deadline = Instant::now() + self.start_timeout;
                }
                _ if since.elapsed() > self.start_timeout + ATTEMPT_TIMEOUT => {
                    return Err(RenewError::Unfinished);
                }
                Status::Waiting | Status::Running => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn status(&self) -> Result<Status, RenewError> {
        match &self.target {
            Target::Files { files, id } => {
                let progress = files.read();
                match progress.failure {
                    _ if progress.request.as_ref() != Some(id) => Ok(Status::Waiting),
                    Some(failure) => Err(RenewError::Failed(failure)),
                    None if progress.is_forced => Ok(Status::Running),
                    None => Ok(Status::Renewed(Chain::load(&files.certificate)?.not_after())),
                }
            }
            Target::Cluster { objects, name } => {
                let (_, site) = find(&**objects, CertificateKind::Classical, name)?;
                match (site.not_after(), site.renewal) {
                    (_, Some(Renewal { failure: Some(failure), .. })) => {
                        Err(RenewError::Failed(failure))
                    }
                    (_, Some(Renewal { due: 0, .. })) => Ok(Status::Waiting),
                    (Some(not_after), Some(Renewal { is_forced: false, .. })) => {
                        Ok(Status::Renewed(not_after))
                    }
                    _ => Ok(Status::Running),
                }
            }
        }
    }
}

/// Requests the post-quantum certificate of the site that `request` has renewed, and does not wait
/// for it. Returns whether the site has such an order. Blocks.
pub(crate) fn request_post_quantum(
    config: &Config,
    name: &str,
    request: &Request,
) -> Result<bool, RenewError> {
    if let Target::Cluster { objects, name } = &request.target {
        let hosts = ClusterHosts::from_config(config).with_post_quantum(&config.acme);
        if hosts.find(name).is_none() {
            return Ok(false);
        }
        return match force(&**objects, CertificateKind::PostQuantum, name) {
            // The proxies are about to create it.
            Ok(()) | Err(RenewError::NoSuchSite) => Ok(true),
            Err(error) => Err(error),
        };
    }
    let site = site_with_host(config, name).map(|site| ordering_site(config, site));
    let Some(certificate) = site.and_then(|site| config.post_quantum_file(site)) else {
        return Ok(false);
    };
    // Without the directory, the first order has not begun.
    if config.acme.post_quantum_dir().exists() {
        write_request(&SiteFiles { certificate })?;
    }
    Ok(true)
}

fn site_with_host<'a>(config: &'a Config, name: &str) -> Option<&'a SiteSettings> {
    let mut sites = config.sites.iter().filter(|site| site.cert.is_acme());
    sites.find(|site| site.host.iter().any(|it| it.certified_name() == name))
}

/// Returns the site whose order renews the certificate of `site`. Blocks.
pub(crate) fn ordering_site<'a>(config: &'a Config, site: &'a SiteSettings) -> &'a SiteSettings {
    let files = SiteFiles { certificate: config.acme.certificate_file(site) };
    is_wildcard_copy(&files, &site.host)
        .then(|| wildcard_finder(config)(site))
        .flatten()
        .unwrap_or(site)
}

/// Creates the file of a request, and returns its id. Follows no link in its place, because the
/// caller may be root.
fn write_request(files: &SiteFiles) -> Result<String, RenewError> {
    let id = fingerprint(&random_fraction().to_be_bytes());
    let path = files.request_file();
    match atomic_file::replace(&path, id.as_bytes(), Access::Public, Durability::Unsynced) {
        Ok(_) => Ok(id),
        Err(source) => Err(RenewError::Unwritable { path, source }),
    }
}

/// Makes a site of the cluster due, like `hsm site renew`.
fn force(objects: &dyn SharedObjects, kind: CertificateKind, name: &str) -> Result<(), RenewError> {
    for _ in 0..MAX_ATTEMPTS {
        let (object, mut site) = find(objects, kind, name)?;
        // The current order may have a certificate already.
        let mut progress = Progress::parse(&site.renewal.take().unwrap_or_default().progress);
        progress.clear_failures();
        site.renewal =
            Some(Renewal { is_forced: true, progress: progress.bytes(), ..Renewal::default() });
        if objects.replace_unchanged(&object, site.content()?)?.is_some() {
            return Ok(());
        }
    }
    Err(RenewError::Conflict)
}

/// Returns the ACME site that proxies serve under this name.
pub(super) fn find(
    objects: &dyn SharedObjects,
    kind: CertificateKind,
    name: &str,
) -> Result<(ObjectInfo, StoredSite), RenewError> {
    let label = kind.label(name).ok_or(RenewError::NoSuchSite)?;
    let object = objects.all_labelled(&label)?.into_iter().next().ok_or(RenewError::NoSuchSite)?;
    let site = StoredSite::parse(kind, &object.content).filter(|site| site.renewal.is_some());
    Ok((object, site.ok_or(RenewError::NoSuchSite)?))
}
