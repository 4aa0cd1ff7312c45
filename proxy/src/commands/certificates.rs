//! `hsm-proxy certificates`: lists each site's certificates.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use hsm_certs::{CertificateKind, StoredSite};
use keycore_wire::{ObjectFilter, SpkiSha256};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::admin_client;
use super::service::Service;
use crate::acme::{self, Renewal};
use crate::certs::chain::{Chain, ChainError, issuer_name};
use crate::certs::directory::host_from_file_name;
use crate::certs::directory::replacement::retained_for_host;
use crate::certs::files::pem_files;
use crate::certs::health::{Problem, uncovered_site_hosts};
use crate::certs::history::History;
use crate::certs::renewed;
use crate::certs::served::{ServedCertificate, SiteCertificates};
use crate::config::{Config, SiteSettings};
use crate::finding::Kind;
use crate::generation::SharedResources;
use crate::process::control::Store;
use crate::process::reload::{Served, query_proxy, query_served};
use crate::signing::engine_keys::EngineKeys;
use crate::signing::keys::KeySource;

/// Asks the running proxy for its [`Listing`].
pub(super) const QUERY: &str = "certificates";

#[derive(Debug, clap::Args)]
pub(super) struct Options {
    #[command(flatten)]
    service: Service,
    /// Print the listing as JSON; see docs/monitoring.md.
    #[arg(long)]
    json: bool,
}

/// The rows of the listing, and the certificates that can't be read.
#[derive(Default, Serialize, Deserialize)]
struct Listing {
    rows: Vec<Row>,
    /// The index of each row that has a certificate, and its key.
    keys: Vec<(usize, SpkiSha256)>,
    errors: Vec<String>,
    /// Whether the cluster's sites are served too.
    has_cluster: bool,
}

#[derive(Serialize, Deserialize)]
struct Row {
    site: String,
    issuer: Option<String>,
    /// In Unix time.
    expires: Option<i64>,
    key: Key,
    /// The file, or `cluster`.
    source: Option<String>,
    renewal: Renewal,
    /// Why the row shows the previous certificate instead of the one in the file.
    refusal: Option<String>,
}

#[derive(Serialize, Deserialize)]
enum Key {
    NoCertificate,
    NoEngine,
    Missing,
    Found(String),
}

/// Prints the listing. An error is a usage error.
pub(super) fn run(options: &Options) -> Result<ExitCode, Box<dyn Error>> {
    let mut target = options.service.enter()?;
    let name = target.reload_name();
    let (config, answer) = match target.load() {
        Ok(config) => (config, query_proxy(&name, QUERY).unwrap_or_default()),
        Err(error) => {
            error.ask_proxy(|| Some((target.load_served()?, Some(query_served(&name, QUERY)?))))?
        }
    };
    let config = Store::combine(&config).unwrap_or(Ok(config))?;
    let keys = EngineKeys::from_settings(&config.hsm, config.timeouts.sign)?;
    let mut listing = match answer {
        Some(answer) => serde_json::from_str(&answer)?,
        None => from_files(&config, &keys)?,
    };
    if listing.has_cluster {
        listing.add_cluster(&config, &keys);
    }
    listing.add_labels(&keys);
    let text = if options.json {
        let rows: Vec<_> = listing.rows.iter().map(Row::to_json).collect();
        format!("{}\n", json!({ "certificates": rows, "errors": listing.errors }))
    } else {
        listing.table()
    };
    // If a write fails, the exit code still gives the result.
    let _ = write!(std::io::stdout(), "{text}");
    for error in &listing.errors {
        keycore_service::log::print_error(format_args!("hsm-proxy: {error}"));
    }
    Ok(if listing.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Lists the certificates with which the proxy would start.
fn from_files(config: &Config, keys: &EngineKeys) -> Result<Listing, Box<dyn Error>> {
    let source: Arc<dyn KeySource> = Arc::new(keys.share());
    let served = SharedResources::new(Arc::clone(&source))?.served_certificates(config);
    let mut listing = Listing::new(config, &served, &source);
    // Only the running proxy knows about a refusal if it can't store its certificates.
    for finding in admin_client::findings(config, Kind::Stale) {
        if !listing.rows.iter().any(|row| row.site == finding.subject && row.refusal.is_some()) {
            listing.errors.push(format!("{}: {}", finding.subject, finding.cause));
        }
    }
    if let Some(finding) = admin_client::rejection(config) {
        listing.errors.push(format!(
            "this lists the configuration on disk, which is not served: {}. To ask the running \
             proxy, give its --config path, and its user with --as",
            finding.cause
        ));
    }
    Ok(listing)
}

/// Answers [`QUERY`] in the running proxy. Returns `None` if that serves the configuration on disk,
/// so that the command reads the files, which may be newer. Blocks.
pub(super) fn answer(served: &Served) -> Option<String> {
    let Served { config, generation, keys, rejection } = served;
    let mut reasons = generation.kept_sources.clone();
    reasons.extend(rejection.as_ref().map(ToString::to_string));
    if reasons.is_empty() {
        return None;
    }
    let mut listing = Listing::new(config, &generation.site_certificates, keys);
    for reason in reasons {
        listing.errors.push(format!("this lists what is served, not what is on disk: {reason}"));
    }
    serde_json::to_string(&listing).ok()
}

impl Listing {
    /// Lists the sites of `config`, without those of the cluster and the keys' labels.
    fn new(
        config: &Config,
        served: &BTreeMap<Box<str>, SiteCertificates>,
        source: &Arc<dyn KeySource>,
    ) -> Self {
        let has_cluster = config.sites.iter().any(|site| site.cert.is_ordered_in_cluster());
        let mut listing = Self { has_cluster, ..Self::default() };
        for site in &config.sites {
            let certificates = served.get(site.name());
            if let Some(directory) = site.cert.directory() {
                listing.add_directory(config, site, directory, source);
            } else if let Some(certificates) = certificates.filter(|_| site.cert.is_acme()) {
                listing.add_ordered(config, site, certificates);
            } else {
                for path in renewed::certificate_files(config, site) {
                    let chain = Chain::load(&path).ok();
                    let is_renewed = path.starts_with(renewed::directory(config))
                        || chain.as_ref().is_some_and(renewed::has_own_issuer_name);
                    let renewal = if is_renewed {
                        Renewal::new(chain.as_ref(), None)
                    } else {
                        Renewal::Manual
                    };
                    listing.add_served(site.name(), &path, certificates, &renewal);
                    let Some(chain) = chain else { continue };
                    let problems = uncovered_site_hosts(chain.names(), site).into_iter();
                    listing.errors.extend(problems.map(|it| format!("{}: {it}", path.display())));
                }
            }
        }
        listing
    }

    /// Adds an ACME site.
    fn add_ordered(
        &mut self,
        config: &Config,
        site: &SiteSettings,
        certificates: &SiteCertificates,
    ) {
        let renewal = acme::site_renewal(&config.acme, site, CertificateKind::Classical);
        let before = self.rows.len();
        for (path, _) in certificates.in_use() {
            self.add_served(site.name(), path, Some(certificates), &renewal);
        }
        if self.rows.len() == before {
            match Chain::load(&config.acme.certificate_file(site)) {
                Err(error @ ChainError::Unreadable { .. }) if !is_missing(&error) => {
                    self.errors.push(format!("{}: {error}", site.name()));
                }
                _ => self.add(site.name(), None, None, &renewal),
            }
        }
        if config.post_quantum_file(site).is_some() {
            let kind = CertificateKind::PostQuantum;
            let renewal = acme::site_renewal(&config.acme, site, kind);
            match certificates.negotiated.first() {
                Some(served) => self.add_file(&kind.subject(site.name()), &served.path, &renewal),
                None => self.add(&kind.subject(site.name()), None, None, &renewal),
            }
        }
    }

    fn add_directory(
        &mut self,
        config: &Config,
        site: &SiteSettings,
        directory: &Path,
        keys: &Arc<dyn KeySource>,
    ) {
        let history = History::read_only(&config.acme.state_dir);
        let files = pem_files(directory).unwrap_or_else(|error| {
            self.errors.push(format!("{}: {error}", directory.display()));
            Vec::new()
        });
        for path in files {
            if let Some(host) = path.file_name().and_then(|it| host_from_file_name(it.to_str()?)) {
                match retained_for_host(&history, site, &host, &path, keys) {
                    Some((chain, problem)) => {
                        self.add_retained(host.as_str(), &path, &chain, &problem, &Renewal::Manual);
                    }
                    None => self.add_file(host.as_str(), &path, &Renewal::Manual),
                }
            }
        }
    }

    fn add_cluster(&mut self, config: &Config, keys: &EngineKeys) {
        let is_in_use = acme::in_use(config);
        let Some(objects) = keys.objects() else { return };
        let listed = objects.each_page(&ObjectFilter::All, &mut |page| {
            let contents = page.objects.iter().map(|it| &it.content);
            for site in contents.filter_map(StoredSite::from_any_content).filter(&is_in_use) {
                let name = &site.kind.subject(site.name.as_str());
                let chain = Chain::from_stored(&site);
                let renewal = site
                    .renewal
                    .map(|it| Renewal::new(chain.as_ref().filter(|_| !it.is_forced), it.failure));
                self.add(
                    name,
                    chain.as_ref(),
                    Some("cluster".to_owned()),
                    &renewal.unwrap_or(Renewal::Manual),
                );
            }
        });
        self.errors.extend(listed.err().map(|it| format!("can't list the cluster's sites: {it}")));
    }

    /// Adds the certificate that a site serves for the file at `path`.
    fn add_served(
        &mut self,
        site: &str,
        path: &Path,
        certificates: Option<&SiteCertificates>,
        renewal: &Renewal,
    ) {
        let mut served =
            certificates.into_iter().flat_map(|it| it.served.iter().chain(&it.negotiated));
        match served.find(|it| it.path == path).and_then(ServedCertificate::retained_chain) {
            Some((chain, problem)) => self.add_retained(site, path, &chain, problem, renewal),
            None => self.add_file(site, path, renewal),
        }
    }

    /// Adds a `chain` that is served because the one in the file is refused.
    fn add_retained(
        &mut self,
        site: &str,
        path: &Path,
        chain: &Chain,
        problem: &Problem,
        renewal: &Renewal,
    ) {
        self.add(site, Some(chain), Some(path.display().to_string()), renewal);
        let refusal = problem.finding(site).to_string();
        self.errors.push(format!("{site}: {refusal}"));
        if let Some(row) = self.rows.last_mut() {
            row.refusal = Some(refusal);
        }
    }

    fn add_file(&mut self, site: &str, path: &Path, renewal: &Renewal) {
        match Chain::load(path) {
            Ok(chain) => self.add(site, Some(&chain), Some(path.display().to_string()), renewal),
            Err(error) => self.errors.push(format!("{site}: {error}")),
        }
    }

    fn add(
        &mut self,
        site: &str,
        chain: Option<&Chain>,
        source: Option<String>,
        renewal: &Renewal,
    ) {
        self.keys.extend(chain.map(|chain| (self.rows.len(), chain.spki_sha256())));
        self.rows.push(Row {
            site: site.to_owned(),
            issuer: chain.and_then(|it| issuer_name(it.leaf())),
            expires: chain.map(|it| it.first_expiry().unix_timestamp()),
            key: Key::NoCertificate,
            source,
            renewal: renewal.clone(),
            refusal: None,
        });
    }

    /// Fills in the keys' labels. The rest of the listing needs no engine.
    fn add_labels(&mut self, source: &EngineKeys) {
        let keys: Vec<_> = self.keys.iter().map(|(_, key)| *key).collect();
        let mut found = source.labelled_fates(&keys).into_iter();
        for (row, _) in &self.keys {
            self.rows[*row].key = match found.next() {
                Some((_, Some(label))) => Key::Found(label.as_str().to_owned()),
                Some((_, None)) => Key::Missing,
                None => Key::NoEngine,
            };
        }
    }

    fn table(&self) -> String {
        let header = ["SITE", "ISSUER", "EXPIRES", "KEY", "CERTIFICATE", "RENEWAL"];
        let mut rows = vec![header.map(str::to_owned)];
        rows.extend(self.rows.iter().map(Row::cells));
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
        let [a, b, c, d, e] = [0, 1, 2, 3, 4].map(|column| width(column).unwrap_or(0));
        let line = |[site, issuer, expires, key, source, renewal]: &[String; 6]| {
            format!("{site:a$}  {issuer:b$}  {expires:c$}  {key:d$}  {source:e$}  {renewal}\n")
        };
        rows.iter().map(line).collect()
    }
}

impl Row {
    fn cells(&self) -> [String; 6] {
        let issuer = self.issuer.as_deref().unwrap_or("-");
        let expires = self.expires.and_then(|it| OffsetDateTime::from_unix_timestamp(it).ok());
        let expires = expires.map_or_else(|| "-".to_owned(), |it| it.date().to_string());
        let key = match &self.key {
            Key::NoCertificate => "-",
            Key::NoEngine => "(no engine)",
            Key::Missing => "(missing)",
            Key::Found(label) => label,
        };
        let source = self.source.as_deref().unwrap_or("none yet");
        let mark = if self.refusal.is_some() { " (file refused)" } else { "" };
        [self.site.as_str(), issuer, &expires, key, source, &format!("{}{mark}", self.renewal)]
            .map(|cell| cell.replace(keycore_files::is_unprintable, " "))
    }

    fn to_json(&self) -> Value {
        let (label, is_found) = match &self.key {
            Key::Found(label) => (Some(label), Some(true)),
            Key::Missing => (None, Some(false)),
            Key::NoCertificate | Key::NoEngine => (None, None),
        };
        json!({
            "site": self.site,
            "issuer": self.issuer,
            "expires": self.expires,
            "key": label,
            "key-found": is_found,
            "certificate": self.source,
            "renewal": self.renewal,
            "refused": self.refusal,
        })
    }
}

fn is_missing(error: &ChainError) -> bool {
    matches!(error, ChainError::Unreadable { source, .. }
        if source.kind() == std::io::ErrorKind::NotFound)
}
