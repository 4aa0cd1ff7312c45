//! Errors of a connection to an upstream.

use std::io;

/// Why an upstream's response, or the rest of it, did not arrive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpstreamError {
    #[error(transparent)]
    Hyper(#[from] hyper::Error),
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The connection was closed before the end of the response head.
    #[error("connection closed before message completed")]
    Closed,
    /// The response is not valid HTTP/1.
    #[error("{0}")]
    Protocol(&'static str),
}
