//! `hsm-proxy certificates`: lists each site's certificates.

use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use hsm_certs::StoredSite;
use keycore_wire::{ObjectFilter, SpkiSha256};

use super::service::Service;
use crate::acme;
use crate::certs::chain::{Chain, ChainError, issuer_name};
use crate::certs::directory::host_from_file_name;
use crate::certs::files::pem_files;
use crate::certs::health::uncovered_site_hosts;
use crate::config::{Config, SiteSettings};
use crate::generation::SharedResources;
use crate::process::control::Store;
use crate::signing::engine_keys::EngineKeys;
use crate::signing::keys::KeySource;

/// The renewal of a certificate that the proxy does not order.
const MANUAL: &str = "manual";

/// The rows of the listing, and the certificates that can't be read.
struct Listing {
    rows: Vec<[String; 6]>,
    /// The index of each row that has a certificate, and its key.
    keys: Vec<(usize, SpkiSha256)>,
    errors: Vec<String>,
}

/// Prints the listing. An error is a usage error.
pub(super) fn run(service: &Service) -> Result<ExitCode, Box<dyn Error>> {
    let config = service.enter()?.load()?;
    let config = Store::combine(&config).unwrap_or(Ok(config))?;
    let keys = EngineKeys::from_settings(&config.hsm, config.timeouts.sign)?;
    let ordered = SharedResources::new(Arc::new(keys.share()))?.acme_certificates(&config);
    let header = ["SITE", "ISSUER", "EXPIRES", "KEY", "CERTIFICATE", "RENEWAL"].map(str::to_owned);
    let mut listing = Listing { rows: vec![header], keys: Vec::new(), errors: Vec::new() };
    for site in &config.sites {
        if let Some(certificates) = ordered.get(site.name()) {
            listing.add_ordered(&config, site, certificates.in_use().map(|(path, _)| path));
        } else if let Some(directory) = site.cert.directory() {
            listing.add_directory(directory);
        } else {
            for path in config.certificate_files(site) {
                listing.add_file(site.name(), &path, MANUAL);
                let Ok(chain) = Chain::load(&path) else { continue };
                let problems = uncovered_site_hosts(chain.names(), site).into_iter();
                listing.errors.extend(problems.map(|it| format!("{}: {it}", path.display())));
            }
        }
    }
    if config.sites.iter().any(|site| site.cert.is_ordered_in_cluster()) {
        listing.add_cluster(&keys);
    }
    listing.add_labels(&keys);
    // If a write fails, the exit code still gives the result.
    let _ = write!(std::io::stdout(), "{}", listing.table());
    for error in &listing.errors {
        keycore_service::log::print_error(format_args!("hsm-proxy: {error}"));
    }
    Ok(if listing.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Listing {
    /// Adds an ACME site, which is served with the certificates in `files`.
    fn add_ordered<'a>(
        &mut self,
        config: &Config,
        site: &SiteSettings,
        files: impl Iterator<Item = &'a Path>,
    ) {
        let renewal = acme::site_renewal(&config.acme, site);
        let before = self.rows.len();
        files.for_each(|path| self.add_file(site.name(), path, &renewal));
        if self.rows.len() == before {
            match Chain::load(&config.acme.certificate_file(site)) {
                Err(error @ ChainError::Unreadable { .. }) if !is_missing(&error) => {
                    self.errors.push(format!("{}: {error}", site.name()));
                }
                _ => self.add(site.name(), None, "none yet", &renewal),
            }
        }
    }

    fn add_directory(&mut self, directory: &Path) {
        let files = pem_files(directory).unwrap_or_else(|error| {
            self.errors.push(format!("{}: {error}", directory.display()));
            Vec::new()
        });
        for path in files {
            if let Some(host) = path.file_name().and_then(|it| host_from_file_name(it.to_str()?)) {
                self.add_file(host.as_str(), &path, MANUAL);
            }
        }
    }

    fn add_cluster(&mut self, keys: &EngineKeys) {
        let Some(objects) = keys.objects() else { return };
        let listed = objects.each_page(&ObjectFilter::All, &mut |page| {
            for site in page.objects.iter().filter_map(|it| StoredSite::from_content(&it.content)) {
                let name = site.name.as_str();
                let chain = Some(site.chain).filter(|it| !it.is_empty()).and_then(|chain| {
                    let certificates = chain.into_iter().map(Into::into).collect();
                    Chain::from_der(certificates, Path::new(name)).ok()
                });
                let renewal = site.renewal.map(|it| {
                    acme::renewal_text(chain.as_ref().filter(|_| !it.is_forced), it.failure)
                });
                self.add(name, chain.as_ref(), "cluster", renewal.as_deref().unwrap_or(MANUAL));
            }
        });
        self.errors.extend(listed.err().map(|it| format!("can't list the cluster's sites: {it}")));
    }

    fn add_file(&mut self, site: &str, path: &Path, renewal: &str) {
        match Chain::load(path) {
            Ok(chain) => self.add(site, Some(&chain), &path.display().to_string(), renewal),
            Err(error) => self.errors.push(format!("{site}: {error}")),
        }
    }

    fn add(&mut self, site: &str, chain: Option<&Chain>, source: &str, renewal: &str) {
        let issuer = chain.and_then(|it| issuer_name(it.leaf())).unwrap_or_else(|| "-".to_owned());
        let expires =
            chain.map_or_else(|| "-".to_owned(), |it| it.first_expiry().date().to_string());
        self.keys.extend(chain.map(|chain| (self.rows.len(), chain.spki_sha256())));
        let row = [site, &issuer, &expires, "-", source, renewal];
        self.rows.push(row.map(|cell| cell.replace(keycore_files::is_unprintable, " ")));
    }

    /// Fills in the keys' labels. The rest of the listing needs no engine.
    fn add_labels(&mut self, source: &EngineKeys) {
        let keys: Vec<_> = self.keys.iter().map(|(_, key)| *key).collect();
        let mut found = source.labelled_fates(&keys).into_iter();
        for (row, _) in &self.keys {
            let [_, _, _, key, ..] = &mut self.rows[*row];
            *key = match found.next() {
                Some((_, Some(label))) => {
                    label.as_str().replace(keycore_files::is_unprintable, " ")
                }
                Some((_, None)) => "(missing)".to_owned(),
                None => "(no engine)".to_owned(),
            };
        }
    }

    fn table(&self) -> String {
        let width = |column: usize| self.rows.iter().map(|row| row[column].chars().count()).max();
        let [a, b, c, d, e] = [0, 1, 2, 3, 4].map(|column| width(column).unwrap_or(0));
        let line = |[site, issuer, expires, key, source, renewal]: &[String; 6]| {
            format!("{site:a$}  {issuer:b$}  {expires:c$}  {key:d$}  {source:e$}  {renewal}\n")
        };
        self.rows.iter().map(line).collect()
    }
}

fn is_missing(error: &ChainError) -> bool {
    matches!(error, ChainError::Unreadable { source, .. }
        if source.kind() == std::io::ErrorKind::NotFound)
}
