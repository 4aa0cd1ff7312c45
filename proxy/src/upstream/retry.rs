//! Decides whether a request is sent again, and where. It does no I/O and reads no clock.

use std::time::Duration;

use tokio::time::Instant;

use super::budget::RetryBudget;
use crate::http::respond::ForwardError;

/// How often a refused request is sent to the same address again, before the next one is tried.
const MAX_REFUSALS: u8 = 3;

/// The same limit for [`Outcome::Rotated`]. Each connection then serves some of the waiting
/// requests, but possibly only one.
const MAX_ROTATIONS: u8 = 100;

/// The retries of one request or stream.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Retries {
    /// How many more addresses may get a processed request. `None` with `retries = 0`.
    repeats: Option<u8>,
    /// How long after `first_failover` further addresses get an unprocessed request.
    timeout: Duration,
    first_failover: Option<Instant>,
    /// The failures at the current address.
    current: Option<Failures>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Failures {
    refusals: u8,
    rotations: u8,
    processed: u8,
}

impl Retries {
    pub(super) fn new(retries: usize, timeout: Duration) -> Self {
        let repeats = (retries > 0).then(|| retries.try_into().unwrap_or(u8::MAX));
        Self { repeats, timeout, first_failover: None, current: None }
    }

    /// Whether another address may get the request after the current one has processed it.
    pub(super) fn may_repeat(&self) -> bool {
        matches!(self.repeats, Some(1..))
    }

    /// Whether the last decision was [`Step::Resend`].
    pub(super) fn is_resend(&self) -> bool {
        self.current.is_some()
    }

    /// Whether the current address has refused the request before.
    pub(super) fn was_refused(&self) -> bool {
        self.current.as_ref().is_some_and(|failures| failures.refusals > 0)
    }

    /// Counts a failed attempt, and returns what follows it.
    pub(super) fn decide(
        &mut self,
        outcome: Outcome,
        replay: Replay,
        others: Alternatives,
        budget: &RetryBudget,
        now: Instant,
    ) -> Step {
        use Outcome::{
            Closed, Fatal, Http1Required, Refused, Rotated, Stale, Status, Unreachable, Unsent,
        };
        let mut failures = self.current.take().unwrap_or_default();
        let count = |counter: &mut u8| {
            *counter += 1;
            *counter
        };
        let is_resent = match (outcome, replay) {
            (Fatal, _) | (_, Replay::Never) => return Step::Stop,
            (Unreachable | Unsent, _) => false,
            (Refused, _) => count(&mut failures.refusals) <= MAX_REFUSALS,
            (Rotated, _) => count(&mut failures.rotations) <= MAX_ROTATIONS,
            // From here on, the server may have processed the request.
            (_, Replay::IfUnprocessed) => return Step::Stop,
            (Http1Required, _) => count(&mut failures.refusals) <= MAX_REFUSALS,
            (Stale | Closed | Status, _) => count(&mut failures.processed) == 1 && outcome == Stale,
        };
        if is_resent {
            self.current = Some(failures);
            return Step::Resend;
        }
        let fails_over = match (&mut self.repeats, outcome) {
            // `retries = 0` excludes other servers, but not a name's other addresses.
            (None, _) => outcome == Unreachable && others.has_sibling && failures.processed == 0,
            (_, Unreachable) if others.may_restart && !others.has_sibling => {
                return Step::AwaitRestart;
            }
            (_, Status) if !others.has_healthy => false,
            _ if !others.has_any => false,
            // This has added no load. But each of many servers could take a connect timeout.
            _ if failures.processed == 0 => {
                now - *self.first_failover.get_or_insert(now) < self.timeout
            }
            (Some(0), _) => false,
            (Some(repeats), _) => {
                *repeats -= 1;
                budget.withdraw()
            }
        };
        if fails_over { Step::FailOver } else { Step::Stop }
    }
}

/// How an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The address did not accept a connection.
    Unreachable,
    /// There was no usable connection for another reason, such as a full queue.
    Unsent,
    /// A reused or HTTP/2 connection has certainly not processed the request.
    Refused,
    /// The same, because of a [routine](super::frames::GoAway::is_routine) GOAWAY.
    Rotated,
    /// The server demands HTTP/1.1, which the next attempt will use.
    Http1Required,
    /// A reused connection gave no response. The server may have closed it as idle.
    Stale,
    /// A new connection gave no response.
    Closed,
    /// The response has one of `retry-statuses`.
    Status,
    /// The response timed out, or a message is invalid.
    Fatal,
}

impl Outcome {
    pub(super) fn from_connect_error(error: &ForwardError) -> Self {
        if matches!(error, ForwardError::Unreachable(_)) { Self::Unreachable } else { Self::Unsent }
    }
}

/// When a request can be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Replay {
    /// It is no longer available.
    Never,
    IfUnprocessed,
    /// It is idempotent (RFC 9110, section 9.2.2), and has no body or a stored one.
    Always,
}

/// The addresses that a request has not tried.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Alternatives {
    pub(super) has_any: bool,
    pub(super) has_healthy: bool,
    /// Whether one belongs to the server that has just failed.
    pub(super) has_sibling: bool,
    /// Whether that server is the only one, and so is worth a [wait](super::restart).
    pub(super) may_restart: bool,
}

/// The step after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Try the same address again, but not on an idle HTTP/1.1 connection.
    Resend,
    AwaitRestart,
    /// Try another address.
    FailOver,
    Stop,
}

#[cfg(test)]
mod tests;
