//! `hsm-proxy check`: checks whether a configuration would work, and for how long.

mod acme_sites;
mod certificate;
mod control;
mod devices;
mod directory;
mod environment;
mod expiry;
mod ports;
mod start;

use std::collections::HashSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_service::proxy_output::{SITE_ERROR, SITE_WARNING, WARNING};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use crate::certs::chain::{Chain, parse};
use crate::certs::health::{KeyState, Problem, key_type_problem, uncovered_site_hosts};
use crate::certs::ocsp;
use crate::config::{Config, HostPattern, SiteSettings, UpstreamSettings};
use crate::file_loader::FileLoader;
use crate::observe::traces::Exporter;
use crate::signing::Side;
use crate::signing::engine_keys::EngineKeys;
use crate::signing::engine_keys::algorithm::from_spki;
use crate::signing::keys::{KeyFate, KeySource};
use crate::sites::policy::TlsPolicy;
use crate::{acme, file_io, files, spool};
use acme_sites::AcmeSites;

const NO_SITES: &str = "no [[site]] is configured: every client will be refused";

/// The results for all sites, in the configuration's order.
#[derive(Debug, Clone)]
pub struct Report {
    /// One report per certificate of each `[[site]]`, followed by one per `client-cert` of an
    /// `[[upstream]]`, one per device of the engines, one for `[traces]` if its files are unusable,
    /// one for `[control]`, one for any other errors that would keep the proxy or a site from
    /// starting, and one for CAA records that exclude the ACME account.
    pub sites: Vec<SiteReport>,
    /// Warnings that belong to no site, such as unreachable upstreams and world-writable files.
    pub warnings: Vec<String>,
}

/// The result for one certificate.
#[derive(Debug, Clone, Default)]
pub struct SiteReport {
    /// The site's hosts, comma-separated, or the name of the upstream or the device.
    pub hosts: String,
    /// The certificate's file, if the site has more than one.
    pub file: Option<PathBuf>,
    /// The key's algorithm, or a device's description; empty if no certificate could be read.
    pub key: String,
    /// Whole days until the certificate or its issuer expires, or its key is deleted.
    pub days_left: Option<i64>,
    /// Duration of the test signature. For the first site, this includes connecting and logging in.
    pub proof: Option<Duration>,
    /// Problems that prevent the site from working, one line each.
    pub errors: Vec<String>,
    /// Problems that need attention but don't prevent the site from working.
    pub warnings: Vec<String>,
}

/// Checks the configuration, which was loaded from `file`.
///
/// For every site certificate and upstream client certificate, this checks the chain, names and
/// expiry, and verifies a test signature made by an engine. It also connects to each upstream and
/// to the ACME CA, runs the health checks, tests the DNS-01 settings and the CAA records, and
/// checks file permissions.
pub fn check(config: &Config, file: &Path, keys: &EngineKeys, now: OffsetDateTime) -> Report {
    check_with_notes(config, file, keys, now).0
}

/// Like [`check`], and also returns the notes, for which the released [`Report`] has no field.
pub(crate) fn check_with_notes(
    config: &Config,
    file: &Path,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> (Report, Vec<String>) {
    let mut start_errors = start::load_errors(config, keys);
    if file_io::is_any_hanging() {
        // The other checks have no timeouts.
        start_errors.push("a file does not respond, so the other checks were skipped".to_owned());
        let sites = error_report("start", start_errors).into_iter().collect();
        let warnings = files::root_warnings(config, &files::ExposedFiles::new(config));
        return (Report { sites, warnings }, Vec::new());
    }
    let engines = Some(keys).filter(|_| config.needs_engines());
    let of_engines = engines.map(EngineKeys::query_findings).unwrap_or_default().into_iter();
    let certificates = config.sites.iter().flat_map(|site| {
        let files = config.certificate_files(site).into_iter();
        files.map(move |path| (site, path))
    });
    let acme = &AcmeSites::new(config, keys);
    let sites =
        certificates.map(|(site, path)| check_certificate(config, site, &path, acme, keys, now));
    let directories = config.sites.iter().filter_map(|site| Some((site, site.cert.directory()?)));
    let directories =
        directories.flat_map(|(site, path)| directory::check(config, site, path, keys, now));
    let client_certs = config
        .upstreams
        .iter()
        .filter_map(|upstream| Some((upstream, upstream.client_cert.as_ref()?)));
    let client_certs =
        client_certs.map(|(upstream, path)| check_client_cert(upstream, path, keys, now));
    let plain = config.sites.iter().filter(|site| !site.has_tls()).map(|site| SiteReport {
        hosts: format!("{} (plain HTTP)", hosts(site)),
        ..SiteReport::default()
    });
    let devices = devices::reports(&engines.map(EngineKeys::query_devices).unwrap_or_default());
    let traces = Exporter::check(&config.traces).err().map(|error| SiteReport {
        hosts: "[traces]".to_owned(),
        warnings: vec![error.to_string()],
        ..SiteReport::default()
    });
    let mut sites: Vec<SiteReport> = sites
        .chain(directories)
        .chain(plain)
        .chain(client_certs)
        .chain(devices)
        .chain(traces)
        .chain(control::report(config))
        .collect();
    sites.extend(expiry::reports(config, now));
    let start_warnings = start::check(config, file, &mut start_errors);
    // Skip errors that only add a prefix like `site a.example: ` to one in a site's report.
    let reported: HashSet<_> = sites.iter().flat_map(|it| &it.errors).map(String::as_str).collect();
    start_errors.retain(|error| {
        let mut causes = error.match_indices(": ").map(|(index, _)| &error[index + 2..]);
        !reported.contains(error.as_str()) && !causes.any(|cause| reported.contains(cause))
    });
    sites.extend(error_report("start", start_errors));
    let account = acme::inspect(config, keys);
    sites.extend(error_report("CAA", account.errors));
    let no_sites = config.serves_nothing().then(|| NO_SITES.to_owned());
    let roots = files::RequiredRoots::new(config);
    let findings = of_engines.chain(roots.problems().map(|(site, it)| it.finding(site)));
    let mut seen = HashSet::new();
    let warnings = no_sites
        .into_iter()
        .chain(start_warnings)
        .chain(keycore_service::BindMounts::open().and_then(|mut mounts| mounts.warning()))
        .chain(findings.map(|finding| format!("{}: {finding}", finding.subject)))
        .chain(environment::loose_permissions(config, file))
        .chain(environment::unreachable_upstreams(config, |path| load_client_cert(path, keys)))
        .chain(files::root_warnings(config, &files::ExposedFiles::new(config)))
        .chain(spool::directory_warning(config))
        .chain(Exporter::warning(&config.traces))
        .chain(account.warnings)
        .chain(acme::cluster_warnings(config, keys))
        .chain(keys.certificate_keys().iter().flat_map(|keys| acme::key_warnings(config, &**keys)))
        .chain(keys.certificate_keys().iter().flat_map(|keys| acme::dns_warnings(config, keys)))
        .chain(config.warnings())
        .filter(|warning| seen.insert(warning.clone()))
        .collect();
    (Report { sites, warnings }, account.notes)
}

/// Removes the warning about files that only root may read, for a proxy that runs as this user.
pub(crate) fn accept_own_user(report: &mut Report, config: &Config, file: &Path) {
    let about_root = Vec::from_iter(environment::root_only_files(config, file));
    report.warnings.retain(|warning| !about_root.contains(warning));
}

/// Checks that the running proxy could apply all of the configuration. Contacts nobody.
pub(crate) fn check_reload(config: &Config, keys: &EngineKeys) -> Report {
    let mut errors = start::load_errors(config, keys);
    errors.extend(config.serves_nothing().then(|| NO_SITES.to_owned()));
    errors.extend(control::conflict(config));
    start::addresses(config, start::Occasion::Reload, &mut errors, &mut Vec::new());
    Report { sites: error_report("reload", errors).into_iter().collect(), warnings: Vec::new() }
}

fn error_report(name: &str, errors: Vec<String>) -> Option<SiteReport> {
    let hosts = name.to_owned();
    (!errors.is_empty()).then(|| SiteReport { hosts, errors, ..SiteReport::default() })
}

fn hosts(site: &SiteSettings) -> String {
    let others = site.host.iter().skip(1).map(HostPattern::as_str);
    let hosts: Vec<_> = [site.name()].into_iter().chain(others).collect();
    hosts.join(", ")
}

/// Checks the client certificate that the proxy presents to an upstream.
fn check_client_cert(
    upstream: &UpstreamSettings,
    path: &Path,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> SiteReport {
    let hosts = format!("upstream {}", upstream.name);
    let mut report = SiteReport { hosts, file: Some(path.to_owned()), ..SiteReport::default() };
    match Chain::load(path) {
        Ok(chain) => {
            check_chain(Side::Client, &chain, path, upstream.name.as_str(), keys, now, &mut report);
        }
        Err(error) => report.errors.push(error.to_string()),
    }
    report
}

/// Loads a client certificate for a probe. [`check_client_cert`] reports why that fails.
fn load_client_cert(path: &Path, keys: &EngineKeys) -> Option<Arc<CertifiedKey>> {
    let chain = Chain::load(path).ok()?;
    let key = keys.signing_key(chain.spki()).ok()?;
    Some(Arc::new(CertifiedKey::new(chain.certificates().to_vec(), key)))
}

/// Runs the checks common to server and client certificates.
fn check_chain(
    side: Side,
    chain: &Chain,
    path: &Path,
    name: &str,
    keys: &EngineKeys,
    now: OffsetDateTime,
    report: &mut SiteReport,
) {
    let mut state = KeyState::Unknown;
    match keys.key(chain.spki()) {
        Ok(key) => report.key = key.algorithm().to_string(),
        Err(error) => report.errors.push(error.to_string()),
    }
    let start = Instant::now();
    if !report.key.is_empty() && !chain.defects.is_leaf_misplaced {
        match keys.prove(side, chain.spki(), name) {
            Ok(()) => {
                report.proof = Some(start.elapsed());
                let until = match keys.fates(&[chain.spki_sha256()])[..] {
                    [KeyFate::Kept { retired_until }] => retired_until,
                    _ => None,
                };
                state = KeyState::Signs { until };
            }
            Err(error) if error.is_key_error() => {
                state = KeyState::Unusable(error.to_string().into());
            }
            Err(error) => report.errors.push(error.to_string()),
        }
    }
    let until = chain.validity().usable_until(&state).min(chain.first_expiry());
    report.days_left = Some((until - now).whole_days());
    certificate::inspect(side, chain, path, &state, now, report);
}

fn check_certificate(
    config: &Config,
    site: &SiteSettings,
    path: &Path,
    acme: &AcmeSites,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> SiteReport {
    let file = (site.cert.files().len() > 1).then(|| path.to_owned());
    let mut report = SiteReport { hosts: hosts(site), file, ..SiteReport::default() };
    if let Err(error) = TlsPolicy::from_settings(config, site, &FileLoader::default()) {
        report.errors.push(error.to_string());
    }
    let mut path = path;
    let mut loaded = Chain::load_for_site(path, config.is_cnsa2);
    if site.cert.is_acme() {
        let interim = acme.inspect(site, loaded.as_ref(), &mut report);
        if loaded.is_err() {
            let Some(interim) = interim else { return report };
            path = interim;
            loaded = Chain::load(path);
        }
    }
    let chain = match loaded {
        Ok(chain) => chain,
        Err(error) => {
            report.errors.push(error.to_string());
            return report;
        }
    };
    if !site.cert.is_acme() && !chain.defects.is_leaf_misplaced {
        uncovered_site_hosts(chain.names(), site).iter().for_each(|problem| report.add(problem));
    }
    ocsp::inspect(site, &chain, now).iter().for_each(|problem| report.add(problem));
    let files = config.certificate_files(site);
    if files.first().is_some_and(|first| first == path) && site.stream.is_none() {
        let others =
            files[1..].iter().filter_map(|file| from_spki(Chain::load(file).ok()?.spki()).ok());
        let algorithms = from_spki(chain.spki()).into_iter().chain(others);
        key_type_problem(algorithms).iter().for_each(|problem| report.add(problem));
    }
    report.warnings.extend(ml_dsa_warning(config, site, &chain, path).map(str::to_owned));
    check_chain(Side::Server, &chain, path, site.name(), keys, now, &mut report);
    report
}

/// Returns the warning about the site's kinds of keys, if `chain` is its first certificate.
fn ml_dsa_warning(
    config: &Config,
    site: &SiteSettings,
    chain: &Chain,
    path: &Path,
) -> Option<&'static str> {
    let files = config.certificate_files(site);
    let (_, others) = files.split_first().filter(|(first, _)| *first == path)?;
    let is_ml_dsa =
        |chain: &Chain| parse(chain.leaf()).is_ok_and(|leaf| certificate::has_ml_dsa_key(&leaf));
    let mut kinds = vec![is_ml_dsa(chain)];
    for other in others {
        kinds.push(is_ml_dsa(&Chain::load(other).ok()?));
    }
    if !kinds.contains(&false) && !config.is_cnsa2 {
        Some(
            "the site has only ML-DSA keys: clients need TLS 1.3, ML-DSA and its CA. To serve \
             others too, add a classical certificate to `cert`",
        )
    } else if site.prefer_ml_dsa && !kinds.contains(&true) {
        Some("prefer-ml-dsa has no effect: the site has no ML-DSA certificate")
    } else {
        None
    }
}

impl SiteReport {
    fn add(&mut self, problem: &Problem) {
        let messages = if problem.is_error() { &mut self.errors } else { &mut self.warnings };
        messages.push(problem.finding(&self.hosts).to_string());
    }
}

impl Report {
    /// Whether no errors were found.
    pub fn is_good(&self) -> bool {
        self.sites.iter().all(|site| site.errors.is_empty())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sites.iter().try_for_each(|site| site.fmt(f))?;
        self.warnings.iter().try_for_each(|warning| writeln!(f, "{WARNING}{warning}"))
    }
}

/// One line, and an indented one for each problem.
impl fmt::Display for SiteReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match (&self.errors[..], &self.warnings[..]) {
            ([], []) => "ok",
            ([], _) => WARNING,
            _ => "FAILED",
        };
        write!(f, "{verdict:8}{}", self.hosts)?;
        if let Some(file) = &self.file {
            write!(f, ", {}", file.display())?;
        }
        if !self.key.is_empty() {
            write!(f, ": {}", self.key)?;
        }
        if let Some(days) = self.days_left {
            match u64::try_from(days) {
                Ok(left) => write!(f, ", {left} days left")?,
                Err(_) => write!(f, ", expired {} days ago", days.unsigned_abs())?,
            }
        }
        if self.proof.is_some() {
            f.write_str(", key proven")?;
        }
        writeln!(f)?;
        self.errors.iter().try_for_each(|error| writeln!(f, "{SITE_ERROR}{error}"))?;
        self.warnings.iter().try_for_each(|warning| writeln!(f, "{SITE_WARNING}{warning}"))
    }
}

#[cfg(test)]
mod tests;
