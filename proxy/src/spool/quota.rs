//! Accounts for the memory and the disk space of all spools in the process.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The bytes in use. All workers share it, and it outlives reloads.
#[derive(Clone, Default)]
pub(crate) struct SpoolUsage {
    memory: Arc<AtomicU64>,
    disk: Arc<AtomicU64>,
    waiting: Arc<AtomicU64>,
}

/// A shared counter of bytes, and its limit in the current configuration.
#[derive(Clone)]
pub(super) struct Quota {
    used: Arc<AtomicU64>,
    limit: u64,
}

/// A share of a quota, released on drop.
pub(super) struct Reservation {
    quota: Quota,
    size: u64,
}

impl SpoolUsage {
    pub(super) fn memory(&self, limit: u64) -> Quota {
        Quota { used: Arc::clone(&self.memory), limit }
    }

    pub(super) fn waiting(&self, limit: u64) -> Quota {
        Quota { used: Arc::clone(&self.waiting), limit }
    }

    pub(super) fn disk(&self, limit: u64) -> Quota {
        Quota { used: Arc::clone(&self.disk), limit }
    }
}

impl Quota {
    pub(super) fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns a quota that is exhausted when half of this one is in use.
    pub(super) fn half(&self) -> Self {
        Self { used: Arc::clone(&self.used), limit: self.limit / 2 }
    }

    /// Returns an empty reservation.
    pub(super) fn reservation(&self) -> Reservation {
        Reservation { quota: self.clone(), size: 0 }
    }
}

impl Reservation {
    /// Grows to at least `size` bytes. Returns false if that would exceed the limit.
    pub(super) fn grow_to(&mut self, size: u64) -> bool {
        if size <= self.size {
            return true;
        }
        let Quota { used, limit } = &self.quota;
        let add = |used: u64| used.checked_add(size - self.size).filter(|total| total <= limit);
        let has_grown = used.try_update(Relaxed, Relaxed, add).is_ok();
        if has_grown {
            self.size = size;
        }
        has_grown
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.size > 0 {
            self.quota.used.fetch_sub(self.size, Relaxed);
        }
    }
}
