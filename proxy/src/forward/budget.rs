//! Token buckets that limit the frames of HTTP/2 and HTTP/3 clients.

/// How many streams a client may cancel at once after a silence, as a multiple of
/// `limits.http2-resets`.
const RESETS_BURST: u32 = 2;

/// Budgets count in thousandths of a frame, so that slow allowances also grow in short times.
const FRAME: u64 = 1000;

/// The upper limit of a budget that grows with what the proxy sends: this many bursts, but at least
/// [`MOST_FRAMES`].
const MOST_BURSTS: u64 = 10;
const MOST_FRAMES: u64 = 1000;

/// The allowance for frames that have no effect.
pub(super) const IDLE_FRAMES: Allowance = Allowance { per_second: 100, burst: 1000 };

#[derive(Clone, Copy)]
pub(super) struct Allowance {
    pub(super) per_second: u32,
    /// How many frames may come at once after a silence.
    pub(super) burst: u32,
}

pub(super) struct Budget {
    allowance: Allowance,
    /// The remaining frames, in thousandths.
    left: u64,
}

impl Budget {
    pub(super) fn new(allowance: Allowance) -> Self {
        Self { allowance, left: u64::from(allowance.burst) * FRAME }
    }

    pub(super) fn of_resets(per_second: u32) -> Self {
        Self::new(Allowance { per_second, burst: per_second.saturating_mul(RESETS_BURST) })
    }

    pub(super) fn grow(&mut self, millis: u64) {
        let most = u64::from(self.allowance.burst) * FRAME;
        if self.left < most {
            let grown = u64::from(self.allowance.per_second).saturating_mul(millis);
            self.left = self.left.saturating_add(grown).min(most);
        }
    }

    /// Adds frames because the proxy has sent something to the client. The sum may exceed the
    /// burst, up to [`MOST_BURSTS`] of them.
    pub(super) fn earn(&mut self, frames: u32) {
        let most = (u64::from(self.allowance.burst) * MOST_BURSTS).max(MOST_FRAMES) * FRAME;
        self.left = self.left.saturating_add(u64::from(frames) * FRAME).min(most);
    }

    pub(super) fn spend(&mut self) -> bool {
        let Some(left) = self.left.checked_sub(FRAME) else { return false };
        self.left = left;
        true
    }
}
