//! The state of ACME, as `hsm-proxy check` and `hsm-proxy certificates` report it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use hsm_certs::{CertificateKind, StoredSite};
use keycore_wire::{ListObjects, MAX_PAGE, ObjectFilter};
use rustix::fs::{Access, access};
use serde::Serialize;
use time::OffsetDateTime;

use super::account_key::{AccountKey, KeyKind};
use super::block_on;
use super::cluster::ClusterHosts;
use super::directory::Directory;
use super::error::AcmeError;
use super::https::HttpsClient;
use super::order_params::OrderParams;
use super::renewal::{ari_warning, default_renewal_time};
use super::revoked::is_revoked;
use super::site::{AcmeSite, missing_names};
use super::site_key;
use super::state::{Progress, SiteFiles};
use crate::certs::chain::Chain;
use crate::config::{AcmeSettings, ChallengeKind, Config, SiteSettings};
use crate::file_io;
use crate::finding::Finding;
use crate::metrics::failed_order_finding;
use crate::signing::keys::KeySource;
use crate::signing::{CertificateKeys, SharedObjects};

/// Maximum number of pages of the cluster's objects to search for sites: about 2,000 sites.
const MAX_PAGES: usize = 64;

/// Maximum number of failed orders of the cluster's sites to report.
const MAX_FAILURES: usize = 20;

/// The next renewal of a certificate.
#[derive(Clone, Serialize, serde::Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub(crate) enum Renewal {
    /// The proxy does not order it.
    Manual,
    Due,
    /// `at` is in Unix time, and approximate: the CA may suggest another time.
    Scheduled {
        at: i64,
    },
    Failing {
        reason: String,
    },
}

impl Renewal {
    pub(crate) fn new(chain: Option<&Chain>, failure: Option<String>) -> Self {
        let time = chain.map(|chain| default_renewal_time(chain, 0.5));
        match (failure, time.filter(|time| *time > OffsetDateTime::now_utc())) {
            (Some(reason), _) => Self::Failing { reason },
            (None, Some(time)) => Self::Scheduled { at: time.unix_timestamp() },
            (None, None) => Self::Due,
        }
    }
}

impl fmt::Display for Renewal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Manual => f.write_str("manual"),
            Self::Due => f.write_str("due"),
            Self::Scheduled { at } => {
                let time = OffsetDateTime::UNIX_EPOCH + time::Duration::seconds(*at);
                write!(f, "about {}", time.date())
            }
            Self::Failing { reason } => write!(f, "failing: {reason}"),
        }
    }
}

/// Returns one line for each setting of the sites that may prevent issuance.
pub(super) fn site_warnings(config: &Config) -> Vec<String> {
    config.sites.iter().filter_map(|site| unreachable_stream(config, site)).collect()
}

/// The same for the CA with these `settings`, which may lack a setting or be unreachable. Also
/// returns its directory, if that was fetched. Blocks.
pub(super) fn config_warnings(
    config: &Config,
    settings: &AcmeSettings,
) -> (Vec<String>, Option<Directory>) {
    let mut hosts = sites_of(config, settings).flat_map(|site| &site.host);
    let mut warnings = Vec::new();
    // A CA with its own trust anchors is private, and may certify any name.
    if settings.ca.is_none()
        && let Some(host) = hosts.find(|host| !host.is_any() && !is_public(host.as_str()))
    {
        warnings.push(format!(
            "acme: public CAs do not issue certificates for {host}: it is not a public DNS name"
        ));
    }
    if settings.eab_kid.is_some() && settings.contact.is_empty() {
        warnings.push(
            "acme.contact is empty: some CAs with external account binding reject an account \
             without a contact, which uses up the EAB key; set contact = \
             [\"mailto:operator@example.org\"]"
                .to_owned(),
        );
    }
    let https = HttpsClient::from_settings(settings);
    let directory = block_on(Directory::fetch(&https, &settings.directory));
    match &directory {
        Ok(directory) => warnings.extend(unmet_requirements(config, settings, directory)),
        Err(reason) => warnings.push(format!("acme.directory: {reason}")),
    }
    if let Ok(directory) = &directory
        && let Err(reason) = reach_renewal_info(&https, settings, directory)
    {
        warnings.push(format!("acme: {}", ari_warning(&settings.directory, &reason)));
    }
    (warnings, directory.ok())
}

/// Fails if the CA lists renewal information that the proxy can't request. Blocks.
fn reach_renewal_info(
    https: &HttpsClient,
    settings: &AcmeSettings,
    directory: &Directory,
) -> Result<(), AcmeError> {
    let url = directory.renewal_info()?.filter(|it| !it.same_origin(&settings.directory));
    // Any status will do, since the request names no certificate.
    url.map_or(Ok(()), |url| block_on(https.get_renewal_info(&url)).map(drop))
}

/// Returns the sites that order from the CA with these `settings`.
pub(super) fn sites_of<'a>(
    config: &'a Config,
    settings: &AcmeSettings,
) -> impl Iterator<Item = &'a SiteSettings> {
    let ordering = config.sites.iter().filter(|site| config.may_order(site));
    ordering.filter(|site| *site.acme.directory(&config.acme) == settings.directory)
}

/// Returns a warning if no certificate can be stored, and so none is ordered. Blocks.
pub(crate) fn storage_problem(settings: &AcmeSettings) -> Option<String> {
    let reason = file_io::call(&settings.state_dir, |path| Ok(unwritable(path)));
    let reason = reason.unwrap_or_else(|error| Some(error.to_string()))?;
    Some(format!("acme.state-dir: certificates can't be stored: {reason}"))
}

/// Returns a warning if the CA can't validate a stream's names, because it does not connect to the
/// stream's port.
fn unreachable_stream(config: &Config, site: &SiteSettings) -> Option<String> {
    let is_ordered = site.stream.is_some() && config.may_order(site);
    let settings = is_ordered.then(|| site.acme.apply(&config.acme))?;
    if settings.chooses_challenge() && config.proxy.redirect_listen.iter().any(|it| it.port() == 80)
    {
        return None;
    }
    let (port, key) = match settings.challenge() {
        ChallengeKind::TlsAlpn01 => (443, "listen"),
        ChallengeKind::Http01 => (80, "plain-listen"),
        ChallengeKind::Dns01 => return None,
    };
    config.listeners().all(|(address, _)| address.port() != port).then(|| {
        format!(
            "acme: {}: the CA validates a stream's names on port {port}, not on the stream's: \
             add that port to proxy.{key}, forward it there, or use challenge = \"dns-01\"",
            site.name()
        )
    })
}

/// Returns a warning if the last order of a site with `cert = "acme"` has failed.
pub(crate) fn last_failure(defaults: &AcmeSettings, site: &SiteSettings) -> Option<String> {
    Some(failure_warning(
        site.name(),
        &failure_of(stored_progress(defaults, site, CertificateKind::Classical)?)?,
    ))
}

/// Returns a finding for each site with `cert = "acme"` whose last order has failed. Blocks.
pub(crate) fn failed_orders(config: &Config) -> Vec<Finding> {
    let sites = config.acme_sites();
    let failed = sites.iter().filter_map(|site| {
        let reason = failure_of(stored_progress(&config.acme, site, CertificateKind::Classical)?)?;
        let file = config.acme.certificate_file(site);
        let chain = file_io::call(&file, |path| Ok(Chain::load(path).ok())).ok().flatten();
        let missing = missing_names(chain.as_ref(), &site.host);
        Some(failed_order_finding(site.name(), &reason, &missing))
    });
    let ordering = sites.iter().filter(|site| config.post_quantum_file(site).is_some());
    let post_quantum = ordering.filter_map(|site| {
        let kind = CertificateKind::PostQuantum;
        let reason = failure_of(stored_progress(&config.acme, site, kind)?)?;
        Some(Finding::failed_order(&kind.subject(site.name()), &reason))
    });
    failed.chain(post_quantum).collect()
}

fn certificate_file(
    defaults: &AcmeSettings,
    site: &SiteSettings,
    kind: CertificateKind,
) -> PathBuf {
    match kind {
        CertificateKind::Classical => defaults.certificate_file(site),
        CertificateKind::PostQuantum => defaults.post_quantum_file(site),
    }
}

fn stored_progress(
    defaults: &AcmeSettings,
    site: &SiteSettings,
    kind: CertificateKind,
) -> Option<Progress> {
    let order_params = OrderParams::new(&site.acme.apply(defaults).for_kind(kind), &site.host);
    let files = SiteFiles { certificate: certificate_file(defaults, site, kind) };
    let stored = file_io::call(&defaults.state_dir, move |_| Ok(files.read())).ok()?;
    Some(stored.for_order(&order_params))
}

fn failure_of(Progress { failure, failures, .. }: Progress) -> Option<String> {
    failure.or_else(|| (failures > 0).then(|| "see the log".to_owned()))
}

/// Describes the next order of a site with `cert = "acme"`. Blocks.
pub(crate) fn site_renewal(
    defaults: &AcmeSettings,
    site: &SiteSettings,
    kind: CertificateKind,
) -> Renewal {
    let progress = stored_progress(defaults, site, kind).unwrap_or_default();
    let file = certificate_file(defaults, site, kind);
    let chain = Chain::load(&file).ok().filter(|_| !is_revoked(&file));
    let is_current = |chain: &Chain| site.host.iter().all(|it| chain.covers(&it.to_certified()));
    let chain = chain.filter(|chain| is_current(chain) && !progress.is_forced);
    Renewal::new(chain.as_ref(), failure_of(progress))
}

/// Returns warnings about the failed orders of the sites stored in the cluster. Blocks.
pub(crate) fn cluster_warnings(config: &Config, keys: &dyn KeySource) -> Vec<String> {
    let is_used = config.sites.iter().any(|site| site.cert.is_ordered_in_cluster());
    let Some(objects) = keys.objects().filter(|_| is_used) else { return Vec::new() };
    let is_in_use = in_use(config);
    let warning = |site: StoredSite| {
        let subject = site.kind.subject(site.name.as_str());
        is_in_use(&site).then_some(failure_warning(&subject, &site.renewal?.failure?))
    };
    match stored_certificates(&*objects) {
        Ok(sites) => sites.into_iter().filter_map(warning).take(MAX_FAILURES).collect(),
        Err(error) => vec![format!("the cluster's sites were not checked: {error}")],
    }
}

/// Returns a filter that leaves out the post-quantum certificates that `config` has turned off.
pub(crate) fn in_use(config: &Config) -> impl Fn(&StoredSite) -> bool {
    let sites = config.sites.iter().filter(|site| site.cert.is_ordered_in_cluster());
    let hosts = ClusterHosts::new(sites).with_post_quantum(&config.acme);
    move |site| site.kind == CertificateKind::Classical || hosts.find(site.name.as_str()).is_some()
}

/// Returns the sites stored in the cluster, if the configuration serves them. Returns none after a
/// failure, which [`cluster_warnings`] reports. Blocks.
pub(crate) fn cluster_sites(config: &Config, keys: &dyn KeySource) -> Vec<StoredSite> {
    let is_used = config.sites.iter().any(|site| site.cert.is_ordered_in_cluster());
    match keys.objects() {
        Some(objects) if is_used => stored_sites(&*objects).unwrap_or_default(),
        _ => Vec::new(),
    }
}

/// Returns the sites among the first [`MAX_PAGES`] pages of the cluster's objects. Blocks.
pub(super) fn stored_sites(objects: &dyn SharedObjects) -> Result<Vec<StoredSite>, AcmeError> {
    let mut sites = stored_certificates(objects)?;
    sites.retain(|site| site.kind == CertificateKind::Classical);
    Ok(sites)
}

/// Like [`stored_sites`], with the post-quantum certificates.
fn stored_certificates(objects: &dyn SharedObjects) -> Result<Vec<StoredSite>, AcmeError> {
    let mut sites = Vec::new();
    let mut request = ListObjects { which: ObjectFilter::All, after: None, limit: MAX_PAGE };
    for _ in 0..MAX_PAGES {
        let page = objects.list(&request)?;
        request.after = page.objects.last().map(|last| last.id);
        let contents = page.objects.iter().map(|it| &it.content);
        sites.extend(contents.filter_map(StoredSite::from_any_content));
        if !page.more {
            break;
        }
    }
    Ok(sites)
}

fn failure_warning(site: &str, failure: &str) -> String {
    format!("acme: {site}: {}", Finding::failed_order(site, failure).cause)
}

/// Returns a warning for each setting that conflicts with the CA's directory.
fn unmet_requirements(
    config: &Config,
    settings: &AcmeSettings,
    directory: &Directory,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if directory.meta.external_account_required && settings.eab_kid.is_none() {
        let host = settings.directory.host();
        warnings.push(format!(
            "acme.eab-kid is missing: {host} requires external account binding; get an eab-kid \
             and a key from the CA"
        ));
    }
    let mut errors = BTreeSet::new();
    for site in sites_of(config, settings) {
        for kind in [CertificateKind::Classical, CertificateKind::PostQuantum] {
            let checked = directory.check_profile(&site.acme.apply(&config.acme).for_kind(kind));
            errors.extend(checked.err().map(|error| error.to_string()));
        }
    }
    warnings.extend(errors);
    warnings
}

/// Returns warnings about account and site keys that may exist outside the engines. Blocks.
pub(crate) fn key_warnings(config: &Config, keys: &dyn CertificateKeys) -> Vec<String> {
    let mut warnings = Vec::new();
    if config.sites.iter().any(|site| config.may_order(site))
        && let Err(error) = check_keys(config, keys, &mut warnings)
    {
        warnings.push(format!("acme: the origin of the keys was not checked: {error}"));
    }
    warnings
}

fn check_keys(
    config: &Config,
    keys: &dyn CertificateKeys,
    warnings: &mut Vec<String>,
) -> Result<(), AcmeError> {
    let settings = &config.acme;
    // Once there is a restricted key, only the CA knows which one has the account.
    if keys.find(&settings.account_key)?.is_some_and(|key| !key.info.is_confined())
        && !matches!(
            AccountKey::find(keys, &settings.account_key, KeyKind::Restricted),
            Ok(Some(_))
        )
    {
        warnings.push(AccountKey::imported_or_extractable_warning(&settings.account_key));
    }
    for site in &config.acme_sites() {
        let file = settings.certificate_file(site);
        let settings = site.acme.apply(settings);
        let Some(site) = AcmeSite::new(&site.host, &site.acme, &file) else { continue };
        let chain = file_io::call(&file, |path| Ok(Chain::load(path).ok())).unwrap_or_default();
        let found = site_key::choose(keys, &site.name, &settings, chain.as_ref())?.preferred;
        warnings.extend(found.warnings.iter().map(|text| format!("acme: {}: {text}", site.name)));
        if let Some(key) = found.existing
            && !key.info.is_confined()
        {
            let failure =
                AcmeError::ImportedOrExtractableKey { label: key.info.label, id: key.info.id };
            warnings.push(format!("acme: {}: {failure}", site.name));
        }
        if let Some(chain) = chain
            && !keys.has_confined_key(chain.spki_sha256())?
        {
            warnings.push(format!(
                "acme: the key of {} is missing, imported or extractable, so the proxy renews the \
                 certificate early. Revoke it if someone else may have the key",
                file.display()
            ));
        }
    }
    Ok(())
}

/// Whether a public CA may certify the name. None certifies names with underscores, single
/// words, or names that are reserved for private networks (RFC 6761, RFC 6762, RFC 8375) or
/// commonly used there.
pub(super) fn is_public(host: &str) -> bool {
    const PRIVATE: [&str; 11] = [
        "local",
        "localhost",
        "internal",
        "intranet",
        "private",
        "corp",
        "home",
        "lan",
        "arpa",
        "test",
        "invalid",
    ];
    let last = host.rsplit_once('.').map(|(_, last)| last);
    !host.contains('_') && last.is_some_and(|last| !PRIVATE.contains(&last))
}

/// Returns why files can't be written in this directory. If it does not exist yet, checks its
/// nearest existing ancestor.
fn unwritable(directory: &Path) -> Option<String> {
    let current_dir = Path::new(".");
    let existing = directory.ancestors().find(|path| path.exists()).unwrap_or(current_dir);
    let needed = Access::WRITE_OK | Access::EXEC_OK;
    let error = if existing.is_dir() {
        access(existing, needed).err()?.into()
    } else {
        io::Error::from(io::ErrorKind::NotADirectory)
    };
    Some(format!("{} can't be written to: {error}", existing.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_names_are_distinguished_from_public_ones() {
        for host in ["example.org", "www.example.co.uk", "xn--bcher-kva.example"] {
            assert!(is_public(host), "{host}");
        }
        for host in [
            "a_b.example.org",
            "intranet",
            "nas.local",
            "localhost",
            "git.corp",
            "router.home.arpa",
        ] {
            assert!(!is_public(host), "{host}");
        }
    }

    #[test]
    fn missing_directory_is_checked_through_its_ancestor() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("file"), "").unwrap();
        assert_eq!(unwritable(&directory.path().join("new/acme")), None);
        let reason = unwritable(&directory.path().join("file/acme")).unwrap();
        assert!(reason.contains("file can't be written to"), "{reason}");
    }
}
