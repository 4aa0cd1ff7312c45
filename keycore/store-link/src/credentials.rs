//! Credentials that are read again for each connection, and warnings before they expire.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use zeroize::Zeroizing;

use crate::tls::{self, TlsError, TlsFiles};

/// Warnings start this long before a certificate or password expires.
const WARNING_PERIOD: Duration = Duration::from_hours(30 * 24);

/// The last value that was loaded successfully from files, and the latest load error.
struct Reloaded<T> {
    value: T,
    error: Option<String>,
}

impl<T: Clone> Reloaded<T> {
    fn new(value: T) -> Mutex<Self> {
        Mutex::new(Self { value, error: None })
    }

    /// Keeps the previous value after an error: the files may be in the middle of a renewal.
    fn update(&mut self, loaded: Result<T, TlsError>) -> T {
        self.error = loaded.as_ref().err().map(|error| {
            format!("{error}; hsm-store-link uses the previous content until it restarts")
        });
        if let Ok(value) = loaded {
            self.value = value;
        }
        self.value.clone()
    }
}

/// The TLS settings for connections to the shared store.
pub(crate) struct Tls {
    files: Option<TlsFiles>,
    config: Mutex<Reloaded<Arc<ClientConfig>>>,
    /// When the certificate of each server expires, in seconds since 1970.
    servers: Mutex<BTreeMap<String, i64>>,
}

impl Tls {
    pub(crate) fn from_files(files: TlsFiles) -> Result<Self, TlsError> {
        let loaded = Self::fixed(files.load()?);
        Ok(Self { files: Some(files), ..loaded })
    }

    pub(crate) fn fixed(config: Arc<ClientConfig>) -> Self {
        Self { files: None, config: Reloaded::new(config), servers: Mutex::default() }
    }

    fn config(&self) -> Arc<ClientConfig> {
        let mut config = lock(&self.config);
        match &self.files {
            Some(files) => config.update(files.load()),
            None => Arc::clone(&config.value),
        }
    }

    /// Performs the handshake with `host`, offering the ALPN `protocols`.
    pub(crate) async fn connect(
        &self,
        host: &str,
        protocols: &[&[u8]],
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let mut config = ClientConfig::clone(&self.config());
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        let stream = stream.map_err(|error| io::Error::other(tls::explain(&error)))?;
        if let Some(expires_at) = stream.get_ref().1.peer_certificates().and_then(earliest_expiry) {
            lock(&self.servers).insert(host.to_owned(), expires_at);
        }
        Ok(stream)
    }

    /// Returns a warning for each certificate that expires soon, or file that can't be read.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.config();
        let mut warnings = Vec::from_iter(lock(&self.config).error.clone());
        if let Some(files) = &self.files {
            // During a CA rotation, the file has both the old and the new certificate.
            let anchors = tls::certificates(&files.ca).unwrap_or_default();
            let ca = (&files.ca, anchors.iter().filter_map(expiry).max());
            let client_certificate = files.client.as_ref().map(|client| {
                let chain = tls::certificates(&client.certificate).unwrap_or_default();
                (&client.certificate, earliest_expiry(&chain))
            });
            for (path, expires_at) in client_certificate.into_iter().chain([ca]) {
                let subject = format!("the certificate in {}", path.display());
                warnings
                    .extend(expires_at.and_then(|expires_at| expiry_warning(&subject, expires_at)));
            }
        }
        for (host, &expires_at) in &*lock(&self.servers) {
            warnings.extend(expiry_warning(&format!("the certificate of {host}"), expires_at));
        }
        warnings
    }
}

/// A password in a file.
pub(crate) struct Password {
    path: PathBuf,
    last: Mutex<Reloaded<Zeroizing<Vec<u8>>>>,
}

impl Password {
    pub(crate) fn from_file(path: PathBuf) -> Result<Self, TlsError> {
        Ok(Self { last: Reloaded::new(tls::read_password(&path)?), path })
    }

    pub(crate) fn current(&self) -> Zeroizing<Vec<u8>> {
        lock(&self.last).update(tls::read_password(&self.path))
    }

    /// Returns a warning if the file can't be read any more.
    pub(crate) fn warning(&self) -> Option<String> {
        self.current();
        lock(&self.last).error.clone()
    }
}

/// Returns a warning if `subject` expires within 30 days. `expires_at` is in seconds since 1970.
pub(crate) fn expiry_warning(subject: &str, expires_at: i64) -> Option<String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let when = match u64::try_from(expires_at).unwrap_or(0).saturating_sub(now) {
        remaining if remaining > WARNING_PERIOD.as_secs() => return None,
        0 => "has expired".to_owned(),
        1..86_400 => "expires within a day".to_owned(),
        remaining => format!("expires within {} days", remaining.div_ceil(86_400)),
    };
    Some(format!("{subject} {when}: renew it, or new connections to the shared store will fail"))
}

fn earliest_expiry(chain: &[CertificateDer<'_>]) -> Option<i64> {
    chain.iter().filter_map(expiry).min()
}

fn expiry(certificate: &CertificateDer<'_>) -> Option<i64> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(parsed.validity().not_after.timestamp())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
