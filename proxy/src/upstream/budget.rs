//! Limits how many requests are retried.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

use super::send::{Outgoing, Retry};

/// How much each request adds to the budget: five requests allow one retry.
const RETRY_RATIO: f64 = 0.2;

/// The budget before the first request.
const INITIAL_BALANCE: f64 = 10.0;

/// The maximum budget. It covers the requests that a restarting server drops at once, but keeps
/// retries from becoming a flood.
const MAX_BALANCE: f64 = 100.0;

/// Decides whether one request is sent to a further server.
pub(super) struct Failover {
    /// The group's `retries`.
    limit: u32,
    /// How many servers may have processed the request.
    repeats: u32,
    /// How long after the first failure further servers are tried.
    timeout: Duration,
    first_failure: Option<Instant>,
}

impl Failover {
    pub(super) fn new(retries: usize, timeout: Duration) -> Self {
        Self {
            limit: retries.try_into().unwrap_or(u32::MAX),
            repeats: 0,
            timeout,
            first_failure: None,
        }
    }

    /// Whether `retries` allows another server if the current one may have processed the request.
    pub(super) fn may_repeat(&self) -> bool {
        self.repeats < self.limit
    }

    /// Whether another server may be tried after one that has processed nothing.
    pub(super) fn admits_unprocessed(&mut self) -> bool {
        let elapsed = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        self.limit > 0 && elapsed < self.timeout
    }

    /// Returns the request if another server may get it.
    ///
    /// An unprocessed request has added no load, so it costs neither budget nor one of `retries`.
    /// Only the timeout limits it, since each of many servers could take a connect timeout.
    /// `retries = 0` turns all failover off.
    pub(super) fn admit(&mut self, retry: Retry, budget: &RetryBudget) -> Option<Outgoing> {
        match retry {
            Retry::Answered(_) => None,
            Retry::Unprocessed(outgoing) => self.admits_unprocessed().then_some(outgoing),
            Retry::Idempotent(outgoing) => {
                let is_allowed = self.may_repeat() && budget.withdraw();
                self.repeats += 1;
                is_allowed.then_some(outgoing)
            }
        }
    }
}

/// How many requests may be retried. Without a limit, retries would multiply the load of an
/// upstream that fails.
pub(super) struct RetryBudget(Cell<f64>);

impl RetryBudget {
    pub(super) fn new() -> Self {
        Self(Cell::new(INITIAL_BALANCE))
    }

    pub(super) fn deposit(&self) {
        self.0.set((self.0.get() + RETRY_RATIO).min(MAX_BALANCE));
    }

    /// Whether another retry is allowed. If so, it is subtracted from the budget.
    fn withdraw(&self) -> bool {
        let balance = self.0.get() - 1.0;
        if balance >= 0.0 {
            self.0.set(balance);
        }
        balance >= 0.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::body::RequestBody;

    #[test]
    fn retries_are_limited_to_a_fifth_plus_the_initial_balance() {
        let budget = RetryBudget::new();
        let mut retries = 0;
        for _ in 0..1000 {
            budget.deposit();
            retries += u32::from(budget.withdraw());
        }
        assert!((200..=211).contains(&retries), "{retries}");
    }

    #[test]
    fn a_long_healthy_period_saves_at_most_a_hundred_retries() {
        let budget = RetryBudget::new();
        (0..10_000).for_each(|_| budget.deposit());
        assert_eq!((0..1000).filter(|_| budget.withdraw()).count(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn failover_ends_a_timeout_after_the_first_failure() {
        let mut failover = Failover::new(1, Duration::from_secs(60));
        for (seconds, is_admitted) in [(100, true), (30, true), (29, true), (1, false)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            let request = Box::new(http::Request::new(RequestBody::empty()));
            let outgoing = Outgoing {
                request,
                forwarded: None,
                progress: None,
                continue_gate: None,
                timeout: None,
            };
            let admitted = failover.admit(Retry::Unprocessed(outgoing), &RetryBudget::new());
            assert_eq!(admitted.is_some(), is_admitted, "{seconds}");
        }
    }
}
