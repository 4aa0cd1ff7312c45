//! Requests to the authority: HTTP/1.1 over TLS, with a connection for each request, and limits on
//! time and size.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HOST, HeaderMap, HeaderName, RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::Full;
use rustls::ClientConfig;
use tokio::time::timeout;

use super::error::{Failure, Problem};
use crate::config::AcmeUrl;
use crate::outgoing::http_client;

/// How long one request may take, from resolving the name to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest body of a response, in bytes: a certificate chain is some 10 KiB.
const LONGEST: usize = 1024 * 1024;

/// Sends requests to one authority.
pub(super) struct Https {
    tls: Arc<ClientConfig>,
    /// The authority's directory. All requests go to its host and port.
    directory: AcmeUrl,
    pub(super) patience: Duration,
}

/// A complete response.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Https {
    /// Returns a client for the server of `directory` and no other. It trusts the anchors in the
    /// file `ca`, or the system's.
    pub(super) fn new(ca: Option<&Path>, directory: &AcmeUrl) -> Result<Self, Failure> {
        Ok(Self {
            tls: http_client::trusting(ca)?,
            directory: directory.clone(),
            patience: REQUEST_TIMEOUT,
        })
    }

    /// Sends a request. A body is a JWS. Redirects are not followed.
    ///
    /// URLs of another host or port than the directory's are refused. All other URLs come from the
    /// authority, which could otherwise make the proxy connect to any server in its networks. RFC
    /// 8555, section 10.4, describes the same danger for the authority.
    pub(super) async fn request(
        &self,
        method: Method,
        url: &AcmeUrl,
        body: Option<Vec<u8>>,
    ) -> Result<Reply, Failure> {
        if !url.same_origin(&self.directory) {
            return Err(Failure::Elsewhere { host: url.host().to_owned(), port: url.port() });
        }
        match timeout(self.patience, self.exchange(method, url, body)).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(source)) => Err(Failure::Unreachable { host: url.host().to_owned(), source }),
            Err(_) => Err(Failure::Silent { host: url.host().to_owned(), after: self.patience }),
        }
    }

    async fn exchange(
        &self,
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
        headers.insert(HOST, HeaderValue::from_str(host).map_err(io::Error::other)?);
        headers.insert(USER_AGENT, http_client::AGENT);
        headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
        if request.method() == Method::POST {
            request
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/jose+json"));
        }
        let exchange =
            http_client::exchange(Some(&self.tls), url.host(), url.port(), request, LONGEST);
        let (parts, body) = exchange.await?.into_parts();
        Ok(Reply { status: parts.status, headers: parts.headers, body })
    }
}

impl Reply {
    /// Returns a header field's value, if it is text.
    pub(super) fn field(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Returns how long the authority asks to wait (RFC 9110, section 10.2.3).
    pub(super) fn retry_after(&self) -> Option<Duration> {
        http_client::retry_after(self.field(&RETRY_AFTER)?)
    }

    /// Returns the response if it is a success, and otherwise the authority's problem.
    pub(super) fn success(self) -> Result<Self, Failure> {
        if self.status.is_success() {
            return Ok(self);
        }
        let (status, retry_after) = (self.status, self.retry_after());
        Err(match serde_json::from_slice::<Problem>(&self.body) {
            Ok(problem) if !problem.is_empty() => Failure::Refused { status, problem, retry_after },
            _ => Failure::Unexplained { status, retry_after },
        })
    }

    /// Parses the body as JSON of this type.
    pub(super) fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| {
            tracing::debug!(%error, "the authority's JSON");
            Failure::Malformed("its JSON does not conform to RFC 8555")
        })
    }
}
