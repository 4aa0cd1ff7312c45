//! The memory that the receive windows of all client connections share.

use std::sync::LazyLock;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use keycore_files::Resources;
use tracing::warn;

use crate::throttle::Throttle;

/// The budget is this fraction of the memory limit. quinn and h2 allocate more than they hold.
const MEMORY_DIVISOR: usize = 16;

/// Keeps a window far below HTTP/2's limit of 2 GiB, even with data in files.
const MAX_GRANT: usize = 512 << 20;

const LOG_PERIOD: Duration = Duration::from_secs(60);

static PROCESS_BUDGET: LazyLock<Budget> = LazyLock::new(|| Budget::new(memory_share()));

/// Returns the bytes that one kind of upload buffer may take in the whole process.
pub(crate) fn memory_share() -> usize {
    Resources::current().memory_mib.saturating_mul(1 << 20) / MEMORY_DIVISOR
}

/// A number of bytes that connections share.
pub(crate) struct Budget {
    limit: usize,
    used: AtomicUsize,
    log: Throttle,
}

impl Budget {
    fn new(limit: usize) -> Self {
        Self { limit, used: AtomicUsize::new(0), log: Throttle::with_burst(1, LOG_PERIOD) }
    }

    #[cfg(test)]
    pub(crate) fn leak(limit: usize) -> &'static Self {
        Box::leak(Box::new(Self::new(limit)))
    }
}

/// The part of the budget that one connection holds. It is returned on drop.
pub(crate) struct Grant {
    budget: &'static Budget,
    size: usize,
}

impl Grant {
    /// Returns an empty grant from the budget of the process.
    pub(crate) fn new() -> Self {
        Self::from_budget(&PROCESS_BUDGET)
    }

    pub(crate) fn from_budget(budget: &'static Budget) -> Self {
        Self { budget, size: 0 }
    }

    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Grows towards `wanted`. A connection gets at most half of what the others leave, so that one
    /// client can't use up the budget.
    pub(crate) fn grow_to(&mut self, wanted: usize) {
        let wanted = wanted.min(MAX_GRANT);
        if wanted <= self.size {
            return;
        }
        let Budget { limit, used, log } = self.budget;
        let mut granted = self.size;
        let _unchanged = used.try_update(Relaxed, Relaxed, |used| {
            let others = used - self.size;
            granted = (limit.saturating_sub(others) / 2).clamp(self.size, wanted);
            (granted > self.size).then_some(others + granted)
        });
        self.size = granted;
        if granted < wanted && log.admit().is_some() {
            warn!(
                budget_mib = limit >> 20,
                "uploads are slowed down, because their share of the memory limit is scarce; check \
                 whether an upstream is slow to read them, or raise the limit"
            );
        }
    }

    /// Sets the size regardless of the limit, because credit that a client has can't be revoked.
    pub(crate) fn set(&mut self, size: usize) {
        if size > self.size {
            self.budget.used.fetch_add(size - self.size, Relaxed);
        } else if size < self.size {
            self.budget.used.fetch_sub(self.size - size, Relaxed);
        }
        self.size = size;
    }

    /// Whether connections should return what they don't need. Otherwise they keep it, which saves
    /// their next upload a round trip.
    pub(crate) fn is_scarce(&self) -> bool {
        self.budget.used.load(Relaxed) > self.budget.limit / 2
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_connection_gets_half_of_what_the_others_leave() {
        let budget = Budget::leak(64);
        let greedy = |_| {
            let mut grant = Grant::from_budget(budget);
            grant.grow_to(1000);
            grant.grow_to(1000);
            grant
        };
        let mut grants: Vec<_> = (0..8).map(greedy).collect();
        assert_eq!(grants.iter().map(Grant::size).collect::<Vec<_>>(), [32, 16, 8, 4, 2, 1, 0, 0]);
        assert!(grants[7].is_scarce());
        grants[0].set(100);
        assert_eq!(greedy(0).size(), 0);
        drop(grants);
        assert_eq!(greedy(0).size(), 32);
    }
}
