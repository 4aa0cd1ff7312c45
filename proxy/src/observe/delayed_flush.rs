//! A timer that bounds how long items stay in a worker's batch.

use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

/// Calls `flush` on `buffer` when `delay` has passed since its first item was added.
///
/// The buffer must notify `batch_started` when a batch gets its first item, and when it is dropped,
/// which ends this task. Must be spawned inside a `LocalSet`.
pub(crate) async fn flush_after_delay<T>(
    buffer: Weak<T>,
    batch_started: Rc<Notify>,
    delay: Duration,
    flush: impl Fn(&T),
) {
    loop {
        batch_started.notified().await;
        tokio::time::sleep(delay).await;
        let Some(buffer) = buffer.upgrade() else { return };
        flush(&buffer);
    }
}
