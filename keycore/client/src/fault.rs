//! The faults that end a connection.

use std::io;
use std::time::Duration;

use keycore_wire::Refusal;

use crate::identity::IdentityError;
use crate::session::ProtocolError;

/// Why a connection ended or could not be made.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fault {
    #[error("can't connect: {0}")]
    Connect(io::Error),
    #[error("the connection broke: {0}")]
    Io(io::Error),
    #[error("the engine closed the connection")]
    Closed,
    #[error("{who}{error}", who = at_fault(.0), error = .0)]
    Protocol(#[from] ProtocolError),
    #[error("no answer to {what} within {} ms", .after.as_millis())]
    Silent { what: &'static str, after: Duration },
    #[error("login refused: {0}")]
    Login(Refusal),
    #[error("{0}")]
    Identity(IdentityError),
    #[error("it sees no uid, so it needs a password or a session from an engine of this machine")]
    NoLocalSession,
    #[error("the engine's limits leave no room for a login")]
    NoRoom,
    #[error("it is not an engine of this pool any more")]
    Left,
}

/// An engine that refuses a client is not broken, so the message must not say that.
fn at_fault(error: &ProtocolError) -> &'static str {
    if matches!(error, ProtocolError::HelloRefused(_)) { "" } else { "broken engine: " }
}
