//! A request's use of an upstream connection, until the end of the response.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::uri::PathAndQuery;
use http::{Response, StatusCode};
use hyper::body::Body;

use super::connect::Connection;
use super::pool::InFlight;
use crate::boxed::spawn_local;
use crate::http::body::{AbortReason, ContinueGate, Progress};
use crate::http::respond::ForwardError;
use crate::http::upstream_error::UpstreamError;

/// An upstream connection while a request uses it. Only [`Lease::finish`] returns it to the pool;
/// dropping the lease closes it.
pub(crate) struct Lease {
    // Dropped before `in_flight`, which may then give the connection's permit to another client.
    connection: Option<Connection>,
    in_flight: InFlight,
    continue_gate: Option<ContinueGate>,
    /// The upload progress. If the request body failed, the upstream is not at fault.
    progress: Option<Rc<Progress>>,
    /// The requested path, for the log.
    pub(crate) path: Option<PathAndQuery>,
    pub(super) end: BodyEnd,
    pub(super) is_grpc: bool,
    /// Whether the response shows that the upstream does not want the rest of the request body.
    pub(super) refuses_body: bool,
    /// Set only by [`Self::hold`].
    is_reusable: bool,
}

impl Lease {
    /// Creates a lease without a connection, which is enough for a stored response.
    pub(super) fn new(
        in_flight: InFlight,
        continue_gate: Option<ContinueGate>,
        progress: Option<Rc<Progress>>,
    ) -> Self {
        Self {
            connection: None,
            in_flight,
            continue_gate,
            progress,
            path: None,
            end: BodyEnd::Framed,
            is_grpc: false,
            refuses_body: false,
            is_reusable: false,
        }
    }

    /// The URL of the server.
    pub(crate) fn upstream(&self) -> &crate::config::UpstreamUrl {
        &self.in_flight.pool().server().url
    }

    /// Whether this is a gRPC response. gRPC clients expect its result in the trailers.
    pub(crate) fn is_grpc(&self) -> bool {
        self.is_grpc
    }

    /// Whether the request body has exceeded `body-bytes`.
    pub(crate) fn is_request_too_large(&self) -> bool {
        matches!(
            self.progress.as_deref().and_then(Progress::failure),
            Some(ForwardError::BodyTooLarge)
        )
    }

    /// Whether the upstream has not been handed all of the request body.
    pub(super) fn is_uploading(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| !progress.has_ended())
    }

    /// Takes the connection, and decides from its response whether it may carry another request.
    pub(super) fn hold(&mut self, connection: Connection, response: &Response<impl Body>) {
        self.is_reusable = connection.is_http2() || has_certain_end(response);
        self.connection = Some(connection);
    }

    /// Returns the connection to the pool after the response was read completely, if it is
    /// reusable. If the upload is still in progress, that happens when it ends.
    pub(crate) fn finish(mut self) {
        let Some(connection) = self.connection else { return };
        if let Some(continue_gate) = &self.continue_gate {
            continue_gate.on_response_end();
        }
        let Some(upload) = self.progress.take().filter(|progress| !progress.has_ended()) else {
            // Otherwise the connection is reset, so that its port does not stay in `TIME_WAIT`.
            if self.is_reusable {
                connection.request_done();
                self.in_flight.pool().put(connection);
            }
            return;
        };
        connection.request_done();
        let Self { in_flight, refuses_body, is_reusable, .. } = self;
        spawn_local(async move {
            if upload.finish_upload(refuses_body).await && is_reusable {
                in_flight.pool().put(connection);
            } else {
                // Drop the connection before `in_flight`, as dropping a `Lease` does.
                drop(connection);
            }
        });
    }

    /// Logs what is wrong with the response.
    pub(crate) fn log_failure(&self, failure: &ForwardError) {
        self.in_flight.pool().log_failure(failure, self.path());
    }

    fn path(&self) -> &str {
        self.path.as_ref().map_or("", PathAndQuery::path)
    }

    /// Handles a response that was truncated or stalled. Closes the connection, and logs the error
    /// unless the client caused it. `missing` is the number of missing bytes, if known.
    ///
    /// Returns `None` if the response counts as complete, because very old servers end responses
    /// this way.
    pub(crate) fn abort(
        self,
        interruption: Interruption<'_>,
        missing: Option<u64>,
    ) -> Option<AbortReason> {
        if self.progress.as_ref().is_some_and(|progress| progress.failure().is_some()) {
            return Some(AbortReason::Request);
        }
        let (abort_reason, reason) = match interruption {
            Interruption::Stalled(stall) => {
                (AbortReason::Stalled, format!("the upstream sent no more data for {stall:?}"))
            }
            Interruption::Overdue(timeout) => {
                (AbortReason::Stalled, format!("exchange-timeout ({timeout:?}) has passed"))
            }
            Interruption::Closed(error) => {
                // TCP was closed without a TLS `close_notify`.
                let is_unclean = self.end != BodyEnd::Framed
                    && error.io().is_some_and(|error| error.kind() == io::ErrorKind::UnexpectedEof);
                if is_unclean && self.end == BodyEnd::Http10Close {
                    return None;
                }
                let missing = missing.map(|missing| format!(", {missing} bytes before the end"));
                let missing = missing.unwrap_or_default();
                let hint = if is_unclean {
                    "; without TLS's close_notify the response may be truncated (RFC 9112, \
                     section 9.8)"
                } else {
                    ""
                };
                let goaway = self.connection.as_ref().and_then(Connection::goaway);
                let goaway = goaway.map(|goaway| format!("; {goaway}")).unwrap_or_default();
                let reason = format!("the response ended early{missing}: {error}{goaway}{hint}");
                (AbortReason::Closed, reason)
            }
        };
        self.in_flight.pool().record_abort(abort_reason, &reason, self.path());
        Some(abort_reason)
    }
}

/// How the end of a response body is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyEnd {
    /// By its length or its last chunk.
    Framed,
    /// By a clean close of the connection.
    Connection,
    /// By any close of the connection, because HTTP/1.0 has no alternative. Such old servers often
    /// close TCP without sending `close_notify`.
    Http10Close,
}

/// Why a response body was interrupted.
#[derive(Clone, Copy)]
pub(crate) enum Interruption<'a> {
    /// No data arrived for this long.
    Stalled(Duration),
    /// This `exchange-timeout` has passed.
    Overdue(Duration),
    /// The connection or the stream was closed.
    Closed(&'a UpstreamError),
}

/// Marks a response that may have had a `Content-Length` beside its `Transfer-Encoding`.
#[derive(Clone)]
pub(super) struct UnknownLength;

/// Whether an HTTP/1 response has only one possible end (RFC 9112, section 6.3). If the server
/// meant another, its remaining bytes would be read as the response to the next request.
fn has_certain_end(response: &Response<impl Body>) -> bool {
    let headers = response.headers();
    if matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
        // These have no body, but some servers send the one that they announce.
        return !headers.contains_key(TRANSFER_ENCODING)
            && headers.get_all(CONTENT_LENGTH).iter().all(|length| length == "0");
    }
    if response.body().size_hint().exact().is_some() {
        return true;
    }
    // A length is ignored if there is also a transfer coding.
    !headers.contains_key(CONTENT_LENGTH) && response.extensions().get::<UnknownLength>().is_none()
}
