//! Limits how many requests are retried.

use std::cell::Cell;

/// How much each request adds to the budget: five requests allow one retry.
const RETRY_RATIO: f64 = 0.2;

/// The budget before the first request.
const INITIAL_BALANCE: f64 = 10.0;

/// The maximum budget. It covers the requests that a restarting server drops at once, but keeps
/// retries from becoming a flood.
const MAX_BALANCE: f64 = 100.0;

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
    pub(super) fn withdraw(&self) -> bool {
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

    impl RetryBudget {
        pub(in crate::upstream) fn with_balance(balance: f64) -> Self {
            Self(Cell::new(balance))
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
