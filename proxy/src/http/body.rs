//! Bodies of requests and responses. They are streamed frame by frame, and fail if they make no
//! progress for too long.

mod backlog;
mod client;
mod gate;
mod replay;
mod request;
mod stall;

pub(crate) use backlog::{Backlog, SendBuffer};
pub(crate) use client::{
    ClientBody, DISCARD_IDLE_TIMEOUT, MAX_DISCARD_TIME, StoredBody, StreamBody,
};
pub(crate) use gate::ContinueGate;
pub(crate) use request::{Departure, Progress, RequestBody};
pub(crate) use stall::StallTimer;

use super::upstream_error::UpstreamError;
use crate::labels::labels;

/// Why a body failed. The receiver sees an aborted connection or stream, never a truncated body
/// that looks complete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("timed out waiting for body data")]
    Stalled,
    #[error("the body is longer than body-bytes")]
    TooLarge,
    #[error("the body is no longer needed")]
    Unwanted,
    #[error("the response was aborted")]
    Broken {
        abort_reason: AbortReason,
        is_grpc: bool,
        /// Whether the cause is a request body over `body-bytes`.
        is_too_large: bool,
        source: Option<UpstreamError>,
    },
    #[error("the response can't be compressed: {0}")]
    Compression(std::io::Error),
    #[error("the body's file can't be read: {0}")]
    File(std::io::Error),
    #[error("the client's stream failed: {0}")]
    Stream(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

labels! {
    /// Why a response was aborted.
    pub(crate) enum AbortReason {
        /// The upstream closed, or reset the stream.
        Closed = "closed",
        /// The upstream sent nothing for too long.
        Stalled = "stalled",
        /// The client did not send the rest of its request.
        Request = "request",
    }
}
