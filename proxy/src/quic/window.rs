//! Sizes the receive window of a connection, so that uploads leave credit for other requests.
//!
//! Unlike in HTTP/2, request heads need flow control credit. An upload that the upstream doesn't
//! read holds a whole stream window of it, and quinn can't shrink the window of a single stream. So
//! the connection's window grows with the number of concurrent uploads.

use std::cell::Cell;
use std::rc::Rc;

use crate::pace::max_window_growth;

/// The window of each stream.
pub(super) const STREAM_WINDOW: u32 = 1 << 20;

/// The initial window of a connection.
pub(super) const CONNECTION_WINDOW: u32 = 2 << 20;

/// The credit that uploads leave for other streams.
const HEADROOM: u64 = 256 << 10;

/// The total growth of the windows of one socket's connections.
#[derive(Clone, Default)]
pub(super) struct WindowPool(Rc<Cell<u32>>);

/// The receive window of one connection. It never shrinks, because credit can't be revoked.
pub(super) struct ReceiveWindow {
    pool: WindowPool,
    size: u32,
    reserved: u64,
}

impl ReceiveWindow {
    pub(super) fn new(pool: WindowPool) -> Self {
        Self { pool, size: CONNECTION_WINDOW, reserved: 0 }
    }

    /// Reserves credit for an upload. Returns the new size if the window has grown.
    pub(super) fn reserve(&mut self, bytes: u32) -> Option<u32> {
        self.reserved += u64::from(bytes);
        // quinn withholds free credit until it amounts to an eighth of the window.
        let needed = (self.reserved + HEADROOM) * 8 / 7;
        let others = self.pool.0.get() - (self.size - CONNECTION_WINDOW);
        let max = CONNECTION_WINDOW + max_window_growth(others as usize) as u32;
        let growth = (needed.min(max.into()) as u32).saturating_sub(self.size);
        self.pool.0.update(|total| total + growth);
        self.size += growth;
        (growth > 0).then_some(self.size)
    }

    /// Ends a reservation.
    pub(super) fn release(&mut self, bytes: u32) {
        self.reserved -= u64::from(bytes);
    }
}

impl Drop for ReceiveWindow {
    fn drop(&mut self) {
        self.pool.0.update(|total| total - (self.size - CONNECTION_WINDOW));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_uploads(pool: &WindowPool, count: usize) -> ReceiveWindow {
        let mut window = ReceiveWindow::new(pool.clone());
        for _ in 0..count {
            window.reserve(STREAM_WINDOW);
        }
        window
    }

    #[test]
    fn consecutive_uploads_do_not_grow_the_window() {
        let mut window = ReceiveWindow::new(WindowPool::default());
        for _ in 0..10 {
            assert_eq!(window.reserve(STREAM_WINDOW), None);
            window.release(STREAM_WINDOW);
        }
    }

    #[test]
    fn growth_is_limited_per_connection_and_per_socket() {
        let pool = WindowPool::default();
        let windows: Vec<_> = (0..10).map(|_| with_uploads(&pool, 200)).collect();
        let growth: Vec<_> = windows.iter().map(|it| (it.size - CONNECTION_WINDOW) >> 20).collect();
        assert_eq!(growth, [150, 75, 37, 18, 9, 4, 2, 1, 0, 0]);
        drop(windows);
        assert_eq!(with_uploads(&pool, 128).size >> 20, 146);
    }
}
