//! Requests to the controller, each over a new connection with mutual TLS.

use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, USER_AGENT};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use keycore_client::eyeballs;
use keycore_files::{Kind, MAX_CERTIFICATE_FILE, Readers, pem_of_kind, read_credential_file};
use rustls::ClientConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use socket2::{SockRef, TcpKeepalive};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::config::{
    ControlSettings, Document, HsmSettings, TlsName, UpstreamAddress, UpstreamUrl,
};
use crate::file_io;
use crate::http::authority::without_brackets;
use crate::outgoing::http_client;
use crate::outgoing::trust::{self, ServerVerifier, TrustError};
use crate::upstream::EndpointMap;

/// The timeout for resolving the name, connecting and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a whole reply. The controller holds a poll for up to 25 seconds.
const POLL_TIMEOUT: Duration = Duration::from_secs(35);

/// Detects a controller whose host has vanished long before [`POLL_TIMEOUT`].
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(3))
    .with_interval(Duration::from_secs(1))
    .with_retries(3);

/// The maximum size of a reply in bytes.
pub(super) const MAX_REPLY_LEN: usize = keycore_files::MAX_CONFIG_FILE;

/// The maximum length of a version in bytes. Versions are logged, and sent with every poll.
const MAX_VERSION_LEN: usize = 256;

/// The body of a poll.
#[derive(Default, Serialize)]
pub(super) struct Status {
    /// The configuration that the proxy wants.
    pub(super) id: String,
    /// The proxy's host name.
    pub(super) proxy: String,
    /// The version of the last configuration that was received.
    pub(super) config: Option<String>,
    /// The version of the last addresses that were received.
    pub(super) endpoints: Option<String>,
    /// The version of the configuration in use.
    pub(super) serving: Option<String>,
    /// Why the last configuration was rejected.
    pub(super) error: Option<String>,
}

/// The documents whose versions differ from those in the poll.
#[derive(Default, Deserialize)]
pub(super) struct Reply {
    pub(super) config: Option<Document>,
    pub(super) endpoints: Option<Endpoints>,
}

#[derive(Deserialize)]
pub(super) struct Endpoints {
    pub(super) version: String,
    pub(super) addresses: EndpointMap,
}

/// Why a request to the controller failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ControlError {
    #[error("[hsm] tls-ca, tls-certificate: {0}")]
    Trust(#[from] TrustError),
    #[error("[hsm] tls-key: can't use {}: {source}", .path.display())]
    Key { path: PathBuf, source: io::Error },
    #[error("{url}: {source}")]
    Connection { url: UpstreamUrl, source: io::Error },
    #[error("it does not know the id {0:?}; check --control-id")]
    UnknownId(String),
    #[error("it answered with status {0}")]
    Status(StatusCode),
    #[error("its reply is invalid: {0}")]
    Json(#[from] serde_json::Error),
    #[error("its reply has a version of more than {MAX_VERSION_LEN} bytes")]
    LongVersion,
}

/// A client for one controller.
pub(crate) struct Client {
    url: UpstreamUrl,
    credentials: Credentials,
    /// The last good version of the credentials.
    tls: Option<Arc<ClientConfig>>,
    /// Whether to read the files before the next request. A failure may be due to their renewal.
    needs_files: bool,
    /// The timeout for the next poll, which the last reply may have shortened.
    poll_timeout: Duration,
}

#[derive(Clone)]
struct Credentials {
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
    server_name: Option<TlsName>,
}

impl Client {
    pub(crate) fn new(settings: &ControlSettings, hsm: &HsmSettings) -> Self {
        let credentials = Credentials {
            ca: hsm.tls_ca.clone().unwrap_or_default(),
            certificate: hsm.tls_certificate.clone().unwrap_or_default(),
            key: hsm.tls_key.clone().unwrap_or_default(),
            server_name: settings.tls_name.clone(),
        };
        Self {
            url: settings.url.clone(),
            credentials,
            tls: None,
            needs_files: true,
            poll_timeout: POLL_TIMEOUT,
        }
    }

    /// Reports `status`, and waits for updates.
    pub(super) async fn poll(&mut self, status: &Status) -> Result<Reply, ControlError> {
        let response =
            self.request(Method::POST, serde_json::to_vec(status)?, self.poll_timeout).await;
        // A failure restores the default, in case a large reply needs it.
        self.poll_timeout =
            response.as_ref().ok().and_then(announced_timeout).unwrap_or(POLL_TIMEOUT);
        let response = response?;
        let reply: Reply = match response.status() {
            StatusCode::OK => serde_json::from_slice(response.body())?,
            StatusCode::NO_CONTENT => Reply::default(),
            StatusCode::NOT_FOUND => return Err(ControlError::UnknownId(status.id.clone())),
            other => return Err(ControlError::Status(other)),
        };
        let versions = reply.config.iter().map(|config| &config.version);
        let mut versions = versions.chain(reply.endpoints.iter().map(|it| &it.version));
        if versions.any(|version| version.len() > MAX_VERSION_LEN) {
            return Err(ControlError::LongVersion);
        }
        Ok(reply)
    }

    /// Checks that both sides accept each other's certificate. This is no poll, so the controller
    /// does not count it as a proxy.
    pub(crate) async fn probe(&mut self) -> Result<(), ControlError> {
        self.request(Method::GET, Vec::new(), CONNECT_TIMEOUT).await.map(drop)
    }

    async fn request(
        &mut self,
        method: Method,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<Response<Bytes>, ControlError> {
        let tls = self.tls().await?;
        let response = self.exchange(tls, method, body, limit).await;
        self.needs_files = response.is_err();
        response.map_err(|source| self.connection_error(source))
    }

    async fn tls(&mut self) -> Result<Arc<ClientConfig>, ControlError> {
        if let Some(tls) = self.tls.as_ref().filter(|_| !self.needs_files) {
            return Ok(Arc::clone(tls));
        }
        let credentials = self.credentials.clone();
        let loaded = spawn_blocking(move || credentials.load()).await;
        match loaded.map_err(|panic| self.connection_error(panic.into()))? {
            Ok(tls) => Ok(Arc::clone(self.tls.insert(Arc::new(tls)))),
            Err(error) => self.tls.clone().ok_or(error),
        }
    }

    async fn exchange(
        &self,
        tls: Arc<ClientConfig>,
        method: Method,
        body: Vec<u8>,
        limit: Duration,
    ) -> io::Result<Response<Bytes>> {
        let UpstreamAddress::Tcp { authority, port } = self.url.address() else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        let host = without_brackets(authority.host());
        let name = match self.credentials.server_name.as_ref().and_then(TlsName::server_name) {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(io::Error::other)?,
        };
        let connect = async {
            let (stream, _) = eyeballs::connect(&eyeballs::lookup(host, *port).await?).await?;
            stream.set_nodelay(true)?;
            SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
            TlsConnector::from(tls).connect(name, stream).await.map_err(trust::with_advice)
        };
        let stream = within(CONNECT_TIMEOUT, connect).await?;
        let request = Request::builder()
            .method(method)
            .uri("/v1/poll")
            .header(HOST, authority.as_str())
            .header(USER_AGENT, http_client::AGENT)
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(body)))
            .map_err(io::Error::other)?;
        within(limit, http_client::send(stream, request, MAX_REPLY_LEN)).await
    }

    fn connection_error(&self, source: io::Error) -> ControlError {
        ControlError::Connection { url: self.url.clone(), source }
    }
}

impl Credentials {
    /// Reads the files. Blocks.
    fn load(&self) -> Result<ClientConfig, ControlError> {
        let read =
            |path: &Path| trust::parse_anchors(path, file_io::read(path, MAX_CERTIFICATE_FILE));
        let verifier = ServerVerifier::with_names(&read(&self.ca)?, self.server_name.as_ref(), &[])
            .map_err(TrustError::Tls)?;
        let verifier = verifier.ok_or_else(|| trust::no_anchors_error(Some(&self.ca)))?;
        let chain = read(&self.certificate)?;
        let certified_key = file_io::call(&self.key, move |path| {
            let pem = read_credential_file(path, Readers::OwnerOrSystemd)?;
            let keys = pem_of_kind(&pem, Kind::PrivateKey).map_err(io::Error::other)?;
            let der = keys.first().map_or(&[][..], |der| der.as_slice());
            let key = PrivateKeyDer::try_from(der).map_err(io::Error::other)?.clone_key();
            CertifiedKey::from_der(chain, key, &default_provider()).map_err(io::Error::other)
        });
        let certified_key =
            certified_key.map_err(|source| ControlError::Key { path: self.key.clone(), source })?;
        Ok(verifier.client_config(Some(Arc::new(certified_key)), &[]).map_err(TrustError::Tls)?)
    }
}

fn announced_timeout(response: &Response<Bytes>) -> Option<Duration> {
    let seconds: NonZeroU64 =
        response.headers().get("poll-timeout")?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds.get()).min(POLL_TIMEOUT))
}

async fn within<T>(limit: Duration, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, future).await.unwrap_or_else(|_elapsed| {
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {limit:?}")))
    })
}
