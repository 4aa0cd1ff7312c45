//! Flood protection for HTTP/3 connections.

use std::cell::Cell;
use std::rc::Rc;

use super::error::Error;
use crate::forward::budget::{Budget, NOOP_FRAMES};
use crate::peers::abuse::Abuse;

/// How many bytes of unfinished heads and trailers a connection may hold.
const MAX_SECTION_BYTES: usize = 2 << 20;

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

    /// Credits the budget for a request stream, whose cancellation QPACK may report.
    pub(super) fn opened(&mut self) {
        self.noop_frames.earn(1);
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
        if abuse == Abuse::NoopFrames { self.noop_frames.spend() } else { self.resets.spend() }
    }
}

/// Limits the memory of a connection's unfinished field sections (heads and trailers). Flow control
/// does not, because reading them returns their credit.
#[derive(Clone, Default)]
pub(super) struct FieldSectionBudget(Rc<Cell<usize>>);

impl FieldSectionBudget {
    pub(super) fn reserve(&self, bytes: usize) -> Result<SectionPermit, Error> {
        let total = self.0.get() + bytes;
        if total > MAX_SECTION_BYTES {
            return Err(Error::TooManySections);
        }
        self.0.set(total);
        Ok(SectionPermit { budget: self.clone(), bytes })
    }
}

/// A part of a [`FieldSectionBudget`], which is returned on drop.
pub(super) struct SectionPermit {
    budget: FieldSectionBudget,
    bytes: usize,
}

impl Drop for SectionPermit {
    fn drop(&mut self) {
        self.budget.0.update(|total| total - self.bytes);
    }
}
