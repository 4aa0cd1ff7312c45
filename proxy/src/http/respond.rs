//! The responses that this proxy makes itself. Only this module turns failures into HTTP.

use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ALLOW, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue, LOCATION, RETRY_AFTER,
};
use http::request::Parts;
use http::{Method, Response, StatusCode, Version};

use crate::config::Redirect;

/// Sends a client to another address.
pub(crate) fn redirect(to: &Redirect, request: &Parts) -> Response<Bytes> {
    let is_safe = request.method == Method::GET || request.method == Method::HEAD;
    // With 301 and 302, clients may change a POST to a GET; with 308 and 307 they don't (RFC 9110,
    // section 15.4).
    let status = match (to.is_permanent(), is_safe) {
        (true, true) => StatusCode::MOVED_PERMANENTLY,
        (true, false) => StatusCode::PERMANENT_REDIRECT,
        (false, true) => StatusCode::FOUND,
        (false, false) => StatusCode::TEMPORARY_REDIRECT,
    };
    let location = to.location(&request.uri);
    let mut response = Response::new(Bytes::from(format!("{status}: {location}\n")));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    // This can't fail: neither the configured part nor the request's target contains characters
    // that are not allowed in a header field.
    if let Ok(location) = HeaderValue::try_from(location) {
        headers.insert(LOCATION, location);
    }
    response
}

/// Returns the bytes of an HTTP/1.1 response, for connections on which the HTTP library can't
/// respond. The connection must be closed after it.
pub(crate) fn closing_response(status: StatusCode, text: &str) -> Vec<u8> {
    let length = text.len();
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: text/plain; charset=utf-8\r\n\
         cache-control: no-store\r\n\
         connection: close\r\ncontent-length: {length}\r\n\r\n{text}"
    );
    response.into_bytes()
}

/// The value of `Allow`. All other methods are forwarded, too, except `CONNECT` and `TRACE`.
pub(crate) const FORWARDED_METHODS: HeaderValue =
    HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS");

/// Why the upstream did not respond to a request, grouped by who is to blame.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    // The client is to blame.
    #[error("{0}")]
    BadRequest(&'static str),
    #[error("the method is not forwarded")]
    MethodNotAllowed,
    #[error("no site has this host name, or the site requires a separate connection")]
    Misdirected,
    #[error("limits.requests-per-ip or the site's max-requests is reached; try again in {0:?}")]
    TooManyRequests(Duration),
    #[error("the request body is larger than body-bytes")]
    BodyTooLarge,
    #[error("timed out reading the request body")]
    BodyTimeout,
    #[error("the client aborted its request")]
    ClientGone,
    // The upstream is to blame.
    #[error("the upstream could not be reached: {0}")]
    Unreachable(std::io::Error),
    #[error("the upstream's name did not resolve: {0}")]
    NoAddress(std::io::Error),
    #[error("the TLS handshake with the upstream failed: {0}")]
    UpstreamTls(std::io::Error),
    #[error("the upstream did not accept a connection within {0:?}")]
    ConnectTimeout(Duration),
    #[error("limits.upstream-connections is reached, and no connection became free within {0:?}")]
    NoRoom(Duration),
    #[error("the upstream has no server")]
    NoServer,
    #[error("max-pending is reached: too many requests wait for a connection")]
    TooManyWait,
    #[error("the upstream did not answer within {0:?}")]
    ResponseTimeout(Duration),
    #[error("the upstream violated HTTP: {0}")]
    UpstreamBroken(&'static str),
    #[error("a WebSocket was requested, but the upstream supports only HTTP/2")]
    NoUpgrade,
    #[error("the upstream's connection failed: {0}")]
    UpstreamLost(hyper::Error),
}

impl Failure {
    /// The status of the response.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) | Self::ClientGone => StatusCode::BAD_REQUEST,
            Self::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::TooManyRequests(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::BodyTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::Unreachable(_)
            | Self::NoAddress(_)
            | Self::UpstreamTls(_)
            | Self::UpstreamBroken(_)
            | Self::NoUpgrade
            | Self::UpstreamLost(_) => StatusCode::BAD_GATEWAY,
            Self::ConnectTimeout(_) | Self::ResponseTimeout(_) => StatusCode::GATEWAY_TIMEOUT,
            Self::NoRoom(_) | Self::TooManyWait | Self::NoServer => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Whether the upstream is to blame, so that its operator should know.
    pub(crate) fn is_upstreams(&self) -> bool {
        self.status().is_server_error()
    }

    /// Whether the request was refused because of what the client sent.
    pub(crate) fn is_refusal(&self) -> bool {
        !self.is_upstreams() && !matches!(self, Self::ClientGone)
    }

    /// Whether the failure counts against the health of the server that was asked. A server that
    /// has reached its limits is healthy, and so is one that does not offer what the client wants.
    pub(crate) fn is_servers_fault(&self) -> bool {
        self.is_upstreams()
            && !matches!(
                self,
                Self::NoRoom(_) | Self::TooManyWait | Self::NoServer | Self::NoUpgrade
            )
    }

    /// The text for the client. It contains no addresses and no details of the upstream's errors.
    fn text(&self) -> &'static str {
        match self {
            Self::BadRequest(reason) => reason,
            Self::ClientGone => "the request was aborted",
            Self::MethodNotAllowed => "this method is not forwarded",
            Self::Misdirected => "no site has this host name here",
            Self::TooManyRequests(_) => "too many requests: try again later",
            Self::BodyTooLarge => "the request body is too large",
            Self::BodyTimeout => "timed out reading the request body",
            Self::Unreachable(_) | Self::NoAddress(_) | Self::UpstreamTls(_) => {
                "the upstream is unreachable"
            }
            Self::UpstreamBroken(_) | Self::NoUpgrade | Self::UpstreamLost(_) => {
                "the upstream failed to respond"
            }
            Self::NoServer => "no upstream server is available",
            Self::NoRoom(_) | Self::TooManyWait => "the upstream is busy",
            Self::ConnectTimeout(_) | Self::ResponseTimeout(_) => {
                "the upstream did not respond in time"
            }
        }
    }

    /// Whether the end of the request is uncertain, so that the connection can't be used again.
    fn closes(&self) -> bool {
        matches!(
            self,
            Self::BadRequest(_)
                | Self::BodyTooLarge
                | Self::BodyTimeout
                | Self::ClientGone
                | Self::MethodNotAllowed
        )
    }

    /// Returns the response to a request of the given version. For HEAD requests, hyper leaves out
    /// the body.
    pub(crate) fn response(&self, version: Version) -> Response<Bytes> {
        let status = self.status();
        let mut response = Response::new(Bytes::from(format!("{status}: {}\n", self.text())));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if self.closes() && version < Version::HTTP_2 {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if let Self::TooManyRequests(wait) = self {
            headers.insert(RETRY_AFTER, HeaderValue::from(wait.as_secs() + 1));
        }
        if let Self::MethodNotAllowed = self {
            headers.insert(ALLOW, FORWARDED_METHODS);
        }
        response
    }
}
