//! Flood protection for HTTP/3 connections.

use crate::forward::budget::{Budget, NOOP_FRAMES};
use crate::peers::abuse::Abuse;

/// Applies HTTP/2's quotas for resets and no-op frames to an HTTP/3 connection. The other frame
/// types are handled by QUIC.
pub(super) struct StreamGuard {
    /// Requests that were cancelled or malformed.
    resets: Budget,
    /// Frames and streams without an effect.
    noop_frames: Budget,
    refilled_at: u64,
}

impl StreamGuard {
    pub(super) fn new(resets: u32) -> Self {
        Self {
            resets: Budget::for_resets(resets),
            noop_frames: Budget::new(NOOP_FRAMES),
            refilled_at: 0,
        }
    }

    /// Credits the budget for a response.
    pub(super) fn answered(&mut self) {
        self.noop_frames.earn(2);
    }

    /// Charges one occurrence of `abuse`, `millis` after the start of the connection. Returns
    /// whether it was within the budget.
    pub(super) fn allows(&mut self, abuse: Abuse, millis: u64) -> bool {
        let elapsed = millis.saturating_sub(std::mem::replace(&mut self.refilled_at, millis));
        self.resets.refill(elapsed);
        self.noop_frames.refill(elapsed);
        if abuse == Abuse::IdleFrames { self.noop_frames.spend() } else { self.resets.spend() }
    }
}
