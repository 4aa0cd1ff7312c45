//! `hsm-proxy check`: checks whether a configuration would work, and for how long.

mod certificate;
mod directory;
mod start;
mod surroundings;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use time::OffsetDateTime;

use crate::acme;
use crate::certs::chain::Chain;
use crate::certs::health::{KeyState, uncovered_site_hosts};
use crate::certs::ocsp;
use crate::config::{Config, HostPattern, SiteSettings, UpstreamSettings};
use crate::observe::traces::Exporter;
use crate::signing::End;
use crate::signing::engine_keys::EngineKeys;
use crate::signing::keys::{KeyFate, KeySource};
use crate::sites::policy::TlsPolicy;

/// The results for all sites, in the configuration's order.
#[derive(Debug, Clone)]
pub struct Report {
    /// One report for each certificate of each `[[site]]`, then one for each `client-cert` of an
    /// `[[upstream]]`, one for `[traces]` if its files can't be used, and one for all other reasons
    /// why `hsm-proxy run` would not start.
    pub sites: Vec<SiteReport>,
    /// Warnings besides those of the sites: upstreams that can't be reached, files that others may
    /// change.
    pub warnings: Vec<String>,
}

/// The result for one certificate.
#[derive(Debug, Clone, Default)]
pub struct SiteReport {
    /// All hosts of the site, with commas, or the name of the upstream.
    pub hosts: String,
    /// The certificate's file, if the site has more than one.
    pub file: Option<PathBuf>,
    /// The key's algorithm; empty if no certificate could be read.
    pub key: String,
    /// Whole days until the certificate expires, or its key is deleted.
    pub days_left: Option<i64>,
    /// How long it took to prove the key, connecting and logging in (at the first site) included.
    pub proof: Option<Duration>,
    /// What will not work, one line each.
    pub errors: Vec<String>,
    /// What works and should still be looked at.
    pub warnings: Vec<String>,
}

/// Checks every site, and every certificate that the proxy shows to upstreams: its chain, names and
/// expiry, and a signature by an engine that the certificate verifies. Also checks what the sites
/// rely on: connects to each upstream and to the ACME authority, and finds out which users may
/// change the files. `file` is the path of the configuration.
pub fn check(config: &Config, file: &Path, keys: &EngineKeys, now: OffsetDateTime) -> Report {
    let certificates = config.sites.iter().flat_map(|site| {
        let files = config.certificate_files(site).into_iter();
        files.map(move |path| (site, path))
    });
    let sites = certificates.map(|(site, path)| check_certificate(config, site, &path, keys, now));
    let looked_up = config.sites.iter().filter_map(|site| Some((site, site.cert.directory()?)));
    let looked_up =
        looked_up.flat_map(|(site, path)| directory::check(config, site, path, keys, now));
    let shown = config
        .upstreams
        .iter()
        .filter_map(|upstream| Some((upstream, upstream.client_cert.as_ref()?)));
    let shown = shown.map(|(upstream, path)| check_shown(upstream, path, keys, now));
    let traces = Exporter::check(&config.traces).err().map(|error| SiteReport {
        hosts: "[traces]".to_owned(),
        errors: vec![error.to_string()],
        ..SiteReport::default()
    });
    let mut sites: Vec<SiteReport> = sites.chain(looked_up).chain(shown).chain(traces).collect();
    let (mut obstacles, doubts) = start::check(config, file, keys);
    // Errors that are already in a site's own report are left out.
    obstacles.retain(|obstacle| {
        !sites.iter().flat_map(|site| &site.errors).any(|error| obstacle.contains(error))
    });
    if !obstacles.is_empty() {
        sites.push(SiteReport {
            hosts: "start".to_owned(),
            errors: obstacles,
            ..SiteReport::default()
        });
    }
    let nobody = (config.sites.is_empty() && config.passthroughs.is_empty())
        .then(|| "no [[site]] is configured: every client will be refused".to_owned());
    let warnings = nobody
        .into_iter()
        .chain(doubts)
        .chain(surroundings::open_files(config, file))
        .chain(surroundings::unreachable_upstreams(config))
        .chain(Exporter::doubt(&config.traces))
        .chain(acme::config_warnings(config))
        .chain(keys.certificate_keys().iter().flat_map(|keys| acme::key_warnings(config, &**keys)))
        .chain(config.warnings())
        .collect();
    Report { sites, warnings }
}

fn hosts(site: &SiteSettings) -> String {
    let hosts: Vec<_> = site.host.iter().map(HostPattern::as_str).collect();
    hosts.join(", ")
}

/// Checks the certificate that the proxy shows to the servers of an upstream.
fn check_shown(
    upstream: &UpstreamSettings,
    path: &Path,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> SiteReport {
    let hosts = format!("upstream {}", upstream.name);
    let mut report = SiteReport { hosts, file: Some(path.to_owned()), ..SiteReport::default() };
    match Chain::load(path) {
        Ok(chain) => prove(End::Client, &chain, upstream.name.as_str(), keys, now, &mut report),
        Err(error) => report.errors.push(error.to_string()),
    }
    report
}

/// Makes the checks that are the same for the certificates of both ends.
fn prove(
    end: End,
    chain: &Chain,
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
    if !report.key.is_empty() {
        match keys.prove(end, chain.spki(), name) {
            Ok(()) => {
                report.proof = Some(start.elapsed());
                let until = match keys.fates(&[chain.spki_sha256()])[..] {
                    [KeyFate::Kept { retired_until }] => retired_until,
                    _ => None,
                };
                state = KeyState::Signs { until };
            }
            Err(error) => report.errors.push(error.to_string()),
        }
    }
    report.days_left = Some((chain.validity().end(&state) - now).whole_days());
    certificate::inspect(end, chain, &state, now, report);
}

fn check_certificate(
    config: &Config,
    site: &SiteSettings,
    path: &Path,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> SiteReport {
    let file = (site.cert.files().len() > 1).then(|| path.to_owned());
    let mut report = SiteReport { hosts: hosts(site), file, ..SiteReport::default() };
    if let Err(error) = TlsPolicy::from_settings(&config.tls, site) {
        report.errors.push(error.to_string());
    }
    if site.cert.is_acme() && !path.exists() {
        report.warnings.push("there is no certificate yet: it will be ordered".to_owned());
        return report;
    }
    let chain = match Chain::load(path) {
        Ok(chain) => chain,
        Err(error) => {
            report.errors.push(error.to_string());
            return report;
        }
    };
    report.errors.extend(uncovered_site_hosts(chain.names(), site).iter().map(ToString::to_string));
    report.warnings.extend(ocsp::inspect(site, &chain, now));
    prove(End::Server, &chain, site.name(), keys, now, &mut report);
    report
}

impl Report {
    /// Whether every site works, and the proxy starts.
    pub fn is_good(&self) -> bool {
        self.sites.iter().all(|site| site.errors.is_empty())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sites.iter().try_for_each(|site| site.fmt(f))?;
        self.warnings.iter().try_for_each(|warning| writeln!(f, "{:8}{warning}", "warning"))
    }
}

/// One line, and an indented one for each problem.
impl fmt::Display for SiteReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match (&self.errors[..], &self.warnings[..]) {
            ([], []) => "ok",
            ([], _) => "warning",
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
        self.errors.iter().try_for_each(|error| writeln!(f, "        error: {error}"))?;
        self.warnings.iter().try_for_each(|warning| writeln!(f, "        warning: {warning}"))
    }
}

#[cfg(test)]
mod tests;
