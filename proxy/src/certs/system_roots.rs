//! The trust store of this machine.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use hsm_proxy_config::trust::pinned::parse;
use keycore_files::MAX_CERTIFICATE_FILE;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::X509Name;

/// A store with fewer roots is a private selection. Mozilla's has more than 100.
const MIN_PUBLIC_ROOTS: usize = 50;

/// The subjects of the roots. They are read once, for the first public or ambiguous chain.
static NAMES: LazyLock<HashSet<Box<[u8]>>> = LazyLock::new(|| {
    let anchors = load().unwrap_or_default();
    let parsed = anchors.iter().filter_map(|der| parse(der).ok());
    let roots = parsed.filter(|it| it.subject().as_raw() == it.issuer().as_raw());
    roots.map(|it| it.subject().as_raw().into()).collect()
});

/// Whether the store has a root of this name. The first call blocks.
pub(super) fn contains(name: &X509Name<'_>) -> bool {
    NAMES.contains(name.as_raw())
}

/// Whether the store has the roots of the public CAs. The first call blocks.
pub(super) fn is_public() -> bool {
    NAMES.len() >= MIN_PUBLIC_ROOTS
}

/// Reads the store. An error has the path of the unusable file.
pub(crate) fn load() -> Result<Vec<CertificateDer<'static>>, (PathBuf, io::Error)> {
    // rustls-native-certs reads this file without a size limit, and blocks on a FIFO.
    if let Some(path) = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from)
        && path != Path::new("/dev/null")
        && let Ok(file) = path.metadata()
        && !file.is_dir()
        && (!file.is_file() || file.len() > MAX_CERTIFICATE_FILE as u64)
    {
        let source = io::Error::other(format!(
            "$SSL_CERT_FILE is not a regular file of at most {MAX_CERTIFICATE_FILE} bytes"
        ));
        return Err((path, source));
    }
    Ok(rustls_native_certs::load_native_certs().certs)
}
