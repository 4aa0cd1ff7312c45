//! The side that ended a relayed connection, and the cause.

use std::fmt::Display;
use std::io;

/// The end of a relayed connection. If both sides closed, it is that of the first.
#[derive(Debug)]
pub(crate) struct Ending {
    pub(crate) by: Party,
    pub(crate) cause: Cause,
}

/// A participant in a relayed connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Party {
    Client,
    Server,
    Proxy,
}

/// The reason for an [`Ending`], as the access log states it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Cause {
    #[error("closed")]
    Closed,
    #[error("closed without close_notify")]
    ClosedWithoutNotify,
    #[error("{0}")]
    Failed(io::Error),
    #[error("idle timeout")]
    Idle,
    /// A write to one side has failed, and the other does not read its last bytes.
    #[error("stall timeout")]
    Stall,
    #[error("stall timeout after the server had closed")]
    ServerHasClosed,
    #[error("the drain has ended")]
    Drain,
    #[error("the server fails its health check")]
    ServerDown,
}

impl Ending {
    pub(crate) fn by_proxy(cause: Cause) -> Self {
        Self { by: Party::Proxy, cause }
    }

    /// Returns the end of a connection for which no server could be reached.
    pub(crate) fn unreachable(error: &dyn Display) -> Self {
        Self { by: Party::Server, cause: Cause::Failed(io::Error::other(error.to_string())) }
    }

    pub(crate) fn for_log(&self) -> (&str, &dyn Display) {
        let by = match self.by {
            Party::Client => "client",
            Party::Server => "server",
            Party::Proxy => "proxy",
        };
        (by, &self.cause)
    }

    /// Whether both sides have closed, and all their bytes were passed on.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.cause, Cause::Closed | Cause::ClosedWithoutNotify)
    }

    /// Whether a side may still be waiting for bytes that were written to it.
    pub(crate) fn awaits_delivery(&self) -> bool {
        matches!(self.cause, Cause::Failed(_) | Cause::ServerHasClosed)
    }
}
