//! The failure of one attempt to send a request.

use std::fmt;

use http::Request;
use hyper::client::conn::TrySendError;

use super::frames::GoAway;
use crate::http::body::RequestBody;
use crate::http::upstream_error::UpstreamError;

/// Why a connection returned no response, and the request if it is still available.
pub(super) struct NoResponse {
    pub(super) error: UpstreamError,
    /// The request, if not even its head was sent completely.
    pub(super) unsent: Option<Box<Request<RequestBody>>>,
    /// The request, if the server may have received it, but it is idempotent and has no body.
    pub(super) repeatable: Option<Box<Request<RequestBody>>>,
    /// Whether the start of a response head has arrived.
    pub(super) has_partial_head: bool,
}

impl NoResponse {
    pub(super) fn unsent(error: UpstreamError, request: Box<Request<RequestBody>>) -> Self {
        Self { unsent: Some(request), ..error.into() }
    }

    pub(super) fn sent(error: UpstreamError, request: Box<Request<RequestBody>>) -> Self {
        Self { repeatable: Some(request).filter(|request| is_repeatable(request)), ..error.into() }
    }

    /// Whether the server has certainly not processed the request (RFC 9113, section 8.7).
    ///
    /// h2 reports a GOAWAY only for streams above its last identifier. All other streams fail with
    /// an I/O error, so they don't qualify.
    pub(super) fn is_unprocessed(&self) -> bool {
        self.unsent.is_some()
            || self.error.http2().is_some_and(|error| {
                error.is_remote()
                    && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
            })
    }

    /// Whether the connection or the stream ended before a response arrived.
    pub(super) fn is_closed(&self) -> bool {
        !matches!(self.error, UpstreamError::Protocol(_))
    }

    /// Whether the error concerns only one HTTP/2 stream, and not its connection.
    pub(super) fn is_stream_error(&self) -> bool {
        self.error.http2().is_some_and(|error| !error.is_go_away() && !error.is_io())
    }

    /// Describes, for the log, how far the exchange got.
    pub(super) fn stage(&self) -> &'static str {
        if self.is_unprocessed() {
            "the request was not processed"
        } else if self.has_partial_head {
            "the response head is incomplete"
        } else {
            "no response arrived"
        }
    }

    /// Whether an HTTP/2 server demands HTTP/1.1 for this request, as IIS does for Windows logins.
    pub(super) fn wants_http1(&self) -> bool {
        // A local reset repeats the code with which the client has reset its stream.
        let error = self.error.http2().filter(|error| error.is_remote());
        error.and_then(h2::Error::reason) == Some(h2::Reason::HTTP_1_1_REQUIRED)
    }
}

impl From<UpstreamError> for NoResponse {
    fn from(error: UpstreamError) -> Self {
        Self { error, unsent: None, repeatable: None, has_partial_head: false }
    }
}

impl From<TrySendError<Request<RequestBody>>> for NoResponse {
    fn from(mut error: TrySendError<Request<RequestBody>>) -> Self {
        let unsent = error.take_message().map(Box::new);
        Self { unsent, ..UpstreamError::from(error.into_error()).into() }
    }
}

impl GoAway {
    /// Whether the server closes without an error after it has accepted requests, as nginx does
    /// after `keepalive_requests`.
    pub(super) fn is_routine(&self) -> bool {
        self.reason == h2::Reason::NO_ERROR && self.last_stream > 0
    }
}

impl fmt::Display for GoAway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it sent GOAWAY with {:?}", self.reason)?;
        if !self.debug.is_empty() {
            write!(f, " ({})", self.debug.escape_debug())?;
        }
        Ok(())
    }
}

/// Whether a request may be sent twice (RFC 9110, section 9.2.2).
pub(super) fn is_repeatable(request: &Request<RequestBody>) -> bool {
    request.method().is_idempotent() && request.body().is_empty()
}
