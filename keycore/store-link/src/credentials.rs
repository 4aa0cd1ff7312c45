//! Credentials that are read again for each connection, and warnings before they expire.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use keycore_service::expiry::{self, Expiry};
use keycore_sync::lock;
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use zeroize::Zeroizing;

use crate::tls::{self, Expiring, TlsError, TlsFiles, describe_old_key, earliest_expiry};
use reloaded::Reloaded;

mod reloaded;

/// The TLS settings for connections to the shared store.
pub(crate) struct Tls {
    source: Source,
    /// The certificate that each server has presented last.
    servers: Mutex<BTreeMap<String, ServerCertificate>>,
}

struct ServerCertificate {
    expiry: Option<Expiry>,
    old_key: Option<String>,
}

enum Source {
    Fixed(Arc<ClientConfig>),
    /// A problem with one does not keep the other from being renewed.
    Files {
        ca: CertificateFile<RootCertStore>,
        client: Option<CertificateFile<CertifiedKey>>,
    },
}

impl Tls {
    pub(crate) fn from_files(TlsFiles { ca, client }: TlsFiles) -> Result<Self, TlsError> {
        let name = ca.display().to_string();
        let ca = CertificateFile::new(&name, move || tls::trust_anchors(&ca))?;
        let client = client.map(|files| {
            let name = format!("{} or {}", files.certificate.display(), files.key.display());
            CertificateFile::new(&name, move || files.load())
        });
        let source = Source::Files { ca, client: client.transpose()? };
        Ok(Self { source, servers: Mutex::default() })
    }

    pub(crate) fn fixed(config: Arc<ClientConfig>) -> Self {
        Self { source: Source::Fixed(config), servers: Mutex::default() }
    }

    async fn config(&self) -> io::Result<ClientConfig> {
        let (ca, client) = match &self.source {
            Source::Fixed(config) => return Ok(ClientConfig::clone(config)),
            Source::Files { ca, client } => (ca, client),
        };
        let client = match client {
            Some(client) => Some(client.current().await),
            None => None,
        };
        tls::client_config(ca.current().await, client).map_err(io::Error::other)
    }

    /// Performs the handshake with `host`, offering the ALPN `protocols`.
    pub(crate) async fn connect(
        &self,
        host: &str,
        protocols: &[&[u8]],
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let mut config = self.config().await?;
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        let stream = stream.map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
            io::Error::other(cause.map_or_else(|| error.to_string(), tls::explain))
        })?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let role = format!("the certificate of {host}");
        let expiry = earliest_expiry(&role, chain);
        let old_key = describe_old_key(&role, chain);
        lock(&self.servers).insert(host.to_owned(), ServerCertificate { expiry, old_key });
        Ok(stream)
    }

    /// Returns a warning for each certificate that expires soon, or file that can't be used.
    pub(crate) async fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Source::Files { ca, client } = &self.source {
            if let Some(client) = client {
                warnings.extend(client.warnings().await);
            }
            warnings.extend(ca.warnings().await);
        }
        let servers = lock(&self.servers);
        warnings.extend(servers.values().filter_map(|it| expiry_warning(it.expiry.as_ref()?)));
        warnings
    }

    /// Returns a note if a file, or a server that has answered, has a key that is no longer
    /// recommended.
    pub(crate) fn old_key_note(&self) -> Option<String> {
        let mut names = Vec::new();
        if let Source::Files { ca, client } = &self.source {
            names.extend(ca.0.last().old_key);
            names.extend(client.as_ref().and_then(|client| client.0.last().old_key));
        }
        names.extend(lock(&self.servers).values().filter_map(|server| server.old_key.clone()));
        if names.is_empty() {
            return None;
        }
        Some(format!(
            "keys that are no longer recommended: {}. See \"Replace classical keys\" in \
             docs/older-data.md",
            names.join(", ")
        ))
    }
}

/// A file with certificates. An expired one does not replace one that is still valid.
struct CertificateFile<T>(Reloaded<Expiring<T>>);

impl<T: Clone + Send + Sync + 'static> CertificateFile<T> {
    fn new(
        name: &str,
        load: impl Fn() -> Result<Expiring<T>, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let expired = |file: &Expiring<T>| {
            let now = expiry::now();
            file.expiry.as_ref().filter(|expiry| expiry.has_expired(now))?.warning(now)
        };
        Ok(Self(Reloaded::new(name, load()?, move |previous| {
            let file = load().map_err(|error| error.to_string())?;
            expired(&file).filter(|_| expired(previous).is_none()).map_or(Ok(file), Err)
        })))
    }

    async fn current(&self) -> Arc<T> {
        self.0.current().await.value
    }

    async fn warnings(&self) -> Vec<String> {
        let error = self.0.warning().await;
        error.into_iter().chain(self.0.last().expiry.as_ref().and_then(expiry_warning)).collect()
    }
}

/// A password in a file. Only a login shows whether the file's content is good.
pub(crate) struct Password {
    path: PathBuf,
    content: Reloaded<Zeroizing<Vec<u8>>>,
    /// The password of the last successful login, and whether the file had it at that time.
    accepted: Mutex<Option<(Zeroizing<Vec<u8>>, bool)>>,
}

impl Password {
    pub(crate) fn from_file(path: PathBuf) -> Result<Self, TlsError> {
        let file = path.clone();
        let content = Reloaded::new(path.display(), tls::read_password(&path)?, move |_| {
            tls::read_password(&file).map_err(|error| error.to_string())
        });
        Ok(Self { path, content, accepted: Mutex::default() })
    }

    pub(crate) async fn current(&self) -> Zeroizing<Vec<u8>> {
        self.content.current().await
    }

    /// Returns the password of the last successful login.
    pub(crate) fn accepted(&self) -> Option<Zeroizing<Vec<u8>>> {
        lock(&self.accepted).as_ref().map(|(password, _)| password.clone())
    }

    pub(crate) fn on_accepted(&self, password: Zeroizing<Vec<u8>>, is_in_file: bool) {
        *lock(&self.accepted) = Some((password, is_in_file));
    }

    /// Returns a warning if the file can't be read any more, or its password is rejected.
    pub(crate) async fn warning(&self) -> Option<String> {
        self.content.warning().await.or_else(|| {
            matches!(*lock(&self.accepted), Some((_, false))).then(|| {
                format!(
                    "the shared store rejects the password in {}; hsm-store-link uses the previous \
                     one until it restarts",
                    self.path.display()
                )
            })
        })
    }
}

/// Returns a warning if a certificate or password expires soon.
pub(crate) fn expiry_warning(expiry: &Expiry) -> Option<String> {
    let warning = expiry.warning(expiry::now())?;
    Some(format!("{warning}: renew it, or new connections to the shared store will fail"))
}
