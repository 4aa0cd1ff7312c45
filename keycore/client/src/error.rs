//! The errors of a call.

use core::fmt;

use keycore_wire::Refusal;

use crate::endpoint::Endpoint;
use crate::identity::IdentityError;

/// Why a call has no reply.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The engine refused, and asking another engine or asking later doesn't help.
    #[error("the engine refused: {0}")]
    Refused(Refusal),
    /// The engines refuse to log this user in, so nothing else can be requested.
    #[error("the engine refused the login: {0}")]
    Login(Refusal),
    /// The password or token for the login is not available.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// No engine could be reached, or the connection to each one was lost.
    #[error("no engine answers: {}", Listed(.engines))]
    NoEngine {
        /// The reason for each engine.
        engines: Vec<EngineFailure>,
    },
    /// The deadline passed before an answer came.
    #[error("no engine answered in time")]
    DeadlineExceeded,
    /// The connection was lost after a request was sent that may not be repeated. The engine may
    /// have carried it out.
    #[error(
        "the connection was lost during {operation}: it may have taken effect, check before you \
         retry"
    )]
    OutcomeUnknown {
        /// Name of the operation.
        operation: &'static str,
    },
    /// The request is longer than the engine accepts.
    #[error("{operation} needs a frame of {length} bytes, the engine's limit is {limit}")]
    TooLarge {
        /// Name of the operation.
        operation: &'static str,
        /// Length of the whole frame, header included.
        length: usize,
        /// The engine's limit.
        limit: usize,
    },
    /// More calls wait for an engine than `PoolOptions::max_waiting` allows.
    #[error("too many calls are already waiting for an engine")]
    TooManyWaiting,
}

/// Why one engine could not be used, for people to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineFailure {
    /// Which engine.
    pub endpoint: Endpoint,
    /// Why it can't be used, in one line.
    pub reason: String,
}

impl fmt::Display for EngineFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.reason)
    }
}

struct Listed<'a>(&'a [EngineFailure]);

impl fmt::Display for Listed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none is configured");
        }
        for (at, failure) in self.0.iter().enumerate() {
            if at > 0 {
                f.write_str("; ")?;
            }
            failure.fmt(f)?;
        }
        Ok(())
    }
}
