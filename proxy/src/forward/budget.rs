//! Token buckets that limit the frames of HTTP/2 and HTTP/3 clients.

/// The burst size for stream resets, as a multiple of `limits.http2-resets`.
const RESET_BURST_FACTOR: u32 = 2;

/// The cost of one frame. Budgets count thousandths of a frame, so that low rates still accumulate
/// over short intervals.
const FRAME_COST: u64 = 1000;

/// Cap on a budget that is earned by sending: this many bursts, but at least [`MIN_EARNED_CAP`].
const MAX_BURSTS: u64 = 10;
const MIN_EARNED_CAP: u64 = 1000;

/// The quota for frames that have no effect.
pub(super) const NOOP_FRAMES: Quota = Quota { per_second: 100, burst: 1000 };

#[derive(Clone, Copy)]
pub(super) struct Quota {
    pub(super) per_second: u32,
    /// How many frames may arrive at once after an idle period.
    pub(super) burst: u32,
}

pub(super) struct Budget {
    quota: Quota,
    /// The remaining frames, in thousandths.
    balance: u64,
}

impl Budget {
    pub(super) fn new(quota: Quota) -> Self {
        Self { quota, balance: u64::from(quota.burst) * FRAME_COST }
    }

    pub(super) fn for_resets(per_second: u32) -> Self {
        Self::new(Quota { per_second, burst: per_second.saturating_mul(RESET_BURST_FACTOR) })
    }

    pub(super) fn refill(&mut self, millis: u64) {
        let max = u64::from(self.quota.burst) * FRAME_COST;
        if self.balance < max {
            let refilled = u64::from(self.quota.per_second).saturating_mul(millis);
            self.balance = self.balance.saturating_add(refilled).min(max);
        }
    }

    /// Credits `frames` for data sent to the client. The balance may exceed the burst size, up to
    /// [`MAX_BURSTS`] times.
    pub(super) fn earn(&mut self, frames: u32) {
        let max = (u64::from(self.quota.burst) * MAX_BURSTS).max(MIN_EARNED_CAP) * FRAME_COST;
        self.balance = self.balance.saturating_add(u64::from(frames) * FRAME_COST).min(max);
    }

    pub(super) fn spend(&mut self) -> bool {
        let Some(balance) = self.balance.checked_sub(FRAME_COST) else { return false };
        self.balance = balance;
        true
    }
}
