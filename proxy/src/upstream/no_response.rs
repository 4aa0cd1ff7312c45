//! The failure of one attempt to send a request.

use std::fmt;

use http::Request;
use hyper::client::conn::TrySendError;

use super::connect::Connection;
use super::frames::GoAway;
use super::retry::Outcome;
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

    /// Creates the failure of a request without a body.
    pub(super) fn sent(error: UpstreamError, request: Box<Request<RequestBody>>) -> Self {
        let repeatable = Some(request).filter(|request| request.method().is_idempotent());
        Self { repeatable, ..error.into() }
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

    /// Classifies the failure for the retry decision.
    pub(super) fn outcome(&self, connection: &Connection, is_reused: bool) -> Outcome {
        match self.is_unprocessed() {
            true if connection.goaway().is_some_and(|it| it.is_routine()) => Outcome::Rotated,
            true if is_reused || connection.is_http2() => Outcome::Refused,
            true => Outcome::Unsent,
            false if matches!(self.error, UpstreamError::Protocol(_)) => Outcome::Fatal,
            false if is_reused => Outcome::Stale,
            false => Outcome::Closed,
        }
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

#[cfg(test)]
mod tests {
    use h2::Reason;
    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    /// Returns the failure of a request whose stream is reset by the server, or else by the proxy.
    async fn reset(reason: Reason, is_by_server: bool) -> NoResponse {
        let (client, server) = tokio::io::duplex(4096);
        spawn_local(async move {
            let mut connection = h2::server::handshake(server).await.unwrap();
            let mut open = Vec::new();
            while let Some(Ok((request, mut response))) = connection.accept().await {
                if is_by_server {
                    response.send_reset(reason);
                }
                open.push((request, response));
            }
        });
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        spawn_local(connection);
        let request = Request::post("http://example.org/").body(()).unwrap();
        let (response, mut stream) = sender.send_request(request, false).unwrap();
        if !is_by_server {
            // `BodyWriter` passes a client's reset on like this.
            stream.send_reset(reason);
        }
        let error = UpstreamError::from(response.await.unwrap_err());
        assert_eq!(error.http2().and_then(h2::Error::reason), Some(reason));
        error.into()
    }

    #[tokio::test]
    async fn a_clients_reset_code_is_not_mistaken_for_the_servers() {
        let test = async {
            for is_by_server in [false, true] {
                let failure = reset(Reason::HTTP_1_1_REQUIRED, is_by_server).await;
                assert_eq!(failure.wants_http1(), is_by_server);
                let failure = reset(Reason::REFUSED_STREAM, is_by_server).await;
                assert_eq!(failure.is_unprocessed(), is_by_server);
            }
        };
        LocalSet::new().run_until(test).await;
    }
}
