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
    #[error("no answer to {waiting_for} within {} ms", .after.as_millis())]
    Timeout { waiting_for: &'static str, after: Duration },
    /// `hsm-proxy` matches on the prefix of this message in `EngineStatus::last_error`.
    #[error("login refused: {0}")]
    Login(Refusal),
    #[error("{0}")]
    Identity(IdentityError),
    #[error(
        "a remote engine can't see the uid, so it needs a password or a session from a local engine"
    )]
    NoLocalSession,
    #[error("the engine's request limits don't allow a login")]
    NoCapacity,
    #[error("the engine was removed from the pool")]
    Removed,
}

/// Returns the message prefix for a protocol error. An engine that refuses the hello is not broken.
fn message_prefix(error: &ProtocolError) -> &'static str {
    if matches!(error, ProtocolError::HelloRefused(_)) { "" } else { "broken engine: " }
}
