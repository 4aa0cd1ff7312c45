//! The failure of one attempt to send a request.

use std::error::Error;

use http::Request;
use hyper::client::conn::TrySendError;

use crate::http::body::RequestBody;
use crate::http::upstream_error::UpstreamError;

/// Why a connection returned no response, and the request if it is still available.
pub(super) struct NoResponse {
    pub(super) error: UpstreamError,
    /// The request, if nothing of it was sent.
    pub(super) unsent: Option<Box<Request<RequestBody>>>,
    /// The request, if the server may have received it, but it is idempotent and has no body.
    pub(super) repeatable: Option<Box<Request<RequestBody>>>,
}

impl NoResponse {
    pub(super) fn unsent(error: UpstreamError, request: Box<Request<RequestBody>>) -> Self {
        Self { unsent: Some(request), ..error.into() }
    }

    pub(super) fn sent(error: UpstreamError, request: Box<Request<RequestBody>>) -> Self {
        Self { repeatable: Some(request).filter(|request| is_repeatable(request)), ..error.into() }
    }

    /// Whether the connection ended before a response arrived.
    pub(super) fn is_closed(&self) -> bool {
        match &self.error {
            UpstreamError::Hyper(error) => !error.is_parse() && !error.is_user(),
            UpstreamError::Io(_) | UpstreamError::Closed => true,
            UpstreamError::Protocol(_) => false,
        }
    }

    /// Whether an HTTP/2 server demands HTTP/1.1 for this request, as IIS does for Windows logins.
    pub(super) fn wants_http1(&self) -> bool {
        let error = self.error.source().and_then(|source| source.downcast_ref::<h2::Error>());
        error.and_then(h2::Error::reason) == Some(h2::Reason::HTTP_1_1_REQUIRED)
    }
}

impl From<UpstreamError> for NoResponse {
    fn from(error: UpstreamError) -> Self {
        Self { error, unsent: None, repeatable: None }
    }
}

impl From<TrySendError<Request<RequestBody>>> for NoResponse {
    fn from(mut error: TrySendError<Request<RequestBody>>) -> Self {
        let unsent = error.take_message().map(Box::new);
        Self { unsent, ..UpstreamError::from(error.into_error()).into() }
    }
}

/// Whether a request may be sent twice (RFC 9110, section 9.2.2).
pub(super) fn is_repeatable(request: &Request<RequestBody>) -> bool {
    request.method().is_idempotent() && request.body().is_empty()
}
