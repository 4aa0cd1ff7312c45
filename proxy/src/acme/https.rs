//! The HTTP client for the CA: HTTP/1.1 over TLS, with one connection per request, and limits on
//! time and size.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{
    ACCEPT, CONTENT_TYPE, HOST, HeaderMap, HeaderName, LINK, RETRY_AFTER, USER_AGENT,
};
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::Full;
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::error::{AcmeError, Problem};
use super::with_file;
use crate::config::{AcmeSettings, AcmeUrl, HttpProxy};
use crate::outgoing::http_client;

/// How long one request may take, from resolving the name to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a second host of the CA is left alone after a timeout.
const SECOND_HOST_PAUSE: Duration = Duration::from_secs(600);

/// Maximum size of a response body, in bytes. A certificate chain takes about 10 KiB.
const MAX_BODY_SIZE: usize = 1024 * 1024;

/// Sends requests to one CA.
pub(super) struct HttpsClient {
    ca: Option<PathBuf>,
    /// Loaded on first use and after a connection error, so that a repaired `ca` needs no reload.
    tls: Mutex<Option<Arc<ClientConfig>>>,
    /// The CA's directory. All signed requests go to its host and port.
    directory: AcmeUrl,
    second_host_timed_out_at: Mutex<Option<Instant>>,
    proxy: HttpProxy,
    accept: HeaderValue,
    pub(super) request_timeout: Duration,
}

/// A complete response.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl HttpsClient {
    /// Returns a client for the CA of `directory`. It trusts the anchors in the file `ca`, or the
    /// system's.
    pub(super) fn new(ca: Option<&Path>, directory: &AcmeUrl) -> Self {
        Self {
            ca: ca.map(Path::to_owned),
            tls: Mutex::default(),
            directory: directory.clone(),
            second_host_timed_out_at: Mutex::default(),
            proxy: HttpProxy::default(),
            accept: HeaderValue::from_static("*/*"),
            request_timeout: REQUEST_TIMEOUT,
        }
    }

    pub(super) fn from_settings(settings: &AcmeSettings) -> Self {
        Self {
            proxy: settings.http_proxy.clone(),
            ..Self::new(settings.ca.as_deref(), &settings.directory)
        }
    }

    /// Asks for certificates with their properties, which have the trust anchor ID.
    pub(super) fn with_properties(self) -> Self {
        let accept = "application/pem-certificate-chain-with-properties, */*;q=0.9";
        Self { accept: HeaderValue::from_static(accept), ..self }
    }

    /// Returns the TLS configuration, loading the trust anchors if necessary.
    pub(super) async fn tls(&self) -> Result<Arc<ClientConfig>, AcmeError> {
        let mut cached = self.tls.lock().await;
        if let Some(tls) = &*cached {
            return Ok(Arc::clone(tls));
        }
        let ca = self.ca.clone();
        let path = ca.clone().unwrap_or_else(|| "the system's trust store".into());
        let tls = with_file(path, move || Ok(http_client::tls_config(ca.as_deref())?)).await?;
        Ok(Arc::clone(cached.insert(tls)))
    }

    /// Sends a request. A body is a JWS. Redirects are not followed.
    ///
    /// URLs with a different host or port than the directory's are rejected. All other URLs come
    /// from the CA, which could otherwise make the proxy connect to any server in the proxy's
    /// network. RFC 8555, section 10.4, describes the same risk (SSRF) for the CA.
    pub(super) async fn request(
        &self,
        method: Method,
        url: &AcmeUrl,
        body: Option<Vec<u8>>,
    ) -> Result<Reply, AcmeError> {
        if !url.same_origin(&self.directory) {
            return Err(AcmeError::ForeignOrigin { host: url.host().to_owned(), port: url.port() });
        }
        self.send(method, url, body).await
    }

    /// Sends an unsigned GET, which may go to another origin: ZeroSSL and Sectigo serve renewal
    /// information from a second host. The same trust anchors apply.
    pub(super) async fn get_renewal_info(&self, url: &AcmeUrl) -> Result<Reply, AcmeError> {
        // If a firewall admits only the first host, a timeout for each site would delay renewals.
        if self
            .second_host_timed_out_at
            .lock()
            .await
            .is_some_and(|it| it.elapsed() < SECOND_HOST_PAUSE)
        {
            return Err(self.timeout_error(url));
        }
        let outcome = self.send(Method::GET, url, None).await;
        if matches!(outcome, Err(AcmeError::RequestTimeout { .. }))
            && !url.same_origin(&self.directory)
        {
            *self.second_host_timed_out_at.lock().await = Some(Instant::now());
        }
        outcome
    }

    async fn send(
        &self,
        method: Method,
        url: &AcmeUrl,
        body: Option<Vec<u8>>,
    ) -> Result<Reply, AcmeError> {
        let tls = self.tls().await?;
        match timeout(self.request_timeout, self.exchange(&tls, method, url, body)).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(source)) => {
                *self.tls.lock().await = None;
                Err(AcmeError::Unreachable { host: url.host().to_owned(), source })
            }
            Err(_) => Err(self.timeout_error(url)),
        }
    }

    fn timeout_error(&self, url: &AcmeUrl) -> AcmeError {
        AcmeError::RequestTimeout { host: url.host().to_owned(), after: self.request_timeout }
    }

    async fn exchange(
        &self,
        tls: &Arc<ClientConfig>,
        method: Method,
        url: &AcmeUrl,
        body: Option<Vec<u8>>,
    ) -> io::Result<Reply> {
        let mut request = Request::new(Full::new(Bytes::from(body.unwrap_or_default())));
        *request.method_mut() = method;
        *request.uri_mut() = url
            .uri()
            .path_and_query()
            .map_or("/", |path| path.as_str())
            .parse()
            .map_err(io::Error::other)?;
        let host = url.uri().authority().map_or("", |authority| authority.as_str());
        let headers = request.headers_mut();
        headers.insert(HOST, HeaderValue::from_bytes(host.as_bytes()).map_err(io::Error::other)?);
        headers.insert(USER_AGENT, http_client::AGENT);
        headers.insert(ACCEPT, self.accept.clone());
        if request.method() == Method::POST {
            request
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/jose+json"));
        }
        let stream = match self.proxy.address() {
            Some(proxy) => keycore_http::tunnel(proxy, None, url.host(), url.port())
                .await
                .map_err(|error| io::Error::other(format!("acme.http-proxy: {error}")))?,
            None => http_client::connect(url.host(), url.port()).await?,
        };
        let stream = http_client::handshake(tls, url.host(), stream).await?;
        let exchange = http_client::send(stream, request, MAX_BODY_SIZE);
        let (parts, body) = exchange.await?.into_parts();
        Ok(Reply { status: parts.status, headers: parts.headers, body })
    }
}

impl Reply {
    /// Returns a header's value, if it is text.
    pub(super) fn header(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Returns the URLs of a certificate's other chains (RFC 8555, section 7.4.2).
    pub(super) fn alternates(&self) -> Vec<AcmeUrl> {
        let values = self.headers.get_all(LINK).iter().filter_map(|it| it.to_str().ok());
        let links = values.flat_map(|it| it.split('<')).filter_map(|it| it.split_once('>'));
        // An `acme-optional-alternate` suits only some clients, and may not exist yet.
        let alternates = links.filter(|(_, parameters)| {
            parameters.split([';', ',', '=', '"', ' ']).any(|word| word == "alternate")
        });
        alternates.filter_map(|(url, _)| url.parse().ok()).collect()
    }

    /// Returns how long the CA asks to wait (RFC 9110, section 10.2.3).
    pub(super) fn retry_after(&self) -> Option<Duration> {
        http_client::retry_after(self.header(&RETRY_AFTER)?)
    }

    /// Returns the response if it is a success, and otherwise the CA's problem.
    pub(super) fn success(self) -> Result<Self, AcmeError> {
        if self.status.is_success() {
            return Ok(self);
        }
        let status = self.status;
        let retry_after = self.retry_after();
        let body: Value =
            serde_json::from_str(&String::from_utf8_lossy(&self.body)).unwrap_or_default();
        // Vault sends `errors` while it is sealed, and for a wrong path.
        let reason =
            [&body["errors"][0], &body["title"], &body].into_iter().find_map(Value::as_str);
        let reason = reason.map(str::to_owned);
        Err(match body.is_object().then(|| Problem::from(body)) {
            Some(problem) if !problem.is_empty() => {
                AcmeError::Refused { status, problem, retry_after }
            }
            _ => AcmeError::HttpStatus { status, reason, retry_after },
        })
    }

    /// Parses the body as JSON of this type.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, AcmeError> {
        serde_json::from_slice(&self.body).map_err(|error| {
            tracing::debug!(%error, "can't parse the CA's JSON");
            AcmeError::Malformed("its JSON does not conform to RFC 8555")
        })
    }
}

/// Deserializes an optional field of a response. A null or malformed value counts as absent.
pub(super) fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    field: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(Value::deserialize(field)?).unwrap_or_default())
}
