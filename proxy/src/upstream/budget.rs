//! Limits how many requests are retried.

use std::cell::Cell;

use crate::http::respond::ForwardError;

/// How much each request adds to the budget: five requests allow one retry.
const RETRY_RATIO: f64 = 0.2;

/// The budget before the first request.
const INITIAL_BALANCE: f64 = 10.0;

/// The maximum budget. It covers the requests that a restarting server drops at once, but keeps
/// retries from becoming a flood.
const MAX_BALANCE: f64 = 100.0;

/// How many requests may be retried. Without a limit, retries would multiply the load of an
/// upstream that fails.
pub(super) struct RetryBudget {
    balance: Cell<f64>,
    has_refused: Cell<bool>,
}

impl RetryBudget {
    pub(super) fn new() -> Self {
        Self { balance: Cell::new(INITIAL_BALANCE), has_refused: Cell::new(false) }
    }

    pub(super) fn deposit(&self) {
        self.balance.set((self.balance.get() + RETRY_RATIO).min(MAX_BALANCE));
    }

    /// Whether another retry is allowed. If so, it is subtracted from the budget.
    pub(super) fn withdraw(&self) -> bool {
        let balance = self.balance.get() - 1.0;
        if balance >= 0.0 {
            self.balance.set(balance);
        }
        self.has_refused.set(balance < 0.0);
        balance >= 0.0
    }

    /// Whether a retry was refused since the last call.
    pub(super) fn take_refusal(&self) -> bool {
        self.has_refused.take()
    }

    /// Whether a retry is free. A 404 shows no overload, and may be half of all responses.
    pub(super) fn exempts(failure: &ForwardError) -> bool {
        matches!(failure, ForwardError::UpstreamStatus(status)
            if status.is_client_error() && !matches!(status.as_u16(), 408 | 429))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl RetryBudget {
        pub(in crate::upstream) fn with_balance(balance: f64) -> Self {
            Self { balance: Cell::new(balance), ..Self::new() }
        }
    }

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
}
