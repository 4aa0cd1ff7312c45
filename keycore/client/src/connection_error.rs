//! Errors that close a connection.

use std::io;
use std::time::Duration;

use keycore_wire::Refusal;

use crate::identity::IdentityError;
use crate::session::ProtocolError;

/// The reason why a connection was closed or could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("can't connect: {0}")]
    Connect(io::Error),
    #[error("the connection broke: {0}")]
    Io(io::Error),
    #[error("the engine closed the connection")]
    Closed,
    #[error("{prefix}{error}", prefix = message_prefix(.0), error = .0)]
    Protocol(#[from] ProtocolError),
    #[error("no answer to {what} within {} ms", .after.as_millis())]
    Timeout { what: &'static str, after: Duration },
    /// `hsm-proxy` matches on the prefix of this message in `EngineStatus::last_error`.
    #[error("login refused: {0}")]
    Login(Refusal),
    #[error("{0}")]
    Identity(IdentityError),
    #[error("it sees no uid, so it needs a password or a session from an engine of this machine")]
    NoLocalSession,
    #[error("the engine's limits leave no room for a login")]
    NoCapacity,
    #[error("it is not an engine of this pool any more")]
    Removed,
}

/// Returns the message prefix for a protocol error. An engine that refuses the hello is not broken.
fn message_prefix(error: &ProtocolError) -> &'static str {
    if matches!(error, ProtocolError::HelloRefused(_)) { "" } else { "broken engine: " }
}
