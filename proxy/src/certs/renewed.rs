//! Finds the renewals of the certificates from the engines' own CA, in `renewed` below
//! `acme.state-dir`. The proxy can't write to the configured files.

use std::path::{Path, PathBuf};

use crate::certs::chain::{Chain, parse};
use crate::certs::health::{is_issued_by, is_public};
use crate::certs::history::fingerprint;
use crate::config::{CertificateSource, Config, SiteSettings};
use crate::file_io;

pub(crate) fn directory(config: &Config) -> PathBuf {
    config.acme.state_dir.join("renewed")
}

/// Returns the file for the renewals of `original`. Another configured certificate thus takes
/// effect at once.
pub(crate) fn file(directory: &Path, original: &Chain) -> PathBuf {
    directory.join(format!("{}.pem", fingerprint(original.leaf())))
}

/// Returns a site's certificate files, each replaced by its renewal if it has one. Blocks.
pub(crate) fn certificate_files(config: &Config, site: &SiteSettings) -> Vec<PathBuf> {
    let mut files = config.certificate_files(site);
    let directory = directory(config);
    let is_provided = matches!(site.cert, CertificateSource::Files(_));
    if !is_provided || file_io::call(&directory, Path::metadata).is_err() {
        return files;
    }
    for path in files.iter_mut().filter(|path| !config.is_in_document(path)) {
        let Some(original) = load(path) else { continue };
        let renewed = file(&directory, &original);
        if load(&renewed).is_some_and(|chain| chain.spki() == original.spki()) {
            *path = renewed;
        }
    }
    files
}

/// Returns the chain in `path`, if it is readable and valid. Blocks.
pub(crate) fn load(path: &Path) -> Option<Chain> {
    file_io::call(path, |path| Ok(Chain::load(path).ok())).ok().flatten()
}

/// Whether a private CA has issued the certificate. Only the engines know whether it is theirs.
pub(crate) fn is_from_private_ca(chain: &Chain) -> bool {
    parse(chain.leaf()).is_ok_and(|leaf| !is_public(&leaf) && !is_issued_by(&leaf, &leaf))
}

/// Whether the issuer has a name that `hsm setup`, Compose or the chart gives to its CA.
pub(crate) fn has_own_issuer_name(chain: &Chain) -> bool {
    let name = super::chain::issuer_name(chain.leaf()).unwrap_or_default();
    name.starts_with("hsm-proxy CA ") || name == "hsm-proxy sites"
}
