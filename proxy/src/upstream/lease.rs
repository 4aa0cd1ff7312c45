//! A request's use of an upstream connection, until the end of the response.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use http::uri::PathAndQuery;

use super::connect::Connection;
use super::pool::InFlight;
use crate::http::body::{Breach, Gate, Progress};
use crate::http::respond::Failure;

/// An upstream connection while a request uses it. [`Lease::finish`] returns it to the pool;
/// dropping the lease closes it.
pub(crate) struct Lease {
    // Dropped before `in_flight`, which may then give the connection's permit to another client.
    connection: Connection,
    in_flight: InFlight,
    gate: Option<Gate>,
    /// The progress of the request's body. If the body failed, the upstream is not to blame.
    progress: Option<Rc<Progress>>,
    /// The requested path, for the log.
    pub(super) path: Option<PathAndQuery>,
    pub(super) end: End,
    pub(super) is_grpc: bool,
}

impl Lease {
    pub(super) fn new(
        connection: Connection,
        in_flight: InFlight,
        gate: Option<Gate>,
        progress: Option<Rc<Progress>>,
    ) -> Self {
        Self { connection, in_flight, gate, progress, path: None, end: End::Framed, is_grpc: false }
    }

    /// Closes the connection. The request continues over another one.
    pub(super) fn give_up(self) -> InFlight {
        self.in_flight
    }

    pub(super) fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// The URL of the server.
    pub(crate) fn upstream(&self) -> &crate::config::UpstreamUrl {
        &self.in_flight.pool().server().url
    }

    /// Whether this is a gRPC response. gRPC clients expect its result in the trailers.
    pub(crate) fn is_grpc(&self) -> bool {
        self.is_grpc
    }

    /// The response was read completely, so the connection can be used for another request.
    pub(crate) fn finish(self) {
        if let Some(gate) = &self.gate {
            gate.finished();
        }
        self.connection.request_done();
        self.in_flight.pool().keep(self.connection);
    }

    /// Logs what is wrong with the response.
    pub(crate) fn log_failure(&self, failure: &Failure) {
        self.in_flight.pool().log_failure(failure, self.path());
    }

    fn path(&self) -> &str {
        self.path.as_ref().map_or("", PathAndQuery::path)
    }

    /// Handles a response that broke off, or that was silent for too long. Closes the connection,
    /// and logs the failure unless the client caused it. `missing` is the number of missing bytes,
    /// if it is known.
    ///
    /// Returns `None` if the response counts as complete: very old servers end it like this.
    pub(crate) fn break_off(self, how: Broken<'_>, missing: Option<u64>) -> Option<Breach> {
        if self.progress.as_ref().is_some_and(|progress| progress.failure().is_some()) {
            return Some(Breach::Request);
        }
        let (breach, reason) = match how {
            Broken::Silent(stall) => {
                (Breach::Stalled, format!("the upstream sent no more data for {stall:?}"))
            }
            Broken::Closed(error) => {
                let without_notice = self.end != End::Framed && is_unclean_end(error);
                if without_notice && self.end == End::OfHttp10 {
                    return None;
                }
                let missing = missing.map(|missing| format!(", {missing} bytes before the end"));
                let missing = missing.unwrap_or_default();
                let hint = if without_notice {
                    "; without TLS's close_notify the response may be truncated (RFC 9112, \
                     section 9.8)"
                } else {
                    ""
                };
                (
                    Breach::Closed,
                    format!("the upstream closed early{missing}: {}{hint}", cause(error)),
                )
            }
        };
        self.in_flight.pool().broke_off(breach, &reason, self.path());
        Some(breach)
    }
}

/// How the end of a response can be recognized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// By its length or its last chunk.
    Framed,
    /// By the proper end of the connection.
    Connection,
    /// By the end of the connection, from an HTTP/1.0 server, which has no other way. Such old
    /// servers often close TCP without ending TLS first.
    OfHttp10,
}

/// Why a response did not continue.
#[derive(Clone, Copy)]
pub(crate) enum Broken<'a> {
    /// Nothing arrived for this time.
    Silent(Duration),
    /// The connection or the stream was closed.
    Closed(&'a hyper::Error),
}

/// Returns the innermost cause of an error.
fn cause(error: &hyper::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Whether TCP was closed without ending TLS first.
fn is_unclean_end(error: &hyper::Error) -> bool {
    let mut cause: Option<&dyn std::error::Error> = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return error.kind() == io::ErrorKind::UnexpectedEof;
        }
        cause = error.source();
    }
    false
}
