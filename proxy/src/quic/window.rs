//! Sizes the receive window of a connection, so that uploads leave credit for other requests.
//!
//! Unlike in HTTP/2, request heads need flow control credit. An upload that the upstream doesn't
//! read holds a whole stream window of it, and quinn neither shows that nor can shrink the window
//! of a single stream. So each upload reserves its window in advance. See [`crate::uploads`].

use crate::uploads::{BASE_WINDOW, Grant};

/// The credit that uploads leave for each concurrent request's head, and for all heads at least.
const HEAD_CREDIT: usize = 2 << 10;
const MIN_HEADROOM: usize = 16 << 10;

/// The receive window of one connection.
pub(super) struct ReceiveWindow {
    grant: Grant,
    reserved: usize,
    headroom: usize,
}

impl ReceiveWindow {
    pub(super) fn new(grant: Grant) -> Self {
        Self { grant, reserved: 0, headroom: MIN_HEADROOM }
    }

    pub(super) fn size(&self) -> u32 {
        (self.base() + self.grant.size()) as u32
    }

    /// Makes room for the heads of this many concurrent requests, whatever the budget has left.
    pub(super) fn expect_requests(&mut self, count: usize) {
        self.headroom = self.headroom.max(count * HEAD_CREDIT);
    }

    /// Reserves credit for an upload. Returns false if the window can't grow enough.
    pub(super) fn reserve(&mut self, bytes: usize) -> bool {
        let growth = self.growth_for(self.reserved + bytes);
        let before = self.grant.size();
        self.grant.grow_to(growth);
        let fits = growth <= self.grant.size();
        if fits {
            self.reserved += bytes;
        } else {
            self.grant.set(before);
        }
        fits
    }

    /// Ends the reservation of bytes that were read. Their credit need not be returned, so the
    /// window can shrink.
    pub(super) fn consume(&mut self, bytes: usize) {
        self.reserved -= bytes;
        let spare = self.grant.size().saturating_sub(self.growth_for(self.reserved));
        if spare > 0 && self.grant.is_scarce() {
            self.grant.set(self.grant.size() - spare.min(bytes));
        }
    }

    /// Ends the reservation of bytes that were not read. The client keeps their credit.
    pub(super) fn release(&mut self, bytes: usize) {
        self.reserved -= bytes;
    }

    /// Returns the part of the window that needs no grant.
    fn base(&self) -> usize {
        window_for(self.headroom).max(BASE_WINDOW as usize)
    }

    fn growth_for(&self, reserved: usize) -> usize {
        window_for(reserved + self.headroom).saturating_sub(self.base())
    }
}

/// quinn withholds free credit until it amounts to an eighth of the window.
fn window_for(credit: usize) -> usize {
    credit * 8 / 7
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::uploads::Budget;

    const MIB: usize = 1 << 20;

    #[test]
    fn consecutive_uploads_share_a_window_that_shrinks_if_the_budget_is_scarce() {
        let budget = Budget::leak(16 * MIB);
        let mut window = ReceiveWindow::new(Grant::from_budget(budget));
        for _ in 0..10 {
            assert!(window.reserve(MIB));
            window.consume(MIB);
            assert_eq!(window.size() >> 10, 1188);
        }
        let mut others = Grant::from_budget(budget);
        others.set(16 * MIB);
        assert!(window.reserve(MIB));
        window.consume(MIB);
        assert_eq!(window.size() >> 10, 164);
        assert!(!window.reserve(MIB));
    }

    #[test]
    fn reservations_leave_credit_for_heads() {
        let mut window = ReceiveWindow::new(Grant::from_budget(Budget::leak(16 * MIB)));
        window.expect_requests(128);
        assert_eq!((window.size() >> 10, window.grant.size()), (292, 0));
        assert_eq!((0..128).filter(|_| window.reserve(MIB)).count(), 7);
    }
}
