//! Sizes the receive window of a connection. See [`crate::uploads`].

use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Sleep, sleep};

use super::shared_io::SharedIo;
use crate::http::http2::{UPDATE_LEN, Usage};
use crate::spool::SpoolStorage;
use crate::uploads::{BASE_WINDOW, Grant, SPILL_DELAY, SPILL_RETRY_DELAY};

/// The most credit for data in transit, in addition to the data that is waiting.
const MAX_IN_TRANSIT: usize = 2 << 20;

/// The receive window of one connection.
pub(super) struct ReceiveWindow {
    /// It also covers credit beyond `granted` that the client still has.
    grant: Grant,
    /// The growth of the window that the budget has allowed.
    granted: usize,
    /// The credit for data in transit that the connection would like.
    in_transit: usize,
    /// The size that h2 maintains. It includes unreturned credit for data that is not in memory.
    pub(super) target: u32,
    /// Set while waiting uploads starve another one.
    spill_timer: Option<Pin<Box<Sleep>>>,
}

impl ReceiveWindow {
    pub(super) fn new(grant: Grant) -> Self {
        Self { grant, granted: 0, in_transit: 0, target: BASE_WINDOW, spill_timer: None }
    }

    /// Returns the new target if it may have changed. Call it before and after h2 is polled.
    pub(super) fn poll_resize(
        &mut self,
        cx: &mut Context<'_>,
        io: &SharedIo,
        storage: &Rc<SpoolStorage>,
    ) -> Option<u32> {
        let receiver = io.receiver();
        let is_due = self.spill_timer.take_if(|timer| timer.as_mut().poll(cx).is_ready()).is_some();
        if !receiver.take_changes() && !is_due {
            return None;
        }
        let usage = receiver.usage();
        let credit = usize::try_from(io.tracker().state.receive_window).unwrap_or(0);
        let size = self.resize(&usage, credit);
        // With more free credit than this, the client can send enough to cause the next update.
        let is_full = usage.in_memory + UPDATE_LEN > size;
        receiver.wake_on_starvation(is_full.then(|| cx.waker().clone()));
        if !(is_full && usage.is_starving) {
            self.spill_timer = None;
        } else if is_due {
            let is_spilling = receiver.spill(storage);
            self.set_timer(cx, if is_spilling { SPILL_DELAY } else { SPILL_RETRY_DELAY });
        } else if self.spill_timer.is_none() {
            self.set_timer(cx, SPILL_DELAY);
        }
        self.target = (size + usage.elsewhere).min(i32::MAX as usize) as u32;
        Some(self.target)
    }

    /// Returns the most bytes that may be in memory or in transit. The client has `credit` now.
    fn resize(&mut self, usage: &Usage, credit: usize) -> usize {
        let base = BASE_WINDOW as usize;
        // h2 returns credit late, so twice the expected bytes avoid a pause.
        let needed = (2 * usage.expected).min(MAX_IN_TRANSIT);
        if self.grant.is_scarce() || needed > self.in_transit {
            self.in_transit = needed;
        }
        // Waiting bodies must not reduce the credit of the others.
        let wanted = usage.in_memory + self.in_transit.saturating_sub(base);
        if wanted > self.granted {
            self.grant.set(self.granted);
            self.grant.grow_to(wanted);
        }
        self.granted = self.grant.size().min(wanted);
        let committed = (usage.in_memory + credit).saturating_sub(base);
        self.grant.set(self.granted.max(committed));
        base + self.granted
    }

    /// Leaves the grant to the bodies that outlast the connection.
    pub(super) fn close(&mut self, io: &SharedIo) {
        let receiver = io.receiver();
        if receiver.has_bodies() {
            self.grant.set(receiver.usage().in_memory.saturating_sub(BASE_WINDOW as usize));
            receiver.hold(std::mem::replace(&mut self.grant, Grant::new()));
        }
    }

    fn set_timer(&mut self, cx: &mut Context<'_>, delay: Duration) {
        if self.spill_timer.insert(Box::pin(sleep(delay))).as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::uploads::Budget;

    const MIB: usize = 1 << 20;

    fn usage(in_memory: usize, expected: usize) -> Usage {
        Usage { in_memory, expected, elsewhere: 0, is_starving: false }
    }

    #[test]
    fn an_idle_connection_keeps_its_window_unless_the_budget_is_scarce() {
        let budget = Budget::leak(16 * MIB);
        let mut window = ReceiveWindow::new(Grant::from_budget(budget));
        assert_eq!(window.resize(&usage(0, MIB), 0), 2 * MIB);
        assert_eq!(window.resize(&usage(5 * MIB, MIB), 0), 7 * MIB);
        assert_eq!(window.resize(&usage(0, 0), 0), 2 * MIB);
        let mut others = Grant::from_budget(budget);
        others.set(16 * MIB);
        assert_eq!(window.resize(&usage(0, 0), MIB), BASE_WINDOW as usize);
        assert_eq!(window.grant.size(), MIB - BASE_WINDOW as usize, "the client's credit counts");
        assert_eq!(window.resize(&usage(MIB, MIB), 0), BASE_WINDOW as usize, "it is not renewed");
    }
}
